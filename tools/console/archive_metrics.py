"""The gauges of the archive and of the last backup. No I/O."""

from __future__ import annotations

from corfu.health.archive_report import ArchiveReport
from corfu.health.status import NewestBackup
from corfu.tools.cli.reports.status_archive import ArchiveSizes, lag_offsets

from .metric_types import Metric, single

STREAM_SERIES_MAX = 1000
"""Only this many of the largest streams have a series."""


def archive_gauges(
    archive: ArchiveReport | None, sizes: ArchiveSizes | None, backup: NewestBackup | None
) -> list[Metric]:
    """Return the gauges of whatever is known. A cluster without archive and backup has none."""
    found: list[Metric] = []
    if archive is not None:
        found += _state_gauges(archive) + _archiver_gauges(archive)
    if sizes is not None:
        found += _size_gauges(sizes)
    if backup is not None:
        found += [
            single("corfu_backup_age_seconds", "Age of the last backup.", backup.age_s),
            single("corfu_backup_offset", "The last backup has all lower offsets.", backup.offset),
        ]
    return found


def _state_gauges(archive: ArchiveReport) -> list[Metric]:
    status = archive.status
    running = None if archive.archivers is None else len(archive.archivers)
    return [
        single("corfu_archived_offset", "All lower offsets are archived.", status.archived),
        single("corfu_evicted_offset", "Units have dropped all lower offsets.", status.trim_mark),
        single("corfu_archive_lag_seconds", "Age of the oldest unarchived entry.", status.lag_s),
        single("corfu_archive_lag_offsets", "Closed offsets not archived.", lag_offsets(status)),
        single("corfu_archivers", "Number of live archivers.", running),
        single("corfu_archive_copies", "Lower bound on the live copies of a file.", archive.copies),
        single(
            "corfu_archive_copies_wanted", "Copies that a file should have.", archive.copies_wanted
        ),
        single(
            "corfu_archive_copies_promised",
            "Copies that the chains keep. Absent if the archive is in an object store.",
            None if status.config.store else archive.members.chain_copies or None,
        ),
        single(
            "corfu_archive_paused",
            "Whether retention and compaction are paused.",
            status.config.is_paused,
        ),
    ]


def _archiver_gauges(archive: ArchiveReport) -> list[Metric]:
    # An archiver with a new folder shares its address with its predecessor for a few seconds.
    by_address = {str(each.address): each for each in archive.archivers or ()}
    archivers = [({"archiver": address}, each) for address, each in by_address.items()]
    return [
        (
            "corfu_archiver_info",
            "Version of a live archiver.",
            [({**name, "version": each.version}, 1) for name, each in archivers],
        ),
        (
            "corfu_archiver_problem",
            "Whether an archiver reports a problem; `corfu status` shows it.",
            [(name, bool(each.problem)) for name, each in archivers],
        ),
        (
            "corfu_archiver_missing_files",
            "Files of which an archiver lacks an intact copy.",
            [(name, each.missing_files) for name, each in archivers],
        ),
        (
            "corfu_archiver_surplus_files",
            "Files that an archiver has yet to hand over to their owners.",
            [(name, archive.surplus_files(each) or 0) for name, each in archivers],
        ),
        (
            "corfu_archiver_stored_bytes",
            "Size of an archiver's share. Absent if the archive is in an object store.",
            [(n, each.stored_bytes) for n, each in archivers if not archive.status.config.store],
        ),
        (
            "corfu_archiver_free_bytes",
            "Free disk space of an archiver. Absent if the archive is in an object store.",
            [(n, each.free_bytes) for n, each in archivers if not archive.status.config.store],
        ),
    ]


def _size_gauges(sizes: ArchiveSizes) -> list[Metric]:
    return [
        single("corfu_archive_files", "Number of data files in the archive.", sizes.files),
        single("corfu_archive_bytes", "Size of one copy of the archive.", sizes.stored_bytes),
        single("corfu_archive_dead_bytes", "Deleted records still in files.", sizes.dead_bytes),
        single("corfu_archive_key_index_bytes", "Size of the key indexes.", sizes.key_index_bytes),
        single(
            "corfu_archive_unindexed_files",
            "Data files without a key index.",
            sizes.unindexed_files,
        ),
        (
            "corfu_archive_stream_bytes",
            "Size of a stream's kept records in the archive.",
            [({"stream": e.label}, e.kept_bytes) for e in sizes.streams[:STREAM_SERIES_MAX]],
        ),
    ]

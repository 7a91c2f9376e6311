"""The metrics of the archive, the last backup and the mirrors. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from corfu.health.archive_report import ArchiveReport
from corfu.health.status import ClusterStatus
from corfu.tools.cli.reports.status_archive import ArchiveSizes, lag_offsets
from corfu.tools.mirror.status import MirrorStatus

from .metric_writer import MetricWriter

STREAM_SERIES_MAX = 1000
"""Only this many of the largest streams have a series."""


def add_archive_metrics(
    out: MetricWriter,
    status: ClusterStatus,
    sizes: ArchiveSizes | None,
    mirrors: Sequence[MirrorStatus],
) -> None:
    """Add whatever is known. A cluster without archive and backup has no metrics of them."""
    if status.archive is not None:
        _add_state(out, status.archive)
        _add_archivers(out, status.archive)
    if sizes is not None:
        _add_sizes(out, sizes)
    if (backup := status.backup) is not None:
        out.add("backup_age_seconds", "Age of the last backup.", backup.age_s)
        out.add("backup_offset", "The last backup has all lower offsets.", backup.offset)
    phases = (({"mirror": each.name, "phase": each.phase}, 1) for each in mirrors)
    out.family(
        "mirror_phase", "A mirror's phase: first_copy, following, promoted or unknown.", phases
    )
    text = "Time since a mirror last had all records of its source. Up to 30 while it is idle."
    out.family("mirror_lag_seconds", text, (({"mirror": e.name}, e.lag_s) for e in mirrors))


def _add_state(out: MetricWriter, archive: ArchiveReport) -> None:
    status = archive.status
    out.add("archived_offset", "All lower offsets are archived.", status.archived)
    out.add("evicted_offset", "Units have dropped all lower offsets.", status.trim_mark)
    out.add("archive_lag_seconds", "Age of the oldest unarchived entry.", status.lag_s)
    out.add("archive_lag_offsets", "Closed offsets not archived.", lag_offsets(status))
    running = None if archive.archivers is None else len(archive.archivers)
    out.add("archivers", "Number of live archivers.", running)
    out.add("archive_copies", "Lower bound on the live copies of a file.", archive.copies)
    out.add("archive_copies_wanted", "Copies that a file should have.", archive.copies_wanted)
    promised = None if status.config.store else archive.members.chain_copies or None
    out.add("archive_copies_promised", "Copies that the chains keep. Absent with S3.", promised)
    out.add("archive_paused", "Whether retention and compaction pause.", status.config.is_paused)


def _add_archivers(out: MetricWriter, archive: ArchiveReport) -> None:
    # An archiver with a new folder shares its address with its predecessor for a few seconds.
    archivers = {each.address: each for each in archive.archivers or ()}.values()
    versions = (({"archiver": each.address, "version": each.version}, 1) for each in archivers)
    out.family("archiver_info", "Version of a live archiver.", versions)
    add = out.over(archivers, lambda e: {"archiver": e.address})
    add("archiver_problem", "Whether an archiver reports a problem.", lambda e: bool(e.problem))
    add("archiver_missing_files", "Files that an archiver lacks.", lambda e: e.missing_files)
    text = "Files that an archiver has yet to hand over to their owners."
    add("archiver_surplus_files", text, lambda e: archive.surplus_files(e) or 0)
    add = out.over(
        () if archive.status.config.store else archivers, lambda e: {"archiver": e.address}
    )
    add("archiver_stored_bytes", "An archiver's share. Absent with S3.", lambda e: e.stored_bytes)
    add("archiver_free_bytes", "An archiver's free disk. Absent with S3.", lambda e: e.free_bytes)


def _add_sizes(out: MetricWriter, sizes: ArchiveSizes) -> None:
    out.add("archive_files", "Number of data files in the archive.", sizes.files)
    out.add("archive_bytes", "Size of one copy of the archive.", sizes.stored_bytes)
    out.add("archive_dead_bytes", "Deleted records still in files.", sizes.dead_bytes)
    out.add("archive_key_index_bytes", "Size of the key indexes.", sizes.key_index_bytes)
    out.add("archive_unindexed_files", "Data files without a key index.", sizes.unindexed_files)
    streams = (({"stream": e.label}, e.kept_bytes) for e in sizes.streams[:STREAM_SERIES_MAX])
    out.family("archive_stream_bytes", "Size of a stream's kept records in the archive.", streams)

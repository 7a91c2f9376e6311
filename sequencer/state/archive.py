"""The archive's part of the directory: its settings, its marks and its current manifest.

No I/O. Every command tolerates being applied late or twice. `state/policies.py` has the streams.
The encodings are in docs/internals/formats.md.
"""

from __future__ import annotations

from functools import lru_cache

from msgspec import Struct
from msgspec.structs import replace

from corfu.cluster.archive_counts import COUNTS_CELL, ArchiveCounts
from corfu.cluster.features import ClusterFeature
from corfu.cluster.trim_holds import LIMIT_CELL, POINTER_CELL, is_released
from corfu.formats import schema
from corfu.messages import (
    ARCHIVE_IS_OFF,
    ARCHIVE_TEXT_MAX,
    ARCHIVERS_MAX,
    ArchiveConfig,
    ArchiveRun,
    ManifestCommit,
    StoredFile,
)
from corfu.types import Offset

from .directory import (
    ARCHIVE_CONFIG,
    IDLE_CONFIG,
    Directory,
    DirectoryCommand,
    Kind,
    OpenFeature,
)
from .gateways import OLD_GATEWAYS, ChangeCell, cell_of, is_old_pointer
from .guarded_rows import all_guarded
from .marks import ARCHIVED, EVICT_UNTIL, LOG_START, UNCOUNTED_UNTIL, mark_of, raise_mark
from .policies import (
    compaction_revision,
    disown_topics,
    protect_compacted,
    restore_gateway_streams,
    set_guarded_policies,
    stale_policy,
)
from .retention import OffsetAges, retention_of
from .trim_holds import has_running_gateway

ABANDONED_MAX = 32

_PROGRESS = b"progress"


class ArchiveProgress(Struct, frozen=True):
    """The current manifest, and the operators' requests. See `ArchiveStatus`."""

    number: int = 0
    manifest: StoredFile | None = None
    run: ArchiveRun = ArchiveRun()
    finished_run: int = 0
    abandoned: tuple[str, ...] = ()


def config_of(directory: Directory) -> ArchiveConfig | None:
    """Return the archive's settings; None while it is off."""
    row = directory.get(Kind.ARCHIVE, ARCHIVE_CONFIG)
    return None if row is None else _decode_config(row)


@lru_cache(maxsize=4)
def _decode_config(row: bytes) -> ArchiveConfig:
    """Decode the row. It is cached, because each read of the archive needs it."""
    return schema.unpack(ArchiveConfig, row)


def progress_of(directory: Directory) -> ArchiveProgress:
    """Return the current manifest and the operators' requests."""
    row = directory.get(Kind.ARCHIVE, _PROGRESS)
    return ArchiveProgress() if row is None else _decode_progress(row)


@lru_cache(maxsize=4)
def _decode_progress(row: bytes) -> ArchiveProgress:
    return schema.unpack(ArchiveProgress, row)


def store_progress(directory: Directory, progress: ArchiveProgress) -> None:
    """Replace the current manifest and the operators' requests."""
    directory.put(Kind.ARCHIVE, _PROGRESS, schema.pack(progress))


def eviction_target(directory: Directory, ages: OffsetAges) -> Offset:
    """Return the offset up to which a deletion waits for entries to be archived and evicted.

    That includes the log's retention time, so that turning the archive on does not postpone it.
    """
    time_s = retention_of(directory).time_s
    expired = ages.older_than(time_s) if time_s else Offset(0)
    return max(mark_of(directory, EVICT_UNTIL), expired)


def limits_problem(config: ArchiveConfig) -> str | None:
    """Return which limit the settings exceed; None if they are valid."""
    if not 1 <= config.copies <= ARCHIVERS_MAX or len(config.store) > ARCHIVE_TEXT_MAX:
        return f"an archive has 1 to {ARCHIVERS_MAX} archivers, and a store with a shorter URL"
    return None


class OpenArchive(OpenFeature, frozen=True):
    """Command that enables the archive's commands, once every replica supports them."""

    feature = ClusterFeature.ARCHIVE


class ConfigureArchive(DirectoryCommand, frozen=True):
    """Command for `SetArchive`. `apply_command` sets `trim_mark`, at which a new archive begins."""

    config: ArchiveConfig
    trim_mark: Offset = Offset(0)

    def problem(self, directory: Directory) -> str | None:
        """Return why the settings cannot be stored; None if they can."""
        new, old = self.config, config_of(directory)
        if problem := limits_problem(new):
            return problem
        if new != old and new.revision != (0 if old is None else old.revision) + 1:
            return "somebody else has just changed the archive's settings: see corfu archive show"
        if old is not None and old.store != new.store:
            where = old.store or "the archivers' folders"
            return f"the archive is in {where}, and this request cannot change its store"
        pointer = cell_of(directory, POINTER_CELL)
        return OLD_GATEWAYS if pointer is not None and is_old_pointer(pointer) else None

    def apply(self, directory: Directory) -> str | None:
        """Store the settings, and turn the archive on if it is off."""
        if problem := self.problem(directory):
            return problem
        was_on = directory.has_archive
        directory.put(Kind.ARCHIVE, ARCHIVE_CONFIG, schema.pack(self.config))
        if not was_on:
            self.prepare_streams(directory)
            directory.remove(Kind.ARCHIVE, IDLE_CONFIG)
            raise_mark(directory, LOG_START, self.trim_mark)
            raise_mark(directory, ARCHIVED, self.trim_mark)
            protect_compacted(directory, list(directory.entries(Kind.COMPACTED)))
            set_guarded_policies(directory, all_guarded(directory))
        return None

    def prepare_streams(self, directory: Directory) -> None:
        """Discard what gateways have stored, so that turning the archive on deletes nothing."""
        disown_topics(directory)
        restore_gateway_streams(directory)


class RaiseLogStart(DirectoryCommand, frozen=True):
    """Command of a trim: deletes all offsets below `mark`, which must be closed."""

    mark: Offset

    def apply(self, directory: Directory) -> str | None:
        """Raise the log start. Nothing below it needs to be archived any more."""
        if not directory.has_archive:
            return ARCHIVE_IS_OFF
        raise_mark(directory, LOG_START, self.mark)
        raise_mark(directory, ARCHIVED, self.mark)
        return None


class ReplaceManifest(DirectoryCommand, frozen=True):
    """Command for `CommitManifest`: a compare-and-set (rule `commit-compares`)."""

    commit: ManifestCommit

    def apply(self, directory: Directory) -> str | None:
        """Make the manifest the current one, unless something that it is based on has changed."""
        commit, progress = self.commit, progress_of(directory)
        if not directory.has_archive:
            return ARCHIVE_IS_OFF
        if progress.manifest == commit.manifest:
            return None
        if commit.number != progress.number + 1:
            return f"the current manifest is number {progress.number}"
        if problem := stale_policy(directory, commit.based_on):
            return problem
        if any(each < compaction_revision(directory) for each in commit.checked_revision):
            return "the policy of a compacted stream has changed"
        if commit.is_uncounted and directory.has_gateways and not _is_released(directory):
            return "a gateway has started, so the entries need their Kafka offsets"
        if commit.is_uncounted:
            raise_mark(directory, UNCOUNTED_UNTIL, commit.archived)
        raise_mark(directory, ARCHIVED, commit.archived)
        finished_run = max(progress.finished_run, min(commit.finished_run, progress.run.number))
        abandoned = tuple(name for name in progress.abandoned if name not in commit.abandoned)
        store_progress(
            directory,
            ArchiveProgress(commit.number, commit.manifest, progress.run, finished_run, abandoned),
        )
        return None


class CommitCut(ReplaceManifest, frozen=True):
    """Command for a manifest that adds offsets. `apply_command` compares `losses`."""

    losses: int


def _is_released(directory: Directory) -> bool:
    """Return True after `corfu gateway release`, until a gateway runs again."""
    return is_released(cell_of(directory, LIMIT_CELL)) and not has_running_gateway(directory)


def incomplete_until(directory: Directory) -> Offset:
    """Return the offset below which archived records may lack Kafka offsets."""
    counts = ArchiveCounts.from_cell(cell_of(directory, COUNTS_CELL))
    return counts.incomplete_until(mark_of(directory, UNCOUNTED_UNTIL))


def adopt_counts(directory: Directory, *, is_counted: bool, missing_until: Offset) -> None:
    """Record whether a restored archive, which may be newer than the directory, has Kafka offsets.

    Those of the records below `missing_until` may be missing in any case.
    """
    cell, archived = cell_of(directory, COUNTS_CELL), mark_of(directory, ARCHIVED)
    if is_counted:
        missing_until = min(archived, max(missing_until, incomplete_until(directory)))
        problem = ChangeCell(ArchiveCounts(missing_until, archived).to_cell(cell)).apply(directory)
        assert problem is None, problem
    elif directory.has_gateways:
        return
    directory.put_number(Kind.ARCHIVE, UNCOUNTED_UNTIL, archived)


class RequestRun(DirectoryCommand, frozen=True):
    """Command for `RunArchive`."""

    run: ArchiveRun

    def apply(self, directory: Directory) -> str | None:
        """Store the request, extended to cover an unfinished earlier one."""
        run, progress = self.run, progress_of(directory)
        earlier = progress.run
        if not directory.has_archive:
            return ARCHIVE_IS_OFF
        if run.number <= earlier.number:
            return None if covers(earlier, run) else "somebody else has just started a run"
        if earlier.purges and earlier.number > progress.finished_run:
            is_same = not run.purges or run.stream == earlier.stream
            run = replace(run, purges=True, stream=earlier.stream if is_same else None)
        run = replace(run, number=earlier.number + 1, until=max(run.until, earlier.until))
        if run.purges:
            raise_mark(directory, EVICT_UNTIL, run.until)
        store_progress(directory, replace(progress, run=run))
        return None


def covers(run: ArchiveRun, other: ArchiveRun) -> bool:
    """Return True if carrying out `run` also carries out `other`."""
    purges_it = run.purges and run.stream in (None, other.stream)
    return run.until >= other.until and (purges_it or not other.purges)


class AbandonFile(DirectoryCommand, frozen=True):
    """Command for `AbandonArchiveFile`."""

    name: str

    def apply(self, directory: Directory) -> str | None:
        """Add the file to those that the worker is to replace with a record of their loss."""
        progress = progress_of(directory)
        if not directory.has_archive:
            return ARCHIVE_IS_OFF
        if self.name not in progress.abandoned:
            if len(progress.abandoned) >= ABANDONED_MAX or len(self.name) > ARCHIVE_TEXT_MAX:
                return f"at most {ABANDONED_MAX} files, with valid names, can wait to be abandoned"
            store_progress(directory, replace(progress, abandoned=(*progress.abandoned, self.name)))
        return None


def capped_trim_mark(directory: Directory, mark: Offset) -> Offset:
    """Return how far the units may drop offsets (rule `trim-behind-archive`)."""
    return min(mark, mark_of(directory, ARCHIVED)) if directory.has_archive else mark

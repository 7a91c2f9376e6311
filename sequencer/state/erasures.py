"""The directory's rows for unfinished erasures, and for the purge of finished ones. No I/O.

The commands tolerate being applied late or twice, since a repeated erasure removes nothing more.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

from msgspec.structs import replace

from corfu.formats import schema
from corfu.messages import ARCHIVE_IS_OFF, ERASURES_MAX, ErasedKey, Erasure, ErasureStatus, PurgeIs
from corfu.types import Incarnation, Offset, RequestId

from .departures import departed_archivers, forget_departures
from .directory import STREAMS_REVISION, Directory, DirectoryCommand, Kind
from .marks import ERASED_UNTIL, EVICT_UNTIL, mark_of, raise_mark

_FINISHED, _PURGED = b"erasures", b"purged erasures"
"""The rows that count the finished erasures, and those of them that a purge has followed."""

_WITHHELD = b"withheld"

_UNPURGED_SINCE, _REQUESTED_AT = b"unpurged since", b"erasure time "
"""The row with the oldest request time of the others, and the prefix for an unfinished erasure."""


def erasures_of(directory: Directory) -> ErasureStatus:
    """Return the unfinished erasures, and a summary of the others."""
    pending = tuple(schema.unpack(Erasure, row) for row in directory.entries(Kind.ERASURE).values())
    finished = finished_erasures(directory)
    departed = tuple(e.address for e in departed_archivers(directory) if not e.is_retiring)
    return ErasureStatus(pending, finished, mark_of(directory, ERASED_UNTIL), departed)


def erasures_reply(
    directory: Directory, live: Container[Incarnation], *, with_sources: bool = True
) -> tuple[ErasureStatus, ...]:
    """Return the value of `ArchiveStatus.erasures`. `live` has the running archivers."""
    status = erasures_of(directory)
    if not with_sources:
        status = replace(status, pending=tuple(replace(e, source=()) for e in status.pending))
    removed = (e for e in departed_archivers(directory) if e.is_retiring and e.id not in live)
    if skipped := tuple(dict.fromkeys(each.address for each in removed)):
        return status, ErasureStatus(departed_archivers=skipped)
    return (status,)


def restore_erasures(directory: Directory) -> None:
    """Adapt the erasures to a new cluster, whose own records begin above all of them."""
    forget_departures(directory)
    for each in erasures_of(directory).pending:
        _store(directory, replace(each, blocked_at=None))
        directory.remove(Kind.ARCHIVE, _time_row(each.key))
    # The new cluster has its own clock, and its folders may have what the old one had purged.
    directory.remove(Kind.ARCHIVE, _UNPURGED_SINCE)
    directory.remove(Kind.ARCHIVE, _PURGED)


def repeat_erasures(directory: Directory, erasures: Sequence[Erasure]) -> None:
    """Offline, add erasures. No client is admitted until those and all others have finished."""
    assert directory.has_archive or not erasures
    _add(directory, erasures)
    if directory.entries(Kind.ERASURE):
        directory.put(Kind.ARCHIVE, _WITHHELD, b"")


def withholds_layout(directory: Directory) -> bool:
    """Return True if clients must wait for erasures (rule `erased-before-admitted`)."""
    return directory.get(Kind.ARCHIVE, _WITHHELD) is not None


def finished_erasures(directory: Directory) -> int:
    """Return how many erasures have ever finished."""
    return directory.number(Kind.ARCHIVE, _FINISHED)


def has_erasures(directory: Directory) -> bool:
    """Return True if an erasure was ever requested."""
    return bool(finished_erasures(directory) or directory.entries(Kind.ERASURE))


def purge_reply(directory: Directory, request: RequestId, now_ms: int, problem: str) -> PurgeIs:
    """Return the reply to a `GetPurge`. `problem` is that of the last `ReportPurge`."""
    status = erasures_of(directory)
    later_ms = _earliest(directory, now_ms, *(_time_row(each.key) for each in status.pending))
    age_ms = now_ms - _earliest(directory, later_ms, _UNPURGED_SINCE)
    blocked_at = next((e.blocked_at for e in status.pending if e.blocked_at is not None), None)
    purged = directory.number(Kind.ARCHIVE, _PURGED)
    return PurgeIs(request, status.finished, purged, age_ms, later_ms, blocked_at, problem)


def _time_row(key: ErasedKey) -> bytes:
    return _REQUESTED_AT + schema.pack(key)


def _earliest(directory: Directory, time_ms: int, *rows: bytes) -> int:
    """Return the lowest of a time and the times in those of some rows that exist."""
    existing = (row for row in rows if directory.get(Kind.ARCHIVE, row) is not None)
    return min([time_ms, *(directory.number(Kind.ARCHIVE, row) for row in existing)])


def _lower_time(directory: Directory, row: bytes, time_ms: int) -> None:
    directory.put_number(Kind.ARCHIVE, row, _earliest(directory, time_ms, row))


def record_finished_erasure(directory: Directory, tail: Offset) -> None:
    """Count an erasure of records below `tail`. Purges and rebuilds depend on this."""
    raise_mark(directory, ERASED_UNTIL, tail)
    _increment(directory, _FINISHED)


def _find(directory: Directory, key: ErasedKey) -> Erasure | None:
    row = directory.get(Kind.ERASURE, schema.pack(key))
    return None if row is None else schema.unpack(Erasure, row)


def _store(directory: Directory, erasure: Erasure) -> None:
    directory.put(Kind.ERASURE, schema.pack(erasure.key), schema.pack(erasure))


def _add(directory: Directory, erasures: Sequence[Erasure]) -> None:
    for new in erasures:
        old = _find(directory, new.key) or new
        longer = max(new, old, key=lambda each: each.reach)
        _store(directory, replace(longer, tail=max(new.tail, old.tail), blocked_at=None))
        raise_mark(directory, EVICT_UNTIL, new.tail)
    if erasures:
        # The worker starts a pass when this changes.
        _increment(directory, STREAMS_REVISION)


def _increment(directory: Directory, name: bytes) -> None:
    directory.put_number(Kind.ARCHIVE, name, directory.number(Kind.ARCHIVE, name) + 1)


class AddErasures(DirectoryCommand, frozen=True):
    """Command for a `RunArchive` with erasures."""

    erasures: tuple[Erasure, ...]

    def apply(self, directory: Directory) -> str | None:
        """Store all of the erasures or none. Each absorbs an unfinished one of its key."""
        if not directory.has_archive:
            return ARCHIVE_IS_OFF
        if not directory.has_streams(each.key.stream for each in self.erasures):
            return "the stream does not exist"
        rows = directory.entries(Kind.ERASURE)
        if len({*rows, *(schema.pack(each.key) for each in self.erasures)}) > ERASURES_MAX:
            return (
                f"{len(rows)} erasures are unfinished, and at most {ERASURES_MAX} can be: wait for "
                "them with `corfu archive run --purge`"
            )
        _add(directory, self.erasures)
        return None


class AddErasuresAt(AddErasures, frozen=True):
    """Like `AddErasures`, with the cluster clock. It needs `ClusterFeature.RELEASE_0_7`."""

    now_ms: int

    def apply(self, directory: Directory) -> str | None:
        """Also store the time of each key's oldest unfinished request."""
        if (refusal := super().apply(directory)) is None:
            for each in self.erasures:
                _lower_time(directory, _time_row(each.key), self.now_ms)
        return refusal


class FinishErasures(DirectoryCommand, frozen=True):
    """Command for an `UpdateStreams` with the worker's results."""

    erasures: tuple[Erasure, ...]

    def apply(self, directory: Directory) -> str | None:
        """Remove each erasure or mark it as blocked, unless it was extended meanwhile."""
        for result in self.erasures:
            old = _find(directory, result.key)
            if old is None or replace(old, blocked_at=result.blocked_at) != result:
                continue
            if result.blocked_at is not None:
                _store(directory, result)
            else:
                directory.remove(Kind.ERASURE, schema.pack(result.key))
                record_finished_erasure(directory, result.tail)
                if directory.get(Kind.ARCHIVE, row := _time_row(result.key)) is not None:
                    _lower_time(directory, _UNPURGED_SINCE, directory.number(Kind.ARCHIVE, row))
                    directory.remove(Kind.ARCHIVE, row)
        if withholds_layout(directory) and not directory.entries(Kind.ERASURE):
            directory.remove(Kind.ARCHIVE, _WITHHELD)
        return None


class RecordPurge(DirectoryCommand, frozen=True):
    """Command for a `ReportPurge`. `purged` is 0 after a failure. It needs `RELEASE_0_7`."""

    purged: int
    later_ms: int

    def apply(self, directory: Directory) -> str | None:
        """Count the purged erasures. No other finished one was requested before `later_ms`."""
        finished, before = finished_erasures(directory), directory.number(Kind.ARCHIVE, _PURGED)
        if before < (purged := min(self.purged, finished)):
            directory.put_number(Kind.ARCHIVE, _PURGED, purged)
            directory.remove(Kind.ARCHIVE, _UNPURGED_SINCE)
        # Erasures from before an upgrade or a restore get their time from the first failure.
        if max(before, purged) < finished and directory.get(Kind.ARCHIVE, _UNPURGED_SINCE) is None:
            directory.put_number(Kind.ARCHIVE, _UNPURGED_SINCE, self.later_ms)
        return None

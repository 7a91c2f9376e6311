"""The directory's rows for unfinished erasures. No I/O. They need `ClusterFeature.RELEASE_0_5`.

The commands tolerate being applied late or twice, since a repeated erasure removes nothing more.
"""

from __future__ import annotations

from collections.abc import Container

from msgspec.structs import replace

from corfu.formats import schema
from corfu.messages import ARCHIVE_IS_OFF, ERASURES_MAX, ErasedKey, Erasure, ErasureStatus
from corfu.types import Incarnation, Offset

from .departures import departed_archivers, forget_departures
from .directory import STREAMS_REVISION, Directory, DirectoryCommand, Kind
from .marks import ERASED_UNTIL, EVICT_UNTIL, mark_of, raise_mark

_FINISHED = b"erasures"


def erasures_of(directory: Directory) -> ErasureStatus:
    """Return the unfinished erasures, and a summary of the others."""
    pending = tuple(schema.unpack(Erasure, row) for row in directory.entries(Kind.ERASURE).values())
    finished = directory.number(Kind.ARCHIVE, _FINISHED)
    departed = tuple(e.address for e in departed_archivers(directory) if not e.is_retiring)
    return ErasureStatus(pending, finished, mark_of(directory, ERASED_UNTIL), departed)


def erasures_reply(directory: Directory, live: Container[Incarnation]) -> tuple[ErasureStatus, ...]:
    """Return the value of `ArchiveStatus.erasures`. `live` has the running archivers."""
    removed = (e for e in departed_archivers(directory) if e.is_retiring and e.id not in live)
    if skipped := tuple(dict.fromkeys(each.address for each in removed)):
        return erasures_of(directory), ErasureStatus(departed_archivers=skipped)
    return (erasures_of(directory),)


def restore_erasures(directory: Directory, end: Offset) -> None:
    """Adapt the erasures to a new cluster, whose own records begin at `end`."""
    forget_departures(directory)
    for each in erasures_of(directory).pending:
        _store(directory, Erasure(each.key, min(each.until, end), min(each.tail, end)))


def has_finished_erasure(directory: Directory) -> bool:
    """Return True if a key was ever erased."""
    return bool(directory.number(Kind.ARCHIVE, _FINISHED))


def record_finished_erasure(directory: Directory, tail: Offset) -> None:
    """Count an erasure of records below `tail`. Purges and rebuilds depend on this."""
    raise_mark(directory, ERASED_UNTIL, tail)
    _increment(directory, _FINISHED)


def _find(directory: Directory, key: ErasedKey) -> Erasure | None:
    row = directory.get(Kind.ERASURE, schema.pack(key))
    return None if row is None else schema.unpack(Erasure, row)


def _store(directory: Directory, erasure: Erasure) -> None:
    directory.put(Kind.ERASURE, schema.pack(erasure.key), schema.pack(erasure))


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
        for new in self.erasures:
            old = _find(directory, new.key) or new
            _store(directory, Erasure(new.key, max(new.until, old.until), max(new.tail, old.tail)))
            raise_mark(directory, EVICT_UNTIL, new.tail)
        # The worker starts a pass when this changes.
        _increment(directory, STREAMS_REVISION)
        return None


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
        return None

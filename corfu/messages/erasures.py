"""Erasures of record keys, as the messages about the archive and the units carry them."""

from __future__ import annotations

import enum
from hashlib import blake2b
from typing import ClassVar

from msgspec import Struct
from xxhash import xxh3_64_intdigest

from corfu.types import Address, Offset, Position, StreamId

ERASURES_MAX = 500
"""The maximum number of unfinished erasures. Finished ones are listed in the archive."""

ERASURES_COUNTER = "has_erasures"
"""A replica's counter that is 1 if `GetPurge` has something to report."""

PURGE_S_MAX = 3600
"""An erasure is overdue if it is not purged this long after its request."""


class ErasedKey(Struct, frozen=True):
    """A record key in one stream. Two hashes identify it, since the key may be personal data."""

    stream: StreamId
    fast_hash: int
    secure_hash: int

    @staticmethod
    def of(stream: StreamId, key: bytes) -> ErasedKey:
        """Return the hashes of a key."""
        secure_hash = int.from_bytes(blake2b(key, digest_size=8).digest())
        return ErasedKey(stream, xxh3_64_intdigest(key), secure_hash)


class ErasureSource(Struct, frozen=True):
    """What an erasure needs if a mirror has translated it. It needs `ClusterFeature.RELEASE_0_7`.

    Attributes:
        index: At the offset `Erasure.until`, the records below this index are removed too.
        name_hash: The XXH3 hash of the original stream's name, which copied dead letters have.
        until: The original erasure's `until`, for the positions that those letters have.
    """

    index: int
    name_hash: int
    until: Offset


class Erasure(Struct, frozen=True):
    """A request to remove a key's records below `until`.

    Attributes:
        key: The stream and the key.
        until: The records from this offset on stay.
        tail: The tail at the request. A table's tombstone, at `until`, is below it.
        blocked_at: The offset of an entry that may have the key and cannot be decoded, if any.
        source: One item for an erasure of a mirror's copies, and otherwise none.
    """

    omits_empty_last_field: ClassVar[bool] = True

    key: ErasedKey
    until: Offset
    tail: Offset
    blocked_at: Offset | None = None
    source: tuple[ErasureSource, ...] = ()

    @property
    def end(self) -> Position:
        """The position from which the key's records stay."""
        return Position(self.until, self.source[0].index if self.source else 0)

    @property
    def reach(self) -> tuple[Position, Offset]:
        """The ends of the records and of their copied letters, which order a key's erasures."""
        return self.end, self.source[0].until if self.source else Offset(0)

    def for_copy(self, name: str, end: Position) -> Erasure:
        """Translate an erasure of the stream `name` for a copy, whose id the caller must set."""
        own = ErasureSource(0, xxh3_64_intdigest(name.encode()), self.until)
        first = self.source[0] if self.source else own
        source = ErasureSource(end.index, first.name_hash, first.until)
        return Erasure(self.key, end.offset, Offset(end.offset + (end.index > 0)), None, (source,))


class PackedErasure(Struct, frozen=True):
    """An `Erasure` without a source, for the released packed encoding of `RunArchive`."""

    key: ErasedKey
    until: Offset
    tail: Offset
    blocked_at: Offset | None = None


class ErasureStatus(Struct, frozen=True):
    """The replicated state of all erasures.

    Attributes:
        pending: The unfinished erasures.
        finished: The number of finished ones.
        finished_until: The highest `tail` of those.
        departed_archivers: The archivers that were removed while down, and may still have files.
    """

    pending: tuple[Erasure, ...] = ()
    finished: int = 0
    finished_until: Offset = Offset(0)
    departed_archivers: tuple[Address, ...] = ()


class PurgeStage(enum.IntEnum):
    """How far a unit has replaced the journal files that may hold trimmed entries."""

    WAITING = 0
    """It waits for a higher trim mark, for a new file, or for the removal of the old ones."""
    DISK_FULL = 1
    DONE = 2

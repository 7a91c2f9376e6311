"""Erasures of record keys, as the messages about the archive and the units carry them."""

from __future__ import annotations

import enum
from hashlib import blake2b

from msgspec import Struct
from xxhash import xxh3_64_intdigest

from corfu.types import Address, Offset, StreamId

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


class Erasure(Struct, frozen=True):
    """A request to remove a key's records below `until`.

    Attributes:
        key: The stream and the key.
        until: The records from this offset on stay.
        tail: The tail at the request. A table's tombstone, at `until`, is below it.
        blocked_at: The offset of an entry that may have the key and cannot be decoded, if any.
    """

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

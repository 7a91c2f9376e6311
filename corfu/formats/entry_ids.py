"""Entry ids: unique 16-byte values that also identify the client that created them.

    client id (6 random bytes), 4 random bytes, counter u48

A client draws its id when it opens the log, and counts its entries from 0. The four random bytes
keep ids unique when a client is duplicated by a fork or a copy of a running machine: both copies
continue from the same counter, and may even be granted the same offset.

An entry that is written while the client's previous one is in flight names that *predecessor*:

    client id (6 random bytes), 2 random bytes, distance u16, 0x8000, counter u32

The distance is the difference between their offsets. Every message and journal record that carries
an entry has its id, so a unit always knows the predecessor (rule `stored-after-predecessor`).
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import NewType

from corfu.types import JUNK_ID, EntryId, Offset

ClientId = NewType("ClientId", bytes)
"""The random bytes with which all entry ids of one opened log begin."""

_CLIENT_BYTES = 6
_RANDOM_BYTES = 4
_COUNT_BYTES = 6
_ID_BYTES = _CLIENT_BYTES + _RANDOM_BYTES + _COUNT_BYTES

_DISTANCE = slice(8, 10)
_MARKER = slice(10, 12)
_HAS_PREDECESSOR = b"\x80\x00"

DISTANCE_MAX = 0xFFFF
"""The largest distance between an entry and the predecessor that it names."""


def new_client_id(entropy: Callable[[int], bytes]) -> ClientId:
    """Generate the client id for a log that is being opened."""
    return ClientId(entropy(_CLIENT_BYTES))


class EntryIds:
    """Generates the entry ids of one client."""

    def __init__(self, client: ClientId, entropy: Callable[[int], bytes]) -> None:
        """`entropy(n)` must return n random bytes."""
        self._client = client
        self._entropy = entropy
        self._count = 0

    def new(self) -> EntryId:
        """Return a new unique entry id."""
        count = self._count
        self._count += 1
        return EntryId(self._client + self._entropy(_RANDOM_BYTES) + count.to_bytes(_COUNT_BYTES))

    def several(self, count: int) -> bytes:
        """Return `count` new entry ids, concatenated."""
        drawn = self._entropy(_RANDOM_BYTES * count)
        counts = struct.pack(f">{count}Q", *range(self._count, self._count + count))
        self._count += count
        # An append waits for this, so each byte is copied for all ids at once.
        ids = bytearray(self._client.ljust(_ID_BYTES) * count)
        for at in range(_RANDOM_BYTES):
            ids[_CLIENT_BYTES + at :: _ID_BYTES] = drawn[at::_RANDOM_BYTES]
        for back in range(1, _COUNT_BYTES + 1):
            ids[_ID_BYTES - back :: _ID_BYTES] = counts[8 - back :: 8]
        return bytes(ids)


def with_predecessor(id_: EntryId, distance: int) -> EntryId:
    """Return the id for an entry whose predecessor is `distance` offsets below it; 0 is none."""
    assert 0 <= distance <= DISTANCE_MAX
    if not distance and id_[_MARKER] != _HAS_PREDECESSOR:
        return id_
    named = distance.to_bytes(2) + _HAS_PREDECESSOR
    return EntryId(id_[: _DISTANCE.start] + named + id_[_MARKER.stop :])


def predecessor_distance(id_: EntryId) -> int:
    """Return the distance to the predecessor that an id names, or 0 if it names none."""
    return int.from_bytes(id_[_DISTANCE]) if id_[_MARKER] == _HAS_PREDECESSOR else 0


def predecessor_of(id_: EntryId, offset: Offset) -> Offset | None:
    """Return the offset of the predecessor of the entry at `offset`, or None if it names none."""
    distance = predecessor_distance(id_)
    return Offset(offset - distance) if 0 < distance <= offset else None


def client_of(id_: EntryId) -> ClientId | None:
    """Return the id of the client that created an entry id, or None if it is unknown.

    Older clients generated fully random ids. To avoid reporting clients that never existed, an id
    is attributed only if its counter is below 2 ** 32, or it names a predecessor. One in 32,768
    random ids still passes that test.
    """
    is_counted = id_[_MARKER] in (bytes(2), _HAS_PREDECESSOR) and id_ != JUNK_ID
    return ClientId(id_[:_CLIENT_BYTES]) if is_counted else None

"""Entry ids: unique 16-byte values that also identify the client that created them.

    client id (6 random bytes), 4 random bytes, counter u48

A client draws its id when it opens the log, and counts its entries from 0. The four random bytes
keep ids unique when a client is duplicated by a fork or a copy of a running machine: both copies
continue from the same counter, and may even be granted the same offset.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NewType

from corfu.types import JUNK_ID, EntryId

ClientId = NewType("ClientId", bytes)
"""The random bytes with which all entry ids of one opened log begin."""

_CLIENT_BYTES = 6
_RANDOM_BYTES = 4
_COUNT_BYTES = 6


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
        drawn, step = self._entropy(_RANDOM_BYTES * count), _RANDOM_BYTES
        parts: list[bytes] = []
        for at in range(0, len(drawn), step):
            parts += (self._client, drawn[at : at + step], self._count.to_bytes(_COUNT_BYTES))
            self._count += 1
        return b"".join(parts)


def client_of(id_: EntryId) -> ClientId | None:
    """Return the id of the client that created an entry id, or None if it is unknown.

    Older clients generated fully random ids. To avoid reporting clients that never existed, an id
    is attributed only if its counter is below 2 ** 32. One in 65,536 random ids still passes that
    test.
    """
    is_counted = id_[-_COUNT_BYTES:-4] == bytes(2) and id_ != JUNK_ID
    return ClientId(id_[:_CLIENT_BYTES]) if is_counted else None

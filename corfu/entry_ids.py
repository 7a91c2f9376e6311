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
"""Random bytes with which all entry ids of one opened log begin."""

_CLIENT_BYTES = 6
_RANDOM_BYTES = 4
_COUNT_BYTES = 6


def new_client_id(entropy: Callable[[int], bytes]) -> ClientId:
    """Return the name of a log that is being opened."""
    return ClientId(entropy(_CLIENT_BYTES))


class EntryIds:
    """Makes the entry ids of one client."""

    def __init__(self, client: ClientId, entropy: Callable[[int], bytes]) -> None:
        """Begin to count; `entropy` returns so many random bytes."""
        self._client = client
        self._entropy = entropy
        self._count = 0

    def new(self) -> EntryId:
        """Return an id that no entry has."""
        return EntryId(self.several(1))

    def several(self, count: int) -> bytes:
        """Return so many of them in a row."""
        drawn, step = self._entropy(_RANDOM_BYTES * count), _RANDOM_BYTES
        parts: list[bytes] = []
        for at in range(0, len(drawn), step):
            parts += (self._client, drawn[at : at + step], self._count.to_bytes(_COUNT_BYTES))
            self._count += 1
        return b"".join(parts)


def client_of(id_: EntryId) -> ClientId | None:
    """Return which client made an entry's id; None if it does not tell.

    Ids of older clients are random throughout. Only a count below 2 ** 32 is taken for one: else
    they would name clients that there never were. One in 65,536 of them does.
    """
    is_counted = id_[-_COUNT_BYTES:-4] == bytes(2) and id_ != JUNK_ID
    return ClientId(id_[:_CLIENT_BYTES]) if is_counted else None

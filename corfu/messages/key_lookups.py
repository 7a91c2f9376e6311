"""Messages that find the last entries of many record keys on a unit."""

from __future__ import annotations

from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.units import UnitMessage
from corfu.types import Digest, Epoch, Offset, StreamId


@numbered(650, Role.READER)
class ReadLastOfKeys(UnitMessage, frozen=True):
    """Client to tail unit: search a chain's offsets in `[start, end)` for each key's last entry.

    `keys` has the `key_hash` of 1 to `FILTER_KEYS_MAX` keys of the stream. The unit refuses it as
    it would a `ReadLast`. It needs `ClusterFeature.RELEASE_0_7`.
    """

    epoch: Epoch
    start: Offset
    end: Offset
    stream: StreamId
    keys: tuple[int, ...]


@numbered(651, reply=True)
class LastOfKeysAre(UnitMessage, frozen=True):
    """Reply to `ReadLastOfKeys`, for the chain's offsets in `[start, end)`, which may be none.

    The request's offsets from `end` on begin with an undecided one. `lasts` has the last offset
    that may have each of `keys`; the other keys have no record in the range. `rows` has the
    intact entries at those offsets in ascending order, as for `READ_SPARSE`.
    """

    start: Offset
    end: Offset
    keys: tuple[int, ...]
    lasts: tuple[Offset, ...]
    digest: Digest
    rows: bytes

"""The streams, keys and slots of a `ReadArchive`, as encoded in its field `streams`. No I/O.

`FindLastArchived` has the same field. Stream ids have 32 bits, so higher numbers can carry the
other parts of the filter.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from corfu.formats.partial import EVERY_SLOT, RecordChoice
from corfu.types import StreamId

KEY_HASH_MASK = 2**32 - 1
"""The archive uses only these bits of a `key_hash`."""

LOOKUPS_MAX = 1024
"""With more pairs of a stream and a key, the keys are ignored."""

_STREAMS_END, _KEY = 1 << 32, 2 << 32

_CHOICE, _CHOICE_BYTES, _PIECE_BYTES = 3 << 32, 129, 3
"""A choice of slots travels in pieces. Each number has a piece's position (u8) and its bytes."""


class ArchiveFilter(NamedTuple):
    """The entries that a reader wants.

    Attributes:
        streams: The ids of the streams.
        keys: The hashes of the record keys; empty for any key.
        choice: An encoded `RecordChoice`. It is sent without ranges, and only if it has slots.
    """

    streams: Collection[StreamId]
    keys: Collection[int] = ()
    choice: bytes = b""

    @property
    def omits_slots(self) -> bool:
        """Whether `choice` removes more than the records of other streams."""
        choice = RecordChoice.decode(self.choice)
        return choice is not None and choice.slots != EVERY_SLOT

    def encode(self) -> tuple[StreamId, ...]:
        """Return the value of `ReadArchive.streams`."""
        numbers = {*self.streams, *(_KEY | key & KEY_HASH_MASK for key in self._limited().keys)}
        if (choice := RecordChoice.decode(self.choice)) and choice.slots is not None:
            for at in range(0, _CHOICE_BYTES, _PIECE_BYTES):
                numbers.add(
                    _CHOICE | at << 24 | int.from_bytes(self.choice[at : at + _PIECE_BYTES])
                )
        return tuple(map(StreamId, sorted(numbers)))

    @staticmethod
    def decode(numbers: Sequence[StreamId]) -> ArchiveFilter:
        """Decode the value of `ReadArchive.streams`. Unknown numbers are ignored."""
        pieces = sorted([each for each in numbers if each & ~KEY_HASH_MASK == _CHOICE])
        return ArchiveFilter(
            [each for each in numbers if each < _STREAMS_END],
            [each & KEY_HASH_MASK for each in numbers if each & ~KEY_HASH_MASK == _KEY],
            b"".join([each.to_bytes(8)[-_PIECE_BYTES:] for each in pieces]),
        )._limited()

    def _limited(self) -> ArchiveFilter:
        lookups = len(self.streams) * len(self.keys)
        return self if 0 < lookups <= LOOKUPS_MAX else self._replace(keys=())

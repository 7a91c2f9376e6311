"""The idempotent producers of one partition, kept in the encoding that checkpoints use.

A producer takes 40 to 120 bytes in this form, and several times as much as objects.
`corfu/fastpath/src/python/partitions.rs` writes the same bytes. This module does no I/O.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, islice, pairwise

from msgspec import Struct, field, msgpack

from .packing import array_header, map_header

_SEQUENCES = 2**31
_ID = struct.Struct("<q")


def sequence_after(sequence: int, count: int) -> int:
    """Return the producer sequence number `count` records later. Sequences wrap around to 0."""
    return (sequence + count) % _SEQUENCES


class ProducerState(Struct, array_like=True, gc=False):
    """The state that a partition keeps for one idempotent producer.

    Attributes:
        epoch: The producer's newest epoch.
        seen_ms: The time of its last batch or marker.
        expected: The sequence number expected in its next batch. None accepts any number, because
            batches may have been missed.
        batches: Sequence, record count, first offset and newest timestamp of its recent batches.
        after_refused: The sequence number that follows its refused first batches. Its first
            accepted batch may start there instead of at 0.
    """

    epoch: int
    seen_ms: int
    expected: int | None = 0
    batches: list[tuple[int, int, int, int]] = field(default_factory=list)
    after_refused: int = 0

    @property
    def last_sequence(self) -> int:
        """The sequence number of the last record in this epoch, or -1 if there is none."""
        if not self.batches:
            return -1
        sequence, count, *_ = self.batches[-1]
        return sequence_after(sequence, count - 1)


_PAIR = array_header(2)
_decode_pair = msgpack.Decoder(tuple[int, ProducerState]).decode
_encode = msgpack.Encoder().encode


class ProducerTable(Struct, frozen=True, gc=False):
    """An immutable map from producer ids to their states, the longest idle first.

    Lookups return copies, so a change takes effect only through `with_newest`.

    Attributes:
        ids: The producer ids, 8 bytes each.
        sizes: The size of each row, in one byte. A row with five batches has at most 178 bytes.
        rows: Each producer's id and state in MessagePack.
    """

    ids: bytes = b""
    sizes: bytes = b""
    rows: bytes = b""

    @staticmethod
    def of(producers: Mapping[int, ProducerState]) -> ProducerTable:
        """Return the table of these producers, in their order."""
        rows = [pair[1:] for pair in map(_encode, producers.items())]
        ids = b"".join(map(_ID.pack, producers))
        return ProducerTable(ids, bytes(map(len, rows)), b"".join(rows))

    def __len__(self) -> int:
        return len(self.sizes)

    def __iter__(self) -> Iterator[int]:
        return (id_ for (id_,) in _ID.iter_unpack(self.ids))

    def __getitem__(self, id_: int) -> ProducerState:
        if (producer := self.get(id_)) is None:
            raise KeyError(id_)
        return producer

    def get(self, id_: int) -> ProducerState | None:
        """Return a producer's state, or None if it is unknown."""
        if (found := self._find(id_)) is None:
            return None
        _, start, end = found
        return _decode_pair(_PAIR + self.rows[start:end])[1]

    def items(self) -> Iterator[tuple[int, ProducerState]]:
        """Yield each producer's id and state."""
        for start, end in pairwise(accumulate(self.sizes, initial=0)):
            yield _decode_pair(_PAIR + self.rows[start:end])

    def with_newest(self, id_: int, producer: ProducerState) -> ProducerTable:
        """Return a table in which a producer has this state, and comes last."""
        others = self._without(id_)
        row = _encode((id_, producer))[1:]
        return ProducerTable(
            others.ids + _ID.pack(id_), others.sizes + len(row).to_bytes(), others.rows + row
        )

    def without_oldest(self, ids: Sequence[int]) -> ProducerTable:
        """Return a table that lacks some producers, which are listed in the table's order."""
        found = self._find(ids[-1])
        assert found is not None
        index, _, end = found
        removed = set(ids)
        oldest = islice(self.items(), index)
        kept = ProducerTable.of({id_: each for id_, each in oldest if id_ not in removed})
        return ProducerTable(
            kept.ids + self.ids[(index + 1) * _ID.size :],
            kept.sizes + self.sizes[index + 1 :],
            kept.rows + self.rows[end:],
        )

    def _without(self, id_: int) -> ProducerTable:
        if (found := self._find(id_)) is None:
            return self
        index, start, end = found
        return ProducerTable(
            self.ids[: index * _ID.size] + self.ids[(index + 1) * _ID.size :],
            self.sizes[:index] + self.sizes[index + 1 :],
            self.rows[:start] + self.rows[end:],
        )

    def pack(self) -> bytes:
        """Return the table as a MessagePack map."""
        return map_header(len(self.sizes)) + self.rows

    def _find(self, id_: int) -> tuple[int, int, int] | None:
        """Return a producer's index, and the start and end of its row. Active ones are last."""
        key = _ID.pack(id_)
        at = self.ids.rfind(key)
        while at > 0 and at % _ID.size:
            # The match consists of parts of two ids.
            at = self.ids.rfind(key, 0, at + _ID.size - 1)
        if at < 0:
            return None
        index = at // _ID.size
        start = len(self.rows) - sum(self.sizes[index:])
        return index, start, start + self.sizes[index]

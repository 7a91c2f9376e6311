"""`Batch`: the records that a scan or follow returns together, created lazily."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import chain, repeat
from typing import NamedTuple, overload

from corfu.entry import RECORD_LENGTH_BYTES, packed_bytes
from corfu.types import Offset, Position, Record, set_record_dict


class EntrySlice(NamedTuple):
    """Records of one entry, at `offset`; the first of them has the index `first` in it.

    `packed` is how many bytes they take there.
    """

    offset: Offset
    first: int
    data: Sequence[bytes]
    timestamp_us: int = 0
    packed: int = 0

    def only(self, start: int, end: int | None = None) -> EntrySlice:
        """Return some of them, by their places among these."""
        data = self.data[start:end]
        return self._replace(
            first=self.first + start, data=data, packed=sum(map(packed_bytes, data))
        )


class Batch(Sequence[Record]):
    """What a scan or a follower gives at once: records in order, as a sequence.

    A record that is not kept lives only for its turn of a loop. Made all at once, records would
    cost more than the way from the storage unit: measured, 1 us for each of 1 KB, half of it in
    Python's collector of cycles, which looks at all that were made lately.
    """

    __slots__ = ("_length", "_parts")

    def __init__(self, parts: Sequence[EntrySlice]) -> None:
        """Hold the records of `parts`, which are in order."""
        self._parts = parts
        self._length = sum([len(part.data) for part in parts])

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Record]:
        return chain.from_iterable(map(_records, self._parts))

    @overload
    def __getitem__(self, index: int) -> Record: ...

    @overload
    def __getitem__(self, index: slice) -> tuple[Record, ...]: ...

    def __getitem__(self, index: int | slice) -> Record | tuple[Record, ...]:
        if isinstance(index, slice):
            return tuple(self)[index]
        if not -self._length <= index < self._length:
            raise IndexError(f"a batch of {self._length} records has no index {index}")
        left = index % self._length
        for offset, first, data, timestamp_us, _ in self._parts:
            if left < len(data):
                time = timestamp_us / 1e6
                return Record(Position(offset, first + left), data[left], time=time)
            left -= len(data)
        raise AssertionError("the length is the sum of all parts")

    def __eq__(self, other: object) -> bool:
        if isinstance(other, (Batch, tuple)):
            return tuple(self) == tuple(other)
        return NotImplemented

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"Batch{tuple(self)!r}"

    @property
    def entries(self) -> int:
        """How many entries they are of."""
        return len(self._parts)

    @property
    def bytes(self) -> int:
        """How many bytes they have in all."""
        return sum([part.packed for part in self._parts]) - RECORD_LENGTH_BYTES * self._length

    def times(self) -> Iterator[float]:
        """Return when each record was appended, in seconds since 1970.

        It is what each one has as its `time`, without a look at the records themselves.
        """
        return chain.from_iterable(
            repeat(part.timestamp_us / 1e6, len(part.data)) for part in self._parts
        )

    def before(self, end: Position) -> Batch:
        """Return the part of it that stands before a position."""
        kept: list[EntrySlice] = []
        for part in self._parts:
            if part.offset > end.offset:
                break
            if part.offset < end.offset:
                kept.append(part)
            elif end.index > part.first:
                kept.append(part.only(0, end.index - part.first))
        return Batch(kept)


_MakeRecords = Callable[[Offset, int, dict[str, float]], Iterator[Record]]


def _records(part: EntrySlice) -> Iterator[Record]:
    offset, first, data, timestamp_us, _ = part
    # One for all of them.
    details = {"time": timestamp_us / 1e6}
    placed: _MakeRecords | None = getattr(data, "placed", None)
    if placed is not None:
        # Records of the compiled module, which makes this cheapest.
        return placed(offset, first, details)
    # All but the last step in C: 0.2 us a record, against 0.8 by calling the two classes.
    places = zip(repeat(offset), range(first, first + len(data)), strict=False)
    positions = map(tuple.__new__, repeat(Position), places)
    records = map(tuple.__new__, repeat(Record), zip(positions, data, strict=False))
    return _with_time(records, details)


def _with_time(records: Iterator[Record], details: dict[str, float]) -> Iterator[Record]:
    for record in records:
        set_record_dict(record, details)
        yield record

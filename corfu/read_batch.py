"""`Batch`: the records that a scan or follow returns together, created lazily."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, repeat, starmap, tee
from operator import call, itemgetter
from typing import Any, overload

from msgspec import Struct

from corfu.formats.entry import RECORD_LENGTH_BYTES, packed_bytes
from corfu.formats.value import Value
from corfu.scans.record_labels import RecordLabels
from corfu.types import Offset, Position, Record, set_record_dict


class EntrySlice(Struct, frozen=True, gc=False):
    """Consecutive records of the entry at `offset`, starting at index `first`.

    `packed` is the number of bytes that they occupy in the entry. `value` is the whole entry, if
    it has labels.
    """

    offset: Offset
    first: int
    data: Sequence[bytes]
    timestamp_us: int = 0
    packed: int = 0
    labels: RecordLabels | None = None
    value: Value | None = None

    def record(self, index: int) -> Record:
        """Return the record at `index` of this slice."""
        position = Position(self.offset, self.first + index)
        record = tuple.__new__(Record, (position, self.data[index]))
        set_record_dict(record, {"time": self.timestamp_us / 1e6, "labels": self.labels})
        return record

    def only(self, start: int, end: int | None = None) -> EntrySlice:
        """Return the records `[start, end)` of this slice."""
        data = self.data[start:end]
        packed = sum(map(packed_bytes, data))
        return EntrySlice(
            self.offset,
            self.first + start,
            data,
            self.timestamp_us,
            packed,
            self.labels,
            self.value,
        )


class Batch(Sequence[Record]):
    """A sequence of records in log order, as yielded by `scan_batches` and `follow_batches`.

    `Record` objects are created on access, so one that the program does not keep is freed at once.
    Creating them all up front would cost more than receiving them: about 1 us per 1 KB record, half
    of it in Python's cycle collector, which visits all recently created objects.
    """

    __slots__ = ("_length", "_parts", "_pool")

    def __init__(self, parts: Sequence[EntrySlice], pool: object = None) -> None:
        """Wrap the records of `parts`, which must be in log order.

        `pool` is the fast path's `RecordPool`, through which a scan's batches reuse objects.
        """
        self._pool = pool
        self._parts = parts
        self._length = sum([len(part.data) for part in parts])

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Record]:
        # The iterator runs no Python code, in which a KeyboardInterrupt would end it early. Each
        # part's iterator is created only when it is needed, because it takes the pool's objects.
        calls = [_records_call(part, self._pool) for part in self._parts]
        return chain.from_iterable(starmap(call, calls))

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
        for part in self._parts:
            if left < len(part.data):
                return part.record(left)
            left -= len(part.data)
        raise AssertionError("the length is the sum of all parts")

    def __eq__(self, other: object) -> bool:
        if isinstance(other, (Batch, tuple)):
            return tuple(self) == tuple(other)
        return NotImplemented

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"Batch{tuple(self)!r}"

    @property
    def parts(self) -> Sequence[EntrySlice]:
        """The records by entry, or by Kafka batch within an entry."""
        return self._parts

    @property
    def entries(self) -> int:
        """The number of entries that the records come from."""
        return len(self._parts)

    @property
    def bytes(self) -> int:
        """The total size of the records in bytes."""
        return sum([part.packed for part in self._parts]) - RECORD_LENGTH_BYTES * self._length

    def times(self) -> Iterator[float]:
        """Return the append time of each record, in Unix seconds.

        This gives the same values as each record's `time`, without creating the records.
        """
        return chain.from_iterable(
            repeat(part.timestamp_us / 1e6, len(part.data)) for part in self._parts
        )

    def before(self, end: Position) -> Batch:
        """Return the records that are before the position `end`."""
        kept: list[EntrySlice] = []
        for part in self._parts:
            if part.offset > end.offset:
                break
            if part.offset < end.offset:
                kept.append(part)
            elif end.index > part.first:
                kept.append(part.only(0, end.index - part.first))
        return Batch(kept, self._pool)


def _records_call(part: EntrySlice, pool: object) -> tuple[Any, ...]:
    """Return a function that creates an iterator of a part's records, and then its arguments."""
    offset, first, data = part.offset, part.first, part.data
    # All records of the entry share this dictionary.
    details: dict[str, object] = {"time": part.timestamp_us / 1e6, "labels": part.labels}
    if (placed := getattr(data, "placed", None)) is not None:
        # The data comes from the fast path, which creates the records most cheaply.
        return placed, offset, first, details, pool
    # These steps take 0.2 us per record, against 0.8 us with the constructors.
    places = zip(repeat(offset), range(first, first + len(data)), strict=False)
    positions = map(tuple.__new__, repeat(Position), places)
    records, same = tee(map(tuple.__new__, repeat(Record), zip(positions, data, strict=False)))
    completed = zip(records, map(set_record_dict, same, repeat(details)), strict=False)
    return map, itemgetter(0), completed

"""`MemberBatch`: the records that a group member delivers together, created lazily."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import NamedTuple, overload

from msgspec.structs import replace

from corfu.groups.batch_iterator import with_fence
from corfu.stream_records import RecordSequence, StreamRecord


class RecordRange(NamedTuple):
    """The records `[first, end)` of a sequence."""

    records: RecordSequence
    first: int
    end: int


class MemberBatch(Sequence[StreamRecord]):
    """A read-only sequence of records, in log order within each hash slot.

    Records are created on access, so one that the program does not keep is freed at once. That
    takes about half as long as creating them all first. The batch stays valid after it is done.
    """

    __slots__ = ("_fences", "_length", "_ranges")

    def __init__(self, ranges: list[RecordRange], fences: list[int]) -> None:
        """`fences` has the fence of each hash slot, and must not change."""
        self._ranges = ranges
        self._fences = fences
        self._length = sum([end - first for _, first, end in ranges])

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[StreamRecord]:
        return chain.from_iterable(map(self._records, self._ranges))

    @overload
    def __getitem__(self, index: int) -> StreamRecord: ...

    @overload
    def __getitem__(self, index: slice) -> list[StreamRecord]: ...

    def __getitem__(self, index: int | slice) -> StreamRecord | list[StreamRecord]:
        if isinstance(index, slice):
            return list(self)[index]
        left = index + self._length if index < 0 else index
        for records, first, end in self._ranges:
            if 0 <= left < end - first:
                return with_fence(records[first + left], self._fences)
            left -= end - first
        raise IndexError(f"a batch of {self._length} records has no index {index}")

    def __eq__(self, other: object) -> bool:
        return (
            list(self) == list(other) if isinstance(other, MemberBatch | list) else NotImplemented
        )

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"MemberBatch({list(self)!r})"

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle as a list, so that a batch can be passed to a process pool."""
        return list, (list(self),)

    def _records(self, part: RecordRange) -> Iterator[StreamRecord]:
        (records, first, end), fences = part, self._fences
        if isinstance(records, (list, tuple)):
            return (replace(each, fence=fences[each.slot]) for each in records[first:end])
        return records.with_fences(first, end, fences)

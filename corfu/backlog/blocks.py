"""Record counts for ranges of the log, from which a backlog is summed without a scan. No I/O."""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate, compress
from operator import attrgetter, itemgetter
from typing import NamedTuple

from corfu.formats.labels import SLOTS
from corfu.queues.position_ranges import Range, merge_ranges
from corfu.types import Position

BLOCK_RECORDS, _BLOCK_BYTES, _BLOCK_OFFSETS = 8192, 16 << 20, 100_000
"""A block is full at one of these sizes, which bound the cost of reading it again."""

_START, _END = attrgetter("start"), attrgetter("end")


class RecordSpan(NamedTuple):
    """The records in `[start, end)` whose hash slots are in `slots`."""

    start: Position
    end: Position
    slots: range = range(SLOTS)


class Counts(NamedTuple):
    """A summary of some records.

    Attributes:
        delayed: How many of them are not yet due.
        first_due: The lowest due time. A record without a delay is due when it is appended.
    """

    records: int = 0
    delayed: int = 0
    first_due: float = math.inf

    @classmethod
    def total(cls, parts: Iterable[Counts]) -> Counts:
        """Return the summary of disjoint sets of records."""
        records, delayed, first_due = zip(cls(), *parts, strict=True)
        return cls(sum(records), sum(delayed), min(first_due))


class ScannedRecords(NamedTuple):
    """The columns of some records in log order. `dues` has 0 for a record without a delay."""

    positions: Sequence[Position]
    slots: Sequence[int]
    append_times: Sequence[float]
    dues: Sequence[float]
    data_bytes: int


class _DetailedBlock:
    """All records in `[start, end)`, at 30 bytes each. It can count any part of that range."""

    def __init__(self, start: Position) -> None:
        self.start = self.end = start
        self.slots, self.dues, self.ready_times = array("H"), array("d"), array("d")
        self._offsets, self._indexes = array("Q"), array("I")
        self._data_bytes = 0

    @property
    def is_full(self) -> bool:
        is_long = self.end.offset - self.start.offset >= _BLOCK_OFFSETS and bool(self.slots)
        return len(self.slots) >= BLOCK_RECORDS or self._data_bytes >= _BLOCK_BYTES or is_long

    def extend(self, records: ScannedRecords, end: Position) -> None:
        self._offsets.extend(map(itemgetter(0), records.positions))
        self._indexes.extend(map(itemgetter(1), records.positions))
        self.slots.extend(records.slots)
        self.dues.extend(records.dues)
        times = records.append_times
        self.ready_times.extend(map(max, times, records.dues) if any(records.dues) else times)
        self._data_bytes += records.data_bytes
        self.end = end

    def count(self, span: RecordSpan, now: float) -> Counts:
        part = slice(self._rank(span.start), self._rank(span.end))
        dues, times = self.dues[part], self.ready_times[part]
        if len(span.slots) < SLOTS:
            selected = list(map(span.slots.__contains__, self.slots[part]))
            dues, times = (array("d", compress(each, selected)) for each in (dues, times))
        delayed = sum(due > now for due in filter(None, dues))
        return Counts(len(times), delayed, min(times, default=math.inf))

    def _rank(self, position: Position) -> int:
        low = bisect_left(self._offsets, position.offset)
        high = bisect_right(self._offsets, position.offset, low)
        return bisect_left(self._indexes, position.index, low, high)


class _SummaryBlock:
    """The totals of a block by hash slot: 12 KB, and 10 bytes for each delayed record."""

    def __init__(self, block: _DetailedBlock) -> None:
        self.start, self.end = block.start, block.end
        counts, first_dues = [0] * SLOTS, [math.inf] * SLOTS
        for slot, time in zip(block.slots, block.ready_times, strict=True):
            counts[slot] += 1
            if time < first_dues[slot]:
                first_dues[slot] = time
        self._counts_below = array("I", accumulate(counts, initial=0))
        self._first_dues = array("d", first_dues)
        delays = sorted(compress(zip(block.dues, block.slots, strict=True), block.dues))
        self._dues = array("d", map(itemgetter(0), delays))
        self._due_slots = array("H", map(itemgetter(1), delays))

    def count(self, span: RecordSpan, now: float) -> Counts:
        assert span.start <= self.start < self.end <= span.end
        slots, later = span.slots, self._due_slots[bisect_right(self._dues, now) :]
        return Counts(
            self._counts_below[slots.stop] - self._counts_below[slots.start],
            len(later) if len(slots) == SLOTS else sum(map(slots.__contains__, later)),
            min(self._first_dues[slots.start : slots.stop]),
        )


class BlockIndex:
    """The scanned ranges of some streams, as disjoint blocks in log order.

    Only the blocks in which a span begins or ends keep their details. When a cursor moves into
    another block, that block becomes a gap and is scanned again.
    """

    def __init__(self) -> None:
        self._blocks: list[_DetailedBlock | _SummaryBlock] = []
        self._edges: list[Position] = []

    def prepare(self, spans: Iterable[RecordSpan]) -> None:
        """Set the spans that may be counted, and free whatever they do not need."""
        self._edges = edges = sorted({edge for each in spans for edge in (each.start, each.end)})
        self._blocks = [
            self._summarized(each)
            for each in self._blocks
            if edges and each.end > edges[0]
            if isinstance(each, _DetailedBlock) or not self._has_edge(each)
        ]

    def forget(self, start: Position, end: Position) -> None:
        """Have a range scanned again, because records in it were deleted."""
        if start < end:
            del self._blocks[self._overlapping(start, end)]

    def gaps(self, spans: Iterable[RecordSpan]) -> list[Range]:
        """Return the ranges that must be scanned before these spans can be counted, in order."""
        gaps = []
        for start, end in merge_ranges(each[:2] for each in spans):
            reached = start
            for block in self._blocks[self._overlapping(start, end)]:
                gaps.append((reached, block.start))
                reached = block.end
            gaps.append((reached, end))
        return [(start, end) for start, end in gaps if start < end]

    def add(self, start: Position, end: Position, records: ScannedRecords) -> None:
        """Add all records of a range within a gap."""
        at = bisect_right(self._blocks, start, key=_END)
        block = self._blocks[at - 1] if at else None
        if not isinstance(block, _DetailedBlock) or block.end < start or block.is_full:
            if block is not None:
                self._blocks[at - 1] = self._summarized(block)
            self._blocks.insert(at, block := _DetailedBlock(start))
        block.extend(records, end)

    def count(self, span: RecordSpan, now: float) -> Counts:
        """Return the summary of a prepared span at a Unix time. Its gaps count as empty."""
        blocks = self._blocks[self._overlapping(span.start, span.end)]
        return Counts.total(each.count(span, now) for each in blocks)

    def _overlapping(self, start: Position, end: Position) -> slice:
        blocks = self._blocks
        return slice(bisect_right(blocks, start, key=_END), bisect_left(blocks, end, key=_START))

    def _has_edge(self, block: _DetailedBlock | _SummaryBlock) -> bool:
        return bisect_right(self._edges, block.start) < bisect_left(self._edges, block.end)

    def _summarized(self, block: _DetailedBlock | _SummaryBlock) -> _DetailedBlock | _SummaryBlock:
        if isinstance(block, _DetailedBlock) and block.is_full and not self._has_edge(block):
            return _SummaryBlock(block)
        return block

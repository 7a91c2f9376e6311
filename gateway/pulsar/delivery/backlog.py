"""Counts the batches that a subscription has not read yet, without scanning them every time."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import aclosing

from msgspec import Struct

from corfu.gateway.pulsar.topics.batch_reader import BatchReader
from corfu.types import Offset, Position

RANGE_READS = 16
"""A counted range ends after this many chunks, which bounds the cost of counting it again."""


class _CountedRange(Struct):
    """The number of batches from the end of the previous range up to `end`."""

    end: Position
    count: int = 0
    reads: int = 0


class UnreadCounter:
    """Remembers a count for each range of offsets.

    Reading and retention remove batches from the front, so only the first range is counted again.
    Batches that compaction removes from later ranges stay counted until those are reached.
    """

    def __init__(self, reader: BatchReader) -> None:
        self._reader = reader
        self._start = Position(Offset(0), 0)
        self._ranges: deque[_CountedRange] = deque()
        self._lock = asyncio.Lock()

    async def count(self, start: Position, tail: Offset) -> int:
        """Return the number of batches from a position to the tail. Raises a scan's errors."""
        async with self._lock:
            ranges = self._ranges
            if start < self._start:
                ranges.clear()
            self._start = start
            await self._count_first(start)
            rest = ranges[-1].end if ranges else start
            async with aclosing(self._reader.scan(rest, tail)) as lists:
                async for batches, reached in lists:
                    if not ranges or ranges[-1].reads >= RANGE_READS:
                        ranges.append(_CountedRange(reached))
                    last = ranges[-1]
                    last.end, last.count = reached, last.count + len(batches)
                    last.reads += 1
            return sum([each.count for each in ranges])

    async def _count_first(self, start: Position) -> None:
        """Drop the ranges that have no batch left, and count the first one that has."""
        while self._ranges:
            first = self._ranges[0]
            async with aclosing(self._reader.scan(start, first.end)) as lists:
                first.count = sum([len(batches) async for batches, _ in lists])
            if first.count:
                return
            start = max(start, self._ranges.popleft().end)

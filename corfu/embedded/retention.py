"""Finds how far the policies of an embedded log's streams raise their starts.

A start is just above the last deleted record (rule `start-after-last-removed`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from corfu.embedded.compaction import Policies
from corfu.embedded.row_reader import RowReader
from corfu.embedded.rows import stream_sizes, time_us_of
from corfu.embedded.segment import StreamSummary
from corfu.formats.filters import Filter
from corfu.messages import StreamPolicy
from corfu.types import OFFSET_MAX, Offset, StreamId


class RetentionPlanner:
    """Applies limits to the segments. It reads only the segment in which a limit is reached."""

    def __init__(self, reader: RowReader) -> None:
        self._reader = reader
        self._catalog = reader.catalog
        self._first_times: dict[StreamId, tuple[Offset, int]] = {}
        """A stream's start, and the append time of its first record from there on."""
        self._measured: dict[StreamId, tuple[Offset, Offset, int]] = {}
        """The start, last offset and size limit with which a stream is known to fit."""

    async def new_starts(
        self, policies: Policies, now_us: int, cursors: Callable[[bool], Mapping[StreamId, Offset]]
    ) -> dict[StreamId, Offset]:
        """Return the starts that must rise.

        `cursors` returns the lowest cursor of each stream's consumers, or with True, of its queues.
        """
        starts, finished, holds = {}, cursors(False), cursors(True)
        for stream, policy in policies.items():
            start = await self._start_for(stream, policy, now_us)
            if policy.deletes_finished and finished.get(stream, 0) > start:
                start = max(start, await self._after_last_below(stream, finished[stream]))
            if holds.get(stream, start) < start:
                # Rule `jobs-hold-retention`.
                start = await self._after_last_below(stream, holds[stream])
            if start > self._catalog.start_of(stream):
                starts[stream] = start
        # A consumer that has appeared or moved back meanwhile postpones its streams.
        for before, now in ((finished, cursors(False)), (holds, cursors(True))):
            for stream, at in now.items():
                if at < before.get(stream, OFFSET_MAX):
                    starts.pop(stream, None)
        return starts

    async def _after_last_below(self, stream: StreamId, end: Offset) -> Offset:
        """Return the offset after a stream's last record below `end`, or else its start."""
        start, only = self._catalog.start_of(stream), Filter(frozenset([stream]))
        for summary in self._catalog.summaries_of(stream):
            if summary.last < end:
                start = max(start, Offset(summary.last + 1))
            elif (first := max(start, summary.first)) < end:
                async for row in self._reader.rows(only, first, end):
                    if stream in stream_sizes(row, self._catalog.codec):
                        start = Offset(row.offset + 1)
        return start

    async def _start_for(self, stream: StreamId, policy: StreamPolicy, now_us: int) -> Offset:
        start = self._catalog.start_of(stream)
        if policy.time_s:
            start = await self._by_time(stream, start, now_us - 1_000_000 * policy.time_s)
        if policy.size_bytes and (summaries := self._catalog.summaries_of(stream)):
            measured = summaries[-1].last, policy.size_bytes
            if self._measured.get(stream) != (start, *measured):
                start = await self._by_size(stream, start, summaries, policy.size_bytes)
                self._measured[stream] = start, *measured
        return start

    async def _by_time(self, stream: StreamId, start: Offset, expired_us: int) -> Offset:
        known = self._first_times.get(stream)
        if known is not None and known[0] == start and known[1] > expired_us:
            return start
        only = Filter(frozenset([stream]))
        for summary in self._catalog.summaries_of(stream):
            at, end = max(start, summary.first), Offset(summary.last + 1)
            if summary.newest_us <= expired_us:
                start = at = end
            while at < end:
                rows, at = await self._reader.page(only, at, end)
                for row in rows:
                    if stream in stream_sizes(row, self._catalog.codec):
                        if time_us_of(row) > expired_us:
                            self._first_times[stream] = start, time_us_of(row)
                            return start
                        start = Offset(row.offset + 1)
        return start

    async def _by_size(
        self, stream: StreamId, start: Offset, summaries: list[StreamSummary], left: int
    ) -> Offset:
        """Return the highest start that keeps at least `left` bytes."""
        for summary in reversed(summaries):
            if summary.size <= left:
                left -= summary.size
                continue
            first, end = max(start, summary.first), Offset(summary.last + 1)
            sizes = [
                (row.offset, size)
                async for row in self._reader.rows(Filter(frozenset([stream])), first, end)
                if (size := stream_sizes(row, self._catalog.codec).get(stream))
            ]
            for offset, size in reversed(sizes):
                if left <= 0:
                    return Offset(offset + 1)
                left -= size
        return start

"""Divides the closed log into ranges of about one file each, by the sizes that the units report."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress

from corfu.client.log_client import LogClient
from corfu.client.reads.lost_ranges import lost_until
from corfu.cluster.layout import Layout, Segment, overlap
from corfu.formats.entry import ENTRY_HEAD_BYTES
from corfu.messages import MEASURE_OFFSETS, Measure, Measured
from corfu.ports import UnansweredError
from corfu.types import Offset, Range, UnitId

from .cutter import ROW_COST_BYTES

_BUDGET_S, _SILENT_S = 0.5, 10.0
"""A unit that does not reply within the first time is skipped for the second."""

_FULL_SHARE = 7 / 8
"""A range with this share of a file's size is not extended."""


class RangePlanner:
    """Chooses the ends of cuts. An error only changes the sizes of files, never their records."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._silent_until: dict[UnitId, float] = {}
        self._start = self._end = Offset(0)
        self._size = 0
        """The size of `[start, end)`, so that the next call measures only new offsets."""

    async def end_of_file(self, start: Offset, limit: Offset, file_bytes: int) -> Offset | None:
        """Return the end of a full file from `start`; None if there is less below `limit`."""
        if start != self._start or limit < self._end or file_bytes < self._size:
            self._start, self._end, self._size = start, start, 0
        count = MEASURE_OFFSETS
        while self._size < _FULL_SHARE * file_bytes:
            if not (parts := self._layout.unskipped(self._end, limit)):
                return None
            self._end = parts[0].start
            count = min(count, limit - self._end, MEASURE_OFFSETS - self._end % MEASURE_OFFSETS)
            end, room = Offset(self._end + count), file_bytes - self._size
            size = await self._size_of(Range(self._end, end))
            if not size and count == MEASURE_OFFSETS:
                # Rule `gaps-are-ranges`.
                cluster = self._log.internals.backend.cluster
                self._end = min(limit, max(end, await lost_until(cluster, self._end)))
            elif size > room and count > 1:
                count = max(1, int(_FULL_SHARE * count * room / size))
            else:
                self._end, self._size, count = end, self._size + size, 2 * count
        return self._end

    @property
    def _layout(self) -> Layout:
        return self._log.internals.backend.cluster.layout

    async def _size_of(self, offsets: Range) -> int:
        """Estimate the memory that a cut needs for some offsets of one block."""
        layout = self._layout
        asks = [
            self._ask_chain(layout, segment, number, part)
            for segment in layout.segments
            if (part := overlap(segment, offsets)).start < part.end
            for number in range(len(segment.chains))
        ]
        size = sum(await asyncio.gather(*asks))
        return size + ROW_COST_BYTES * min(offsets.end - offsets.start, size // ENTRY_HEAD_BYTES)

    async def _ask_chain(self, layout: Layout, segment: Segment, number: int, part: Range) -> int:
        endpoint = self._log.endpoint
        for unit in reversed(segment.chains[number]):
            if endpoint.now() >= self._silent_until.get(unit, -math.inf):
                request = Measure(endpoint.new_request(), *part, len(segment.chains), number)
                with suppress(UnansweredError):
                    reply = await endpoint.ask(layout.unit(unit).address, request, _BUDGET_S)
                    if isinstance(reply, Measured):
                        return reply.size_bytes
                self._silent_until[unit] = endpoint.now() + _SILENT_S
        # The cut that reads this chain reports the failure.
        return 0

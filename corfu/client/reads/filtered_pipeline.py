"""Keeps several filtered Reads of one chain in flight, for bounded scans over a long round trip.

A reply is limited in bytes, so its end offset is unknown in advance. The pipeline therefore splits
the offsets into ranges that probably fit in one reply, and requests the rest of a range again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from corfu.client.reads.chain_reader import ReadResult
from corfu.runtime.event_loop import retrieve_error
from corfu.types import Offset, Range

Reply = tuple[ReadResult, Offset]
"""The result of a Read, and the offset that it has reached."""

ReadRange = Callable[[Range, int, float], Awaitable[Reply]]
"""Sends one Read for a range, with a limit in bytes and a wait in seconds."""

_FILL_FRACTION = 0.85
"""Fraction of a reply's limit that a range should fill. A remainder costs another round trip."""

_SMOOTHING_WEIGHT = 0.5
"""Weight of the newest reply in the moving average of `Density`."""


class Density:
    """Moving average of the bytes per offset that one filter's replies from one chain contain."""

    def __init__(self) -> None:
        self._bytes = self._offsets = 0.0

    def record(self, size: int, offsets: int) -> None:
        """Record a reply of `size` bytes that covered some offsets."""
        self._bytes += (size - self._bytes) * _SMOOTHING_WEIGHT
        self._offsets += (offsets - self._offsets) * _SMOOTHING_WEIGHT

    def offsets_for(self, size: int) -> int | None:
        """Return how many offsets probably fit in a reply, or None without an estimate."""
        if self._bytes < 1:
            return None
        return max(1, int(_FILL_FRACTION * size * self._offsets / self._bytes))


class ReadPipeline:
    """The Reads of one chain in one scan. At most `reads_max` + 1 are in flight or buffered."""

    def __init__(self, read: ReadRange, density: Density, reads_max: int, stride: int) -> None:
        """`stride` is the distance between the chain's offsets."""
        self._read = read
        self._density = density
        self._reads_max = reads_max
        self._stride = stride
        self._ahead: dict[Offset, tuple[Offset, asyncio.Future[Reply]]] = {}
        """The end and the reply of each range that was requested early, by its first offset."""

    async def read(self, wanted: Range, bytes_max: int, wait_s: float) -> Reply:
        """Return a reply for a prefix of `wanted`, which must start at an offset of the chain.

        The reply may have been sent earlier, so an offset at which it stops may be written by now.
        """
        for start in [start for start in self._ahead if start < wanted.start]:
            self._ahead.pop(start)[1].cancel()
        step = self._density.offsets_for(bytes_max)
        step = wanted.end - wanted.start if step is None else step
        # Every range must start at an offset of the chain.
        step = max(self._stride, step + -step % self._stride)
        if not self._ahead and wanted.start + step >= wanted.end:
            # A single Read needs no task.
            found, reached = await self._read(wanted, bytes_max, wait_s)
        else:
            if wanted.start not in self._ahead:
                self._request(wanted.start, step, wanted.end, bytes_max, wait_s)
            self._fill(wanted, step, bytes_max)
            found, reached = await self._ahead.pop(wanted.start)[1]
        if reached > wanted.start:
            self._density.record(found.size, reached - wanted.start)
        return found, reached

    def cancel(self) -> list[asyncio.Future[Reply]]:
        """Cancel the Reads in flight, and return them."""
        return [reply for _, reply in self._ahead.values() if reply.cancel()]

    def _fill(self, wanted: Range, step: int, bytes_max: int) -> None:
        """Request the nearest ranges that are missing."""
        at = wanted.start
        while at < wanted.end:
            if at not in self._ahead:
                if len(self._ahead) >= self._reads_max:
                    if (farthest := max(self._ahead)) < at:
                        return
                    # The entries have become larger, so an earlier range needs several Reads.
                    self._ahead.pop(farthest)[1].cancel()
                self._request(at, step, wanted.end, bytes_max, 0.0)
            at = self._ahead[at][0]

    def _request(
        self, start: Offset, step: int, end: Offset, bytes_max: int, wait_s: float
    ) -> None:
        end = Offset(min(start + step, end, *(each for each in self._ahead if each > start)))
        reply = asyncio.ensure_future(self._read(Range(start, end), bytes_max, wait_s))
        # An error matters only once the scan reaches this range, and `read` raises it then.
        reply.add_done_callback(retrieve_error)
        self._ahead[start] = end, reply

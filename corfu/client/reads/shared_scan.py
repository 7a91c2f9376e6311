"""One scan that serves many followers, and waits neither for them nor for a writer.

The scan passes an offset that a writer still holds, and reads its final value separately. Only the
followers of the streams that the token names wait for that read. At an error, a trim or a loss, the
followers leave the scan, and each reads that offset again by itself.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from itertools import takewhile
from operator import attrgetter

from corfu.client.cluster import Cluster, Spawn
from corfu.client.reads.cache import memory_cost
from corfu.client.reads.chain_reader import EvictedError
from corfu.client.reads.follower_index import GAP_STATES, FollowerIndex
from corfu.client.reads.read import Reader
from corfu.errors import CorfuError
from corfu.formats.filters import Filter
from corfu.formats.value import Value
from corfu.runtime.loggers import LOG
from corfu.types import Offset, State, StreamId

Values = AsyncGenerator[list[Value], None]

ScanUnits = Callable[[Offset, Offset | None, Filter | None], Values]
"""Scans a range of the units without a timeout, or follows them if its end is None."""

BUFFER_BYTES_MAX = 1 << 20
"""A follower that is further behind leaves its shared scan, and catches up by itself."""

_OFFSET = attrgetter("offset")


class FollowerBuffer:
    """The values that a shared scan has found for one follower, in offset order.

    An EMPTY value stands for an open offset, and holds back the later ones until it is replaced.

    Attributes:
        at: The first offset that `take` has not returned.
        end: Once the follower has left the scan, the offset up to which it has all its values.
        has_failed: Whether the follower must read the offset `end` by itself.
    """

    def __init__(self, scan: SharedScan, start: Offset, only: Filter | None) -> None:
        self.scan = scan
        self.only = only
        self.at = start
        self.end: Offset | None = None
        self.has_failed = False
        self.size_bytes = 0
        self._values: list[Value] = []
        self._changed = asyncio.Event()
        self._is_waiting = self._is_report_due = False

    @property
    def reached(self) -> Offset:
        """The first offset that has not been scanned for this follower."""
        return max(self.at, self.scan.at) if self.end is None else self.end

    @property
    def is_idle(self) -> bool:
        """Whether the follower waits in `take`, and has no value below `reached` left to get."""
        return self._is_waiting and not self._values

    async def take(self) -> list[Value]:
        """Wait for values, or for a report of progress. Return none once `end` is reached."""
        while not (values := self._take_ready()) and self.at != self.end:
            self._changed.clear()
            self._is_waiting = True
            try:
                await self._changed.wait()
            finally:
                self._is_waiting = False
        return values

    def _take_ready(self) -> list[Value]:
        values = list(takewhile(lambda value: value.state is not State.EMPTY, self._values))
        del self._values[: len(values)]
        self.size_bytes -= sum(map(memory_cost, values))
        if not (values or self._values) and self._is_report_due:
            self._is_report_due = False
            if self.at < self.reached:
                assert self.only is not None, "a follower of the whole log gets every offset"
                values = [Value(Offset(self.reached - 1), State.DATA)]
        if values:
            assert values[0].offset >= self.at
            self.at = Offset(values[-1].offset + 1)
        return values

    def put(self, value: Value) -> None:
        """Add a value above all earlier ones."""
        self._values.append(value)
        self.size_bytes += memory_cost(value)
        self._changed.set()

    def replace_open(self, final: Value) -> None:
        """Replace an open offset by its final value, unless `fail_at` has dropped it."""
        if self.end is None or final.offset < self.end:
            index = bisect_left(self._values, final.offset, key=_OFFSET)
            opened, self._values[index] = self._values[index], final
            assert (opened.offset, opened.state) == (final.offset, State.EMPTY)
            self.size_bytes += memory_cost(final) - memory_cost(opened)
            self._changed.set()

    def report_progress(self) -> None:
        """Let `take` return a value without records at the last scanned offset."""
        self._is_report_due = True
        self._changed.set()

    def fail_at(self, offset: Offset) -> None:
        """Leave the scan, and drop the values from an offset on."""
        self.scan.remove(self)
        self.end = max(self.at, min(self.reached, offset))
        self.has_failed = True
        del self._values[bisect_left(self._values, offset, key=_OFFSET) :]
        self.report_progress()


class SharedScan:
    """One follow of some streams or of the whole log, which fills its followers' buffers.

    Attributes:
        at: The values below this offset have been passed to the buffers.
        streams: The streams that it reads; empty for the whole log.
        buffers: The buffers of its followers. It ends when none is left.
    """

    def __init__(
        self, cluster: Cluster, reader: Reader, scan: ScanUnits, spawn: Spawn, start: Offset
    ) -> None:
        self.at = start
        self.streams: frozenset[StreamId] = frozenset()
        self.buffers: dict[FollowerBuffer, None] = {}
        self._cluster = cluster
        self._reader = reader
        self._scan = scan
        self._spawn = spawn
        self._index = FollowerIndex[FollowerBuffer](cluster.codec)
        self._reading: asyncio.Task[None] | None = None

    def add(self, start: Offset, only: Filter | None) -> FollowerBuffer:
        """Add a follower, which gets the values from `start` or `at`, whichever is higher."""
        buffer = FollowerBuffer(self, max(start, self.at), only)
        self.buffers[buffer] = None
        if only is not None:
            self._index.add(buffer, only)
        if only is not None and not only.streams <= self.streams:
            self.streams |= only.streams
            self._interrupt()
        return buffer

    def remove(self, buffer: FollowerBuffer) -> None:
        """Remove a follower, unless it has left. It still gets what its buffer holds."""
        if buffer.end is not None:
            return
        buffer.end = buffer.reached
        # After an eviction, the reader continues behind the last value that it has seen.
        buffer.report_progress()
        del self.buffers[buffer]
        if buffer.only is not None:
            self._index.remove(buffer, buffer.only)
        if not self.buffers:
            self._interrupt()

    def _interrupt(self) -> None:
        if self._reading is not None:
            _cancel(self._reading)
            self._reading = None

    async def run(self) -> None:
        """Read until no follower is left."""
        try:
            while self.buffers:
                reading = self._reading = asyncio.ensure_future(self._read())
                try:
                    await reading
                except asyncio.CancelledError:
                    task = asyncio.current_task()
                    if task is None or task.cancelling():
                        raise
        except (CorfuError, EvictedError) as error:
            # The followers that it affects get the same error from their own scans.
            LOG.debug("a shared scan has failed at offset %d: %r", self.at, error)
        finally:
            self._fail()

    def _fail(self) -> None:
        for buffer in list(self.buffers):
            buffer.fail_at(self.at)

    async def _read(self) -> None:
        """Pass values to the followers, until a gap or until a stream is no longer wanted."""
        streams = self.streams
        only = Filter(streams, lists_open=True) if streams else None
        async with aclosing(self._scan(self.at, None, only)) as lists:
            async for values in lists:
                assert streams is self.streams, "a follower of a new stream would miss entries"
                if any(value.state in GAP_STATES for value in values):
                    self._fail()
                    return
                self._distribute(values)
                if len(self._index.streams) < len(streams):
                    self.streams = frozenset(self._index.streams)
                    return
                # The followers take their values before the next ones are added.
                await asyncio.sleep(0)

    def _distribute(self, values: list[Value]) -> None:
        served: set[FollowerBuffer] = set()
        for value in values:
            receivers = []
            for buffer in self._index.matching(value) if self.streams else dict(self.buffers):
                if value.offset < buffer.at:
                    continue
                if buffer.size_bytes >= BUFFER_BYTES_MAX and buffer not in served:
                    self.remove(buffer)
                    continue
                buffer.put(value)
                receivers.append(buffer)
            served.update(receivers)
            if receivers and value.state is State.EMPTY:
                self._spawn(self._settle(value.offset, receivers))
            self.at = Offset(value.offset + 1)

    async def _settle(self, offset: Offset, buffers: list[FollowerBuffer]) -> None:
        """Read the final value of an open offset, once for all the followers that wait for it."""
        deadline = self._cluster.endpoint.now() + self._cluster.settings.timeout_s
        final = None
        try:
            final = await self._reader.read_offset(offset, deadline)
        except (CorfuError, EvictedError) as error:
            # Each of these followers reads the offset again, and gets the error if it persists.
            LOG.debug("a shared read of the open offset %d has failed: %r", offset, error)
        finally:
            for buffer in buffers:
                if final is None or final.state in GAP_STATES:
                    buffer.fail_at(offset)
                else:
                    buffer.replace_open(final)


def _cancel(task: asyncio.Task[None]) -> None:
    # An abandoned follower may be finalized after its event loop was closed.
    if not task.get_loop().is_closed():
        task.cancel()

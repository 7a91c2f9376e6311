"""Following the log: yields every value in order from a given offset, as soon as it is written.

A Read is parked at each tail unit of the open segment, so a new entry arrives in one network hop.
All buffers are bounded. A seal, an unresponsive unit or a removed unit causes a layout refresh
within one wait period.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing

from corfu.client.cluster import Cluster
from corfu.client.reads.chain_reader import ReadResult, Retry
from corfu.client.reads.read import Reader
from corfu.cluster.chain_span import ChainSpan, spans_of
from corfu.cluster.layout import Layout
from corfu.errors import UnavailableError
from corfu.formats.value import Value
from corfu.runtime.event_loop import cancel_and_wait
from corfu.types import Offset, State

_AHEAD_OFFSETS = 1024
"""Number of a chain's offsets that one Read covers."""

_BEHIND_OFFSETS = 256
"""A follower further behind the known tail than this catches up with pipelined window reads."""


async def follow(
    cluster: Cluster, reader: Reader, start: Offset, deliver: Callable[[Value], bool] | None = None
) -> AsyncGenerator[list[Value], None]:
    """Yield the values from `start` onwards, in order and without gaps, indefinitely.

    JUNK, TRIMMED and LOST values are included, as in `Reader.windows`. There is no timeout: while
    the cluster is unreachable, it waits. For `deliver`, see `ScanRules`.
    """
    at = start
    backoff = cluster.backoff()
    while True:
        layout = cluster.layout
        end = layout.segment_of(at).end
        known = max(cluster.tail, cluster.trim_mark) if end is None else end
        if end is not None or known - at > _BEHIND_OFFSETS:
            async with aclosing(reader.windows(at, known, None)) as windows:
                async for values in windows:
                    if values:
                        at = Offset(values[-1].offset + 1)
                        yield values
            # Without a timeout, `windows` returns only after it has read the whole range.
            at = max(at, known)
            continue
        follower = _TailFollower(cluster, reader, layout, at, deliver)
        try:
            async with aclosing(follower.values()) as batches:
                async for values in batches:
                    at = Offset(values[-1].offset + 1)
                    backoff = cluster.backoff()
                    yield values
                    if cluster.trim_mark - at > _BEHIND_OFFSETS:
                        break
        except Retry as retry:
            await reader.pause(retry, backoff, None)


class _TailFollower:
    """Follower of one layout's open segment. Ends with `Retry` on a failure or a newer layout."""

    def __init__(
        self,
        cluster: Cluster,
        reader: Reader,
        layout: Layout,
        start: Offset,
        deliver: Callable[[Value], bool] | None,
    ) -> None:
        self._cluster = cluster
        self._reader = reader
        self._settings = cluster.settings
        self._layout = layout
        self._next = self._yielded_until = start
        self._deliver, self._is_waiting = deliver, False
        self._values: dict[Offset, Value] = {}
        self._bytes = 0
        self._error: BaseException | None = None
        self._gaps_checked_until = start
        self._stalled = asyncio.Event()
        self._changed = asyncio.Event()
        self._drained = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    async def values(self) -> AsyncGenerator[list[Value], None]:
        spans = spans_of(self._layout, self._layout.open_segment)
        if not spans:
            raise Retry("no chain accepts appends")
        try:
            for span in spans:
                self._start_task(self._follow_chain(span))
            self._start_task(self._close_gaps(spans))
            while True:
                if self._yielded_until < self._next:
                    # The callers restart a scan after the last offset that they have seen.
                    self._yielded_until = self._next
                    yield [Value(Offset(self._next - 1), State.DATA)]
                elif values := self._take_contiguous():
                    yield values
                elif self._error is not None:
                    raise self._error
                else:
                    self._changed.clear()
                    self._is_waiting = True
                    try:
                        await self._changed.wait()
                    finally:
                        self._is_waiting = False
        finally:
            await cancel_and_wait(*self._tasks)

    def _take_contiguous(self) -> list[Value]:
        """Remove and return the contiguous buffered values that start at the next offset."""
        taken: list[Value] = []
        values, at = self._values, self._next
        while (value := values.pop(at, None)) is not None:
            taken.append(value)
            self._bytes -= value.size
            at = Offset(at + 1)
        if taken:
            self._next = self._yielded_until = at
            self._drained.set()
        if values:
            self._stalled.set()
        return taken

    def _deliver_directly(self, value: Value) -> bool:
        """Offer an entry to the reader if nothing can precede it: rule `direct-keeps-order`."""
        is_next = value.offset == self._next and value.state is State.DATA and not self._values
        if not (is_next and self._is_waiting and self._deliver and self._deliver(value)):
            return False
        self._next = Offset(value.offset + 1)
        return True

    def _buffer_values(self, values: list[Value]) -> None:
        if len(values) == 1 and self._deliver_directly(values[0]):
            return
        for value in values:
            if value.offset >= self._next and value.offset not in self._values:
                self._values[value.offset] = value
                self._bytes += value.size
        self._changed.set()

    def _start_task(self, work: Coroutine[object, object, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            # The first failure stops the whole follower; `values` raises it.
            self._error = self._error or error
            self._changed.set()

    async def _follow_chain(self, span: ChainSpan) -> None:
        at = first = span.first_from(self._next)
        self._start_task(self._reader.chains.check_tail_unit(span, lambda: at > first))

        def on_part(found: ReadResult) -> None:
            nonlocal at
            for entry in found.damaged:
                self._start_task(self._close_gap(span, entry.offset, Offset(entry.offset + 1)))
            seen = [*found.values, *(entry.offset for entry in found.damaged)]
            if seen:
                self._buffer_values([found.values[offset] for offset in sorted(found.values)])
                at = max(at, span.first_from(Offset(max(seen) + 1)))

        endpoint, wait_s = self._cluster.endpoint, self._settings.follow_wait_s
        request = endpoint.new_request()
        backoff = self._cluster.backoff()
        while True:
            await self._wait_for_room(at)
            start, asked_at = at, endpoint.now()
            end = Offset(at + _AHEAD_OFFSETS * span.stride)
            await self._reader.chains.follow(span, request, start, end, on_part)
            if at > start:
                backoff = self._cluster.backoff()
                continue
            if endpoint.now() - asked_at < wait_s / 2:
                # The unit had no room to park the Read. Back off: if every rejected client retried
                # immediately, the unit would stay full.
                await endpoint.sleep(backoff.next_s())
            # The parked Read returned no value. EMPTY is only a hint, and the unit may have been
            # removed from the layout, so get a confirmed tail, which also reveals the current
            # epoch, before parking again.
            at = await self._catch_up_to_tail(span, at)

    async def _catch_up_to_tail(self, span: ChainSpan, at: Offset) -> Offset:
        deadline = self._cluster.endpoint.now() + self._settings.timeout_s
        try:
            tail = await self._cluster.confirmed_tail(deadline)
        except UnavailableError as error:
            raise Retry(str(error)) from None
        if self._cluster.layout.epoch != self._layout.epoch:
            raise Retry("there is a newer layout")
        self._buffer_values(await self._reader.settle_range(span, at, tail.tail))
        return span.first_from(max(at, tail.tail))

    async def _close_gaps(self, spans: list[ChainSpan]) -> None:
        """Settle missing offsets below a buffered value, which proves that they were granted.

        The value may be on any chain. A missing entry is usually still in flight, so it gets
        `gap_grace_s` to arrive before the head is asked.
        """
        while True:
            await self._stalled.wait()
            self._stalled.clear()
            at = self._next
            await self._cluster.endpoint.sleep(self._settings.gap_grace_s)
            if self._next != at or not self._values:
                continue
            start = max(self._next, self._gaps_checked_until)
            end = max(self._values)
            for span in spans:
                missing = [Offset(o) for o in span.offsets(start, end) if o not in self._values]
                for run_start, run_end in span.to_ranges(missing):
                    self._start_task(self._close_gap(span, run_start, run_end))
            self._gaps_checked_until = max(start, end)

    async def _close_gap(self, span: ChainSpan, start: Offset, end: Offset) -> None:
        self._buffer_values(await self._reader.settle_range(span, start, end))

    async def _wait_for_room(self, at: Offset) -> None:
        """Wait while the buffer is full, unless this chain holds the next offset to yield."""
        while self._bytes >= self._settings.follow_bytes and at > self._next:
            self._drained.clear()
            await self._drained.wait()

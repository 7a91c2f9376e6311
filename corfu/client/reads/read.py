"""Reads of single offsets and of ranges.

A range is read in windows of consecutive offsets. Each window is requested from all chains
concurrently, several windows are read ahead, and the values are merged in offset order.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import AsyncGenerator, Coroutine, Sequence
from contextlib import aclosing

from msgspec import Struct, field

from corfu.client.cluster import Backoff, Cluster, Spawn
from corfu.client.reads.backlog import stream_range
from corfu.client.reads.chain_reader import ChainReader, HoleTimeout, ReadResult, Retry
from corfu.client.reads.gaps import LONG_LOSS_OFFSETS, gap_at
from corfu.client.reads.read_ahead import ReadAhead
from corfu.cluster.chain_span import ChainSpan, spans_of
from corfu.cluster.layout import Layout, Segment
from corfu.config import PART_BYTES_MAX
from corfu.errors import UnavailableError, UnwrittenError
from corfu.formats.value import Decode, Value, data_value, total_size
from corfu.runtime.event_loop import cancel_and_wait, wait_until_done
from corfu.types import Offset, State

_NO_LIMIT = 1 << 62


class WindowProgress(Struct):
    """Progress of one window's read: the values found so far and the last retryable error."""

    values: dict[Offset, Value] = field(default_factory=dict)
    last_error: Retry | None = None
    latency_s: float = 0.0
    """Time from the first request to the last reply, once the window is complete."""


class _Window(Struct):
    start: Offset
    end: Offset
    yielded_until: Offset
    """First offset that has not been yielded yet."""
    task: asyncio.Task[tuple[list[Value], Offset]]
    progress: WindowProgress

    def take_partial(self) -> list[Value]:
        """Return the contiguous values of this incomplete window that were not yet yielded."""
        taken: list[Value] = []
        while (value := self.progress.values.get(self.yielded_until)) is not None:
            taken.append(value)
            self.yielded_until = Offset(self.yielded_until + 1)
        return taken


class Reader:
    """Reader of offsets and ranges across all chains. Retries until success or the deadline."""

    def __init__(
        self,
        cluster: Cluster,
        spawn: Spawn,
        *,
        decode: Decode = data_value,
        lists_lost: bool = False,
    ) -> None:
        """`decode` turns each entry into a value. `lists_lost` expands short lost ranges."""
        self._lists_lost = lists_lost
        self.chains = ChainReader(cluster, spawn, decode=decode)
        self._cluster = cluster
        self._endpoint = cluster.endpoint
        self._settings = cluster.settings
        self._spans: tuple[Layout, Segment, list[ChainSpan]] | None = None

    async def read_offset(self, offset: Offset, deadline: float) -> Value:
        """Return the final value of one offset.

        Raises:
            UnwrittenError: The offset is at or above a tail confirmed after this call began.
            UnavailableError: There was no answer before `deadline`.
        """
        wait = HoleTimeout(deadline)
        backoff = self._cluster.backoff()
        while True:
            # An attempt may overrun the deadline by the timeouts of its requests, but must not wait
            # indefinitely in a unit's queue.
            remaining_s = (
                max(0.0, deadline - self._endpoint.now()) + 4 * self._settings.unit_budget_s
            )
            try:
                async with asyncio.timeout(remaining_s):
                    return await self._try_offset(offset, wait, deadline)
            except TimeoutError:
                raise UnavailableError(
                    f"read: no answer in time: the unit that holds offset {offset} is overloaded"
                ) from None
            except Retry as retry:
                await self.pause(retry, backoff, deadline)

    async def _try_offset(self, offset: Offset, wait: HoleTimeout, deadline: float) -> Value:
        span, found = await self._read_one(offset)
        if offset in found.values:
            return found.values[offset]
        # A cached tail can prove that an offset is below the tail, but not the opposite. That needs
        # a tail confirmed in a round that began after this read did.
        if not found.damaged and offset >= self._cluster.tail:
            tail = await self._cluster.confirmed_tail(deadline)
            if offset >= tail.tail:
                raise UnwrittenError(offset)
        if span is None:
            raise Retry(f"the layout has no chain for offset {offset} yet")
        await self.chains.settle(span, found, found.holes((offset,)), wait)
        if offset not in found.values:
            found = (await self._read_one(offset))[1]
        if offset not in found.values:
            raise Retry(f"offset {offset} was settled, but its tail unit does not have it")
        return found.values[offset]

    async def pause(self, retry: Retry, backoff: Backoff, deadline: float | None) -> None:
        """Prepare a retry: refresh the layout from another replica, and back off if unchanged.

        Raises:
            UnavailableError: `deadline` has passed.
        """
        if deadline is not None and self._endpoint.now() >= deadline:
            raise UnavailableError(f"read: no answer in time: {retry}{self._cluster.path_hint()}")
        self._cluster.retried()
        if not await self._cluster.refresh():
            await self._endpoint.sleep(backoff.next_s())

    async def windows(
        self, start: Offset, end: Offset, timeout_s: float | None
    ) -> AsyncGenerator[list[Value], None]:
        """Yield the values of `[start, end)` in order, as lists. `end` must not exceed the tail.

        All chains are read concurrently, up to `ahead_bytes` ahead of the values yielded. Each list
        holds the values that have already arrived, up to `window_bytes`, so a caller that is slower
        than the units gets longer lists. If a unit is slow or unreachable, the values before the
        gap are yielded without waiting for it. Of a range that no unit stores, only the ends are
        yielded.

        Args:
            start: First offset.
            end: End of the range (exclusive).
            timeout_s: Maximum wait for each list, or None for no limit. Time that the caller spends
                between lists does not count.

        Raises:
            UnavailableError: A list did not arrive within `timeout_s`.
        """
        pending: deque[_Window] = deque()
        requested_until = start
        read_ahead = ReadAhead(self._settings, self.chains.reply_limit)
        # The whole range was granted before the scan began, so its holes share one timeout.
        wait = HoleTimeout()

        def request_ahead() -> bool:
            nonlocal requested_until
            before = requested_until
            while requested_until < end and read_ahead.has_room:
                chains = len(self._cluster.layout.segment_of(requested_until).chains) or 1
                if self._gap_at(requested_until, end) or (
                    read_ahead.should_stream(end - requested_until, chains)
                    and self._endpoint.can_stream
                ):
                    break
                stop = Offset(min(end, requested_until + read_ahead.window_offsets(chains)))
                pending.append(self._start_window(requested_until, stop, wait))
                read_ahead.on_requested(stop - requested_until)
                requested_until = stop
            return requested_until > before

        try:
            request_ahead()
            while pending or requested_until < end:
                if pending:
                    values = await self._collect(pending, read_ahead, wait, timeout_s)
                    if request_ahead():
                        await until_requests_sent()
                    yield values
                elif gap := self._gap_at(requested_until, end):
                    requested_until = Offset(gap[-1].offset + 1)
                    yield gap
                    request_ahead()
                else:
                    stream = stream_range(
                        self._cluster, self.chains, requested_until, end, read_ahead
                    )
                    async with aclosing(stream):
                        async for values in stream:
                            requested_until = Offset(values[-1].offset + 1)
                            yield values
                    read_ahead.on_stream_ended()
                    request_ahead()
        finally:
            tasks = [window.task for window in pending]
            for task in tasks:
                task.cancel()
            ended = asyncio.gather(*tasks, return_exceptions=True)
            # An event loop that shuts down has already cancelled these tasks. It then closes all
            # generators concurrently, and an outer generator cannot close one that is still
            # awaiting. So await only if a task is still running.
            if not all(task.done() for task in tasks):
                await ended

    async def _collect(
        self,
        pending: deque[_Window],
        read_ahead: ReadAhead,
        wait: HoleTimeout,
        timeout_s: float | None,
    ) -> list[Value]:
        """Return the values of the oldest window and of the completed windows that follow it."""
        collected: list[Value] = []
        size = 0
        # The timeout starts now, because the caller may have spent a long time on the last list.
        deadline = None if timeout_s is None else self._endpoint.now() + timeout_s
        while True:
            if not pending[0].task.done() and (
                partial := await self._wait_for(pending[0], deadline)
            ):
                return partial
            window = pending.popleft()
            values, reached = await window.task
            read_ahead.on_completed(reached - window.start, values)
            read_ahead.record_latency(window.progress.latency_s)
            if window.yielded_until > window.start:
                values = [value for value in values if value.offset >= window.yielded_until]
            if reached < window.end:
                # The window stopped early, at its byte budget or at the end of a segment. Request
                # the remainder; the later windows remain valid.
                pending.appendleft(self._start_window(reached, window.end, wait))
                read_ahead.on_remainder_requested()
            collected += values
            size += total_size(values)
            if not pending or size >= self._settings.window_bytes:
                return collected
            following = pending[0].task
            # A failed window raises only when it is the oldest, so earlier values are delivered.
            is_ready = following.done() and not (following.cancelled() or following.exception())
            if collected and not is_ready:
                return collected

    def _gap_at(self, start: Offset, end: Offset) -> list[Value]:
        gap = gap_at(self._cluster.layout, self._cluster.trim_mark, start, end)
        if gap and gap[0].state is State.LOST:
            self._cluster.has_seen_loss = True
            if self._lists_lost and gap[-1].offset_count < LONG_LOSS_OFFSETS:
                return []
        return gap

    async def _wait_for(self, window: _Window, deadline: float | None) -> list[Value]:
        """Wait for a window to complete and return [], or return its partial values if slow.

        The window stays in the pending queue meanwhile, so it is cancelled with the others.
        """
        while True:
            remaining_s = (
                math.inf if deadline is None else max(0.0, deadline - self._endpoint.now())
            )
            pause_s = min(remaining_s, self._settings.unit_budget_s)
            if await wait_until_done(window.task, pause_s):
                return []
            if partial := window.take_partial():
                return partial
            if remaining_s <= pause_s:
                break
        reason = window.progress.last_error or "the request is still in flight"
        raise UnavailableError(
            f"read: no answer in time at offset {window.yielded_until}: {reason}"
            f"{self._cluster.path_hint()}"
        )

    def _start_window(self, start: Offset, end: Offset, wait: HoleTimeout) -> _Window:
        progress = WindowProgress()
        work = self.read_window(start, end, None, progress, wait)
        return _Window(start, end, start, asyncio.get_running_loop().create_task(work), progress)

    async def read_window(
        self,
        start: Offset,
        end: Offset,
        deadline: float | None,
        progress: WindowProgress | None = None,
        wait: HoleTimeout | None = None,
    ) -> tuple[list[Value], Offset]:
        """Read one window; return the values of `[start, reached)` in order, and `reached`.

        The whole range must be below the tail. `reached` is always above `start`, and is below
        `end` if a segment ends or `window_bytes` is exhausted first. `progress` is updated during
        the read.
        """
        progress, wait = progress or WindowProgress(), wait or HoleTimeout(deadline)
        values = progress.values = {}
        started_at = self._endpoint.now()
        backoff = self._cluster.backoff()
        while True:
            try:
                reached = await self._try_window(start, end, values, wait)
            except Retry as retry:
                progress.last_error = retry
                await self.pause(retry, backoff, deadline)
                continue
            progress.latency_s = self._endpoint.now() - started_at
            return [values[o] for o in sorted(values) if o < reached], reached

    async def _try_window(
        self, start: Offset, end: Offset, values: dict[Offset, Value], wait: HoleTimeout
    ) -> Offset:
        layout = self._cluster.layout
        segment = layout.segment_of(start)
        stop = end if segment.end is None else Offset(min(end, segment.end))
        if not values and (gap := self._gap_at(start, stop)):
            values.update({value.offset: value for value in gap})
            return Offset(gap[-1].offset + 1)
        spans = [s for s in self._spans_of(layout, segment) if s.offsets(start, stop)]
        if not spans:
            raise Retry(f"the layout has no chain for offset {start} yet")
        bytes_limit = self._settings.window_bytes // len(spans)
        return min(
            await _gather_all(
                [self.read_chain(span, start, stop, bytes_limit, values, wait) for span in spans]
            )
        )

    def _spans_of(self, layout: Layout, segment: Segment) -> list[ChainSpan]:
        """Return the spans of a segment, caching those of the most recent one."""
        if self._spans is None or self._spans[0] is not layout or self._spans[1] is not segment:
            self._spans = (layout, segment, spans_of(layout, segment))
        return self._spans[2]

    def span_of(self, offset: Offset) -> ChainSpan | None:
        """Return the chain of an offset, or None if it was skipped or has none yet."""
        layout = self._cluster.layout
        segment = layout.segment_of(offset)
        if not segment.chains:
            return None
        return self._spans_of(layout, segment)[offset % len(segment.chains)]

    async def _read_one(self, offset: Offset) -> tuple[ChainSpan | None, ReadResult]:
        end = Offset(offset + 1)
        if (span := self.span_of(offset)) is None:
            return None, ReadResult({value.offset: value for value in self._gap_at(offset, end)})
        found, _ = await self.chains.read(span, offset, end, bytes_max=1)
        return span, found

    async def read_chain(
        self,
        span: ChainSpan,
        start: Offset,
        end: Offset,
        bytes_limit: int,
        values: dict[Offset, Value],
        wait: HoleTimeout,
    ) -> Offset:
        """Read one chain's offsets in `[start, end)` into `values`; return the offset reached."""
        at = span.first_from(start)
        size = 0
        # Do not request again the values that an earlier attempt received beyond a gap.
        beyond = tuple(sorted(o for o in values if o % span.stride == span.index))
        while at < end:
            if at in values:
                size += values[at].size
                at = Offset(at + span.stride)
                continue
            if size >= bytes_limit:
                return at
            budget = min(self._settings.read_bytes, bytes_limit - size)
            # Never read past `end`: a unit refuses a range that extends beyond its segment.
            stop = next((known for known in beyond if at < known < end), end)
            found, reached = await self.chains.read(span, at, stop, bytes_max=budget)
            values.update(found.values)
            if found.damaged or len(found.values) != len(span.offsets(at, reached)):
                holes = found.holes(span.offsets(at, reached))
                again = await self.chains.settle(span, found, holes, wait)
                for run_start, run_end in span.to_ranges(again):
                    await self._reread(span, run_start, run_end, found)
                values.update(found.values)
            if reached == at:
                # The first part was lost. Keep the later ones, and retry after a layout refresh.
                raise Retry(f"the reply of unit {span.tail_unit.id} for offset {at} was lost")
            beyond = found.beyond or beyond
            size += found.size
            at = span.first_from(reached)
            if found.ends_at_closed and bytes_limit < _NO_LIMIT:
                return min(at, end)
        return end

    async def _reread(self, span: ChainSpan, start: Offset, end: Offset, found: ReadResult) -> None:
        """Reread offsets that were just settled, all of which must now have a value."""
        at = start
        while at < end:
            budget = min(self._settings.read_bytes, PART_BYTES_MAX)
            again, reached = await self.chains.read(span, at, end, bytes_max=budget)
            if len(again.values) < len(span.offsets(at, reached)):
                raise Retry(f"offsets from {at} were settled, but the tail unit lacks some")
            found.values.update(again.values)
            found.size += again.size
            at = span.first_from(reached)

    async def settle_range(self, span: ChainSpan, start: Offset, end: Offset) -> list[Value]:
        """Return the final value of each of the chain's offsets in `[start, end)`.

        The range must be below the tail. Holes are settled. May raise `Retry`.
        """
        values: dict[Offset, Value] = {}
        await self.read_chain(span, start, end, _NO_LIMIT, values, HoleTimeout())
        return [values[o] for o in sorted(values)]


async def until_requests_sent() -> None:
    """Let new read tasks send their requests, so that the units work while the caller does.

    A caller that processes values does not run the event loop. It takes one turn to start a task,
    one to start its tasks for the chains, and one to flush the socket.
    """
    for _ in range(3):
        await asyncio.sleep(0)


async def _gather_all(work: Sequence[Coroutine[object, object, Offset]]) -> list[Offset]:
    """Run coroutines concurrently to completion; return their results or raise the first error."""
    # The last one runs in the caller's task, because creating a task is a large part of a read's
    # cost.
    loop = asyncio.get_running_loop()
    tasks = [loop.create_task(item) for item in work[:-1]]
    try:
        last: Offset | Retry = await work[-1]
    except Retry as retry:
        last = retry
    except BaseException:
        await cancel_and_wait(*tasks)
        raise
    results: list[Offset] = []
    for result in [*(await asyncio.gather(*tasks, return_exceptions=True)), last]:
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results

"""Reads of single offsets and of ranges.

A range is read in windows of consecutive offsets. Each window is requested from all chains
concurrently, several windows are read ahead, and the values are merged in offset order.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict, deque
from collections.abc import AsyncGenerator, Coroutine, Iterable, Sequence
from contextlib import aclosing

from msgspec import Struct, field

from corfu.client.chain_reader import (
    ChainReader,
    ChainSpan,
    HoleTimeout,
    ReadResult,
    Retry,
    Value,
    spans_of,
)
from corfu.client.cluster import Backoff, Cluster, Spawn
from corfu.client.settings import ClientSettings
from corfu.config import HELD_MAX, PART_BYTES_MAX
from corfu.errors import UnavailableError, UnwrittenError
from corfu.layout import Layout, Segment
from corfu.types import Offset, State

# Read-ahead control for scans: converts a byte budget into windows of offsets. Does no I/O.

_OFFSET_OVERHEAD_BYTES = 64
"""Overhead that a unit counts for each offset in a reply, in addition to the entry's bytes."""

_INITIAL_ENTRY_BYTES = 60_000
"""Entry size assumed until an entry has been seen. It is large, to keep the first window small."""

_INITIAL_REPLY_BYTES = 60_000
"""Bytes per chain in the first window, which is small so that the first records arrive quickly.

Each later window doubles this, up to the limit of one Read.
"""

_SMOOTHING_WEIGHT = 0.25
"""Weight of the newest window in the moving average of the entry size."""

_REFILL_FRACTION = 0.75
"""Fraction of the budget below which an exhausted read-ahead resumes.

Resuming late sends several requests in one datagram, which wakes the unit only once.
"""

_WINDOWS_MIN = 2
_WINDOWS_MAX = 256

_QUEUED_S = 0.1
"""A window that takes this much longer than the fastest one has waited in a queue."""


class ReadAhead:
    """Read-ahead controller of one scan: sizes its windows and limits how many are in flight.

    A window is sized to fit one Read per chain, based on the average entry size seen so far. It
    therefore needs one round trip, and few values arrive before they can be yielded.
    """

    def __init__(self, settings: ClientSettings) -> None:
        self._settings = settings
        self._mean_entry_bytes = float(_INITIAL_ENTRY_BYTES)
        self._has_sample = False
        self._reply_bytes = _INITIAL_REPLY_BYTES
        self._offsets = 0
        self._windows = 0
        self._full = False
        self._windows_max = _WINDOWS_MIN
        self._fastest_s = math.inf

    @property
    def has_room(self) -> bool:
        """True if another window may be requested ahead of the values yielded so far."""
        if self._windows < _WINDOWS_MIN:
            return True
        ahead = self._offsets * (self._mean_entry_bytes + _OFFSET_OVERHEAD_BYTES)
        bytes_max = self._settings.ahead_bytes
        if self._windows >= self._windows_max:
            return False
        if ahead >= bytes_max:
            self._full = True
        elif ahead < bytes_max * _REFILL_FRACTION:
            self._full = False
        return not self._full

    def window_offsets(self, chains: int) -> int:
        """Return the number of offsets in the next window, for a segment with `chains` chains."""
        settings = self._settings
        # Two windows are always in flight, so each may use at most half of the budget.
        bytes_max = min(settings.window_bytes, settings.ahead_bytes // _WINDOWS_MIN) // chains
        reply = min(settings.read_bytes, bytes_max, self._reply_bytes)
        per_chain = int(reply / (self._mean_entry_bytes + _OFFSET_OVERHEAD_BYTES))
        return chains * max(1, min(per_chain, HELD_MAX))

    def on_requested(self, offsets: int) -> None:
        """Record that a window of `offsets` offsets was requested."""
        self._offsets += offsets
        self._windows += 1
        self._reply_bytes *= 2

    def on_completed(self, offsets: int, values: Sequence[Value]) -> None:
        """Record that the oldest window completed `offsets` offsets, with these values."""
        self._offsets -= offsets
        self._windows -= 1
        if values:
            size = sum(value.size for value in values) / len(values)
            weight = _SMOOTHING_WEIGHT if self._has_sample else 1.0
            self._mean_entry_bytes += (size - self._mean_entry_bytes) * weight
            self._has_sample = True

    def record_latency(self, seconds: float) -> None:
        """Adapt the number of windows in flight to one window's latency, as TCP Vegas does.

        Reading further ahead does not help if the unit or this process is the bottleneck. It only
        lengthens the queues that all readers share.
        """
        self._fastest_s = min(self._fastest_s, seconds)
        if seconds > self._fastest_s + _QUEUED_S:
            self._windows_max = max(_WINDOWS_MIN, self._windows_max // 2)
        else:
            self._windows_max = min(_WINDOWS_MAX, self._windows_max + 1)

    def on_remainder_requested(self) -> None:
        """Record a request for the remainder of a window, whose offsets are already counted."""
        self._windows += 1


# Client-side cache of final values, which serves repeated reads without a request.

_VALUE_OVERHEAD_BYTES = 300
"""Memory overhead of a cached value: its objects and its dictionary slot."""

_RECORD_OVERHEAD_BYTES = 50
"""Memory overhead of each record, in addition to its data."""


class ValueCache:
    """LRU cache of values by offset, bounded in bytes. A bound of 0 disables it.

    Only DATA and JUNK are cached. An offset's value never changes, so a cached value cannot become
    stale; it can only be trimmed.

    Rule `final-values-kept`: a read below the trim mark returns the value or TRIMMED, never another
    value, and once `trim()` has returned, no *unit* serves the value again. A client may still
    return a value that it cached earlier, unless it knows that the value is trimmed. Every method
    therefore takes the latest known trim mark (from this client's own trim, a unit's reply, a tail
    or a layout), and the values below it are evicted before any lookup.

    Attributes:
        hits: Number of lookups that found a value.
        misses: Number of lookups that found none.
        bytes: Current size of the cache, including overhead.
    """

    def __init__(self, bytes_max: int) -> None:
        self.hits = 0
        self.misses = 0
        self.bytes = 0
        self._bytes_max = bytes_max
        self._values: OrderedDict[Offset, Value] = OrderedDict()
        self._trim_mark = Offset(0)

    def get(self, offset: Offset, trim_mark: Offset) -> Value | None:
        """Return the value at `offset`, or None if it is not cached or is below `trim_mark`."""
        self._evict_trimmed(trim_mark)
        value = self._values.get(offset) if offset >= trim_mark else None
        if value is None:
            self.misses += 1
        else:
            self.hits += 1
            self._values.move_to_end(offset)
        return value

    def get_range(self, offsets: range, trim_mark: Offset) -> dict[Offset, Value]:
        """Return the cached values in `offsets`, without updating their recency."""
        if not self._values:
            self.misses += len(offsets)
            return {}
        self._evict_trimmed(trim_mark)
        values = self._values
        found = {Offset(o): values[Offset(o)] for o in offsets if o in values}
        self.hits += len(found)
        self.misses += len(offsets) - len(found)
        return found

    def put(self, value: Value, trim_mark: Offset) -> None:
        """Cache a value, evicting the least recently used ones if necessary."""
        self._evict_trimmed(trim_mark)
        if self._insert(value):
            while self.bytes > self._bytes_max:
                self.bytes -= memory_cost(self._values.popitem(last=False)[1])

    def offer(self, values: Iterable[Value], trim_mark: Offset) -> None:
        """Cache values while there is room. Evicts nothing, so a scan cannot flush the cache."""
        if self.bytes >= self._bytes_max:
            return
        self._evict_trimmed(trim_mark)
        for value in values:
            if self.bytes + memory_cost(value) > self._bytes_max:
                return
            self._insert(value)

    def _insert(self, value: Value) -> bool:
        final = value.state is State.DATA or value.state is State.JUNK
        if not final or value.offset < self._trim_mark or value.offset in self._values:
            return False
        cost = memory_cost(value)
        if cost > self._bytes_max:
            return False
        self._values[value.offset] = value
        self.bytes += cost
        return True

    def _evict_trimmed(self, mark: Offset) -> None:
        """Evict all values below the trim mark, if the mark has advanced."""
        if mark <= self._trim_mark:
            return
        self._trim_mark = mark
        for offset in [known for known in self._values if known < mark]:
            self.bytes -= memory_cost(self._values.pop(offset))


def memory_cost(value: Value) -> int:
    """Return the approximate memory use of a value, in bytes."""
    return value.size + _VALUE_OVERHEAD_BYTES + _RECORD_OVERHEAD_BYTES * len(value.records)


_NO_LIMIT = 1 << 62


class WindowProgress(Struct):
    """Progress of one window's read: the values found so far and the last retryable error."""

    values: dict[Offset, Value] = field(default_factory=dict)
    last_error: Retry | None = None
    latency_s: float | None = None
    """Time from the first request to the last reply; None if the cache had everything."""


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
        self, cluster: Cluster, spawn: Spawn, cache: ValueCache, *, heads: bool = False
    ) -> None:
        """Create a reader. With `heads`, entries are decoded by `head_value`."""
        self.chains = ChainReader(cluster, spawn, heads=heads)
        self._cluster = cluster
        self._endpoint = cluster.endpoint
        self._settings = cluster.settings
        self._cache = cache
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
            raise UnavailableError(f"read: no answer in time: {retry}")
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
        gap are yielded without waiting for it.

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
        read_ahead = ReadAhead(self._settings)
        # The whole range was granted before the scan began, so its holes share one timeout.
        wait = HoleTimeout()
        try:
            while pending or requested_until < end:
                while requested_until < end and read_ahead.has_room:
                    offsets = read_ahead.window_offsets(self._chain_count(requested_until))
                    stop = Offset(min(end, requested_until + offsets))
                    pending.append(self._start_window(requested_until, stop, wait))
                    read_ahead.on_requested(stop - requested_until)
                    requested_until = stop
                yield await self._collect(pending, read_ahead, wait, timeout_s)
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
            if window.progress.latency_s is not None:
                read_ahead.record_latency(window.progress.latency_s)
            if window.yielded_until > window.start:
                values = [value for value in values if value.offset >= window.yielded_until]
            if reached < window.end:
                # The window stopped early, at its byte budget or at the end of a segment. Request
                # the remainder; the later windows remain valid.
                pending.appendleft(self._start_window(reached, window.end, wait))
                read_ahead.on_remainder_requested()
            collected += values
            size += sum(value.size for value in values)
            if not pending or size >= self._settings.window_bytes:
                return collected
            following = pending[0].task
            # A failed window raises only when it is the oldest, so earlier values are delivered.
            is_ready = following.done() and not (following.cancelled() or following.exception())
            if collected and not is_ready:
                return collected

    def _chain_count(self, offset: Offset) -> int:
        return max(1, len(self._cluster.layout.segment_of(offset).chains))

    async def _wait_for(self, window: _Window, deadline: float | None) -> list[Value]:
        """Wait for a window to complete and return [], or return its partial values if slow.

        The window stays in the pending queue meanwhile, so it is cancelled with the others.
        """
        while True:
            remaining_s = (
                math.inf if deadline is None else max(0.0, deadline - self._endpoint.now())
            )
            pause_s = min(remaining_s, self._settings.unit_budget_s)
            done, _ = await asyncio.wait({window.task}, timeout=pause_s)
            if done:
                return []
            if partial := window.take_partial():
                return partial
            if remaining_s <= pause_s:
                break
        reason = window.progress.last_error or "the request is still in flight"
        raise UnavailableError(
            f"read: no answer in time at offset {window.yielded_until}: {reason}"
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
        # Only offsets that are missing from the cache are requested.
        values = progress.values = self._cache.get_range(range(start, end), self._cluster.trim_mark)
        if len(values) == end - start:
            return list(values.values()), end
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
            found = [values[o] for o in sorted(values) if o < reached]
            self._cache.offer(found, self._cluster.trim_mark)
            return found, reached

    async def _try_window(
        self, start: Offset, end: Offset, values: dict[Offset, Value], wait: HoleTimeout
    ) -> Offset:
        layout = self._cluster.layout
        segment = layout.segment_of(start)
        stop = end if segment.end is None else Offset(min(end, segment.end))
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

    async def _read_one(self, offset: Offset) -> tuple[ChainSpan | None, ReadResult]:
        layout = self._cluster.layout
        segment = layout.segment_of(offset)
        if not segment.chains:
            # Only an open segment can have no chains, and then none of its offsets is granted.
            return None, ReadResult()
        span = self._spans_of(layout, segment)[offset % len(segment.chains)]
        end = Offset(offset + 1)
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
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        raise
    results: list[Offset] = []
    for result in [*(await asyncio.gather(*tasks, return_exceptions=True)), last]:
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results


# Following the log: yields every value in order from a given offset, as soon as it is written.
#
# A Read is parked at each tail unit of the open segment, so a new entry arrives in one network hop.
# All buffers are bounded. A seal, an unresponsive unit or a removed unit causes a layout refresh
# within one wait period.

_AHEAD_OFFSETS = 1024
"""Number of a chain's offsets that one Read covers."""

_BEHIND_OFFSETS = 256
"""A follower further behind the known tail than this catches up with pipelined window reads."""


async def follow(
    cluster: Cluster, reader: Reader, start: Offset
) -> AsyncGenerator[list[Value], None]:
    """Yield the values from `start` onwards, in order and without gaps, indefinitely.

    JUNK and LOST values are included. There is no timeout: while the cluster is unreachable, it
    waits.
    """
    at = start
    backoff = cluster.backoff()
    while True:
        layout = cluster.layout
        end = layout.segment_of(at).end
        known = cluster.tail if end is None else end
        if end is not None or known - at > _BEHIND_OFFSETS:
            async with aclosing(reader.windows(at, known, None)) as windows:
                async for values in windows:
                    if values:
                        at = Offset(values[-1].offset + 1)
                        yield values
            # Without a timeout, `windows` returns only after it has read the whole range.
            at = max(at, known)
            continue
        try:
            async with aclosing(_TailFollower(cluster, reader, layout, at).values()) as batches:
                async for values in batches:
                    at = Offset(values[-1].offset + 1)
                    backoff = cluster.backoff()
                    yield values
        except Retry as retry:
            await reader.pause(retry, backoff, None)


class _TailFollower:
    """Follower of one layout's open segment. Ends with `Retry` on a failure or a newer layout."""

    def __init__(self, cluster: Cluster, reader: Reader, layout: Layout, start: Offset) -> None:
        self._cluster = cluster
        self._reader = reader
        self._settings = cluster.settings
        self._layout = layout
        self._next = start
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
                values = self._take_contiguous()
                if values:
                    yield values
                elif self._error is not None:
                    raise self._error
                else:
                    self._changed.clear()
                    await self._changed.wait()
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _take_contiguous(self) -> list[Value]:
        """Remove and return the contiguous buffered values that start at the next offset."""
        taken: list[Value] = []
        values, at = self._values, self._next
        while (value := values.pop(at, None)) is not None:
            taken.append(value)
            self._bytes -= value.size
            at = Offset(at + 1)
        if taken:
            self._next = at
            self._drained.set()
        if values:
            self._stalled.set()
        return taken

    def _buffer_values(self, values: list[Value]) -> None:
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
        at = span.first_from(self._next)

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

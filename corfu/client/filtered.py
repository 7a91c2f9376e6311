"""Filtered scans and follows, in which the tail units omit entries that do not match.

Each chain is scanned independently, and a value is yielded once all chains have been scanned up to
its offset. Holes, and units that do not support filters, are handled with unfiltered Reads. Results
are never cached.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import AsyncGenerator, Coroutine, Iterable
from contextlib import suppress

from msgspec import Struct, field

from corfu.client.chain_reader import ChainSpan, Found, HoleWait, Retry, Value, spans_of
from corfu.client.cluster import Backoff, Cluster, Spawn
from corfu.client.fast_path import LongBursts
from corfu.client.read import Reader, cost_of
from corfu.config import ENTRY_BYTES_MAX, PART_BYTES_MAX
from corfu.errors import UnavailableError
from corfu.filters import Filter
from corfu.messages import FEATURE_FILTERS, FEATURE_HEADS, FeaturesAre, GetFeatures
from corfu.ports import UnansweredError
from corfu.types import OFFSET_MAX, Epoch, Offset, Range, State, UnitId

_WAYS_S = 0.1
"""Timeout for a unit to report its features. Older versions do not reply."""

_WAYS_AGAIN_S = 10.0
"""Interval for querying a unit without filter support again, in case its reply was lost."""

_BUSY_BYTES = 16 << 10
"""Reply size from which a chain counts as busy, and is polled instead of parking a Read.

A parked Read may need a second Read beside it, and both would return the same entries.
"""


class _Ways(Struct):
    """Cached features of one unit in one epoch. An upgrade of the unit starts a new epoch."""

    epoch: Epoch
    asked_at: float = -math.inf
    offered: int = 0
    answered: asyncio.Event = field(default_factory=asyncio.Event)


class FilteredReader:
    """Entry point for a client's filtered reads. Caches which units support filters."""

    def __init__(self, cluster: Cluster, reader: Reader, spawn: Spawn) -> None:
        self.cluster = cluster
        self.reader = reader
        self._spawn = spawn
        self._ways: dict[UnitId, _Ways] = {}
        self._bursts = LongBursts()
        # `ahead_bytes` is at most half of the socket's receive buffer.
        room = 2 * cluster.settings.ahead_bytes // ENTRY_BYTES_MAX
        self._room = asyncio.Semaphore(room) if room else None

    async def read_in_burst(self, offset: Offset) -> Value | None:
        """Read a stream's entry as one burst (rule `long-burst-first`).

        Returns None if the caller must fall back to an ordinary read.
        """
        layout = self.cluster.layout
        spans = spans_of(layout, layout.segment_of(offset))
        if self._room is None or not spans:
            return None
        span = spans[offset % len(spans)]
        if await self.ways(span) & FEATURE_HEADS:
            async with self._room:
                try:
                    if self._bursts.take():
                        return await self.reader.chains.read_in_burst(span, offset)
                except Retry:
                    self._bursts.failed()
        return None

    async def scan(
        self, start: Offset, end: Offset | None, timeout_s: float, only: Filter
    ) -> AsyncGenerator[list[Value], None]:
        """Yield the matching values from `start`, as specified by `Backend.scan`.

        Raises:
            UnavailableError: `end` is set and the scan made no progress for `timeout_s` seconds.
        """
        cluster = self.cluster

        def new_deadline() -> float | None:
            return None if end is None else cluster.endpoint.now() + timeout_s

        deadline, backoff = new_deadline(), cluster.backoff()
        trouble: Retry | None = None
        while end is None or start < end:
            search = _Search(self, only, start, end)
            try:
                try:
                    while values := await search.next(deadline):
                        start, trouble = search.at, None
                        yield values
                        deadline, backoff = new_deadline(), cluster.backoff()
                finally:
                    await search.close()
            except TimeoutError:
                why = trouble or "it is on its way"
                raise UnavailableError(
                    f"read: no answer in time at offset {start}: {why}"
                ) from None
            except Retry as retry:
                trouble = retry
                await self.reader.pause(retry, backoff, deadline)

    async def ways(self, span: ChainSpan) -> int:
        """Return the known feature flags of a chain's tail unit, querying it if necessary."""
        if not span.units:
            return 0
        ways, now = self._ways.get(span.tail_unit.id), self.cluster.endpoint.now()
        if ways is None or ways.epoch < span.layout.epoch:
            ways = self._ways[span.tail_unit.id] = _Ways(span.layout.epoch)
        if not ways.offered & FEATURE_FILTERS and now >= ways.asked_at + _WAYS_AGAIN_S:
            ways.asked_at = now
            self._spawn(self._ask_ways(span, ways))
        if not ways.answered.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(_WAYS_S):
                    await ways.answered.wait()
            ways.answered.set()
        return ways.offered

    async def _ask_ways(self, span: ChainSpan, ways: _Ways) -> None:
        endpoint, budget_s = self.cluster.endpoint, self.cluster.settings.unit_budget_s
        with suppress(UnansweredError):
            question = GetFeatures(endpoint.new_request())
            reply = await endpoint.ask(span.tail_unit.address, question, budget_s)
            ways.offered = reply.features if isinstance(reply, FeaturesAre) else 0
        ways.answered.set()


class _Chain(Struct):
    """Scan state of one chain: its position, buffered values and requests in flight."""

    span: ChainSpan
    reached: Offset
    """The chain's first offset that has not been scanned."""
    backoff: Backoff
    bytes_max: int = PART_BYTES_MAX
    """Size limit of the next Read, which doubles while there is more to read.

    It starts small so that the first values arrive quickly and even a slow unit replies in time.
    """
    values: deque[Value] = field(default_factory=deque)
    size: int = 0
    is_busy: bool = False
    asking: asyncio.Task[None] | None = None
    parked: asyncio.Task[None] | None = None


def _runs(task: asyncio.Task[None] | None) -> bool:
    return task is not None and not task.done()


class _Search:
    """Filtered scan of one segment in one layout, which merges its chains in offset order."""

    def __init__(
        self, shared: FilteredReader, only: Filter, start: Offset, end: Offset | None
    ) -> None:
        cluster = self._cluster = shared.cluster
        settings = self._settings = cluster.settings
        self._shared = shared
        self._reader = shared.reader
        self._only = only
        self._layout = cluster.layout
        segment = self._layout.segment_of(start)
        self.at = start
        """First offset that has not been returned yet."""
        self._end = min(edge for edge in (end, segment.end, OFFSET_MAX) if edge is not None)
        self._needed = cluster.tail if self._end == OFFSET_MAX else self._end
        """All offsets below this are granted and must be scanned now, filling holes if needed."""
        self._chains = [
            _Chain(span, span.first_from(start), cluster.backoff())
            for span in spans_of(self._layout, segment)
        ]
        share = min(settings.window_bytes, settings.ahead_bytes) // max(1, len(self._chains))
        self._share = max(1, min(settings.read_bytes, share))
        self._hole_wait, self._hole_wait_end = HoleWait(), start
        self._looked_around = -math.inf
        self._trouble: BaseException | None = None
        self._changed = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def next(self, deadline: float | None) -> list[Value]:
        """Return the next values, or an empty list at the end of the range or segment.

        Raises:
            Retry: The scan must be restarted.
            TimeoutError: `deadline` has passed.
        """
        if not self._chains:
            raise Retry(f"the layout has no chain for {self.at} yet")
        while self.at < self._end:
            values = self._take()
            if self._trouble is None:
                # Send requests before returning, so that the units work while the caller does.
                self._ask()
            if values:
                return values
            # Values before the failed chain's position are valid, and are returned first.
            slowest = min(self._chains, key=lambda chain: chain.reached)
            if self._trouble is not None and not _runs(slowest.asking):
                raise self._trouble
            self._changed.clear()
            left = None if deadline is None else deadline - self._cluster.endpoint.now()
            async with asyncio.timeout(left):
                await self._changed.wait()
        return []

    async def close(self) -> None:
        """Cancel all requests in flight."""
        # An event loop that shuts down has already cancelled them, and awaiting is not allowed
        # then.
        running = [task for task in self._tasks if task.cancel()]
        if running:
            await asyncio.wait(running)

    def _take(self) -> list[Value]:
        """Return the matching values below the offset that all chains have reached.

        If the last scanned offset did not match, a value without records is appended for it, to
        report the scan's progress.
        """
        reached = min(self._end, *(chain.reached for chain in self._chains))
        if reached <= self.at:
            return []
        taken: list[Value] = []
        for chain in self._chains:
            while chain.values and chain.values[0].offset < reached:
                taken.append(chain.values.popleft())
                chain.size -= cost_of(taken[-1])
        taken.sort()
        if not taken or taken[-1].offset < reached - 1:
            state = State.TRIMMED if reached <= self._trimmed_until(taken) else State.DATA
            taken.append(Value(Offset(reached - 1), state))
        self.at = reached
        return taken

    def _ask(self) -> None:
        follows = self._end == OFFSET_MAX
        for chain in self._chains:
            if _runs(chain.asking) or chain.size >= self._share:
                continue
            if follows and chain.is_busy:
                chain.asking = self._start(self._look(chain, OFFSET_MAX, 0.0))
            elif chain.reached < self._needed:
                chain.asking = self._start(self._catch_up(chain))
            elif follows and not _runs(chain.parked):
                chain.parked = self._start(self._wait_for_more(chain))

    def _start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.append(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._trouble = self._trouble or error
        self._changed.set()

    async def _catch_up(self, chain: _Chain) -> None:
        """Advance a chain towards `_needed`, with a grace period for entries still in flight."""
        start, end = chain.reached, self._needed
        if start >= end:
            return
        has_waited = start < self._hole_wait_end and self._hole_wait.until is not None
        await self._look(chain, end, 0.0 if has_waited else self._settings.gap_grace_s)
        if chain.reached > start:
            return
        if start >= self._hole_wait_end:
            # All offsets granted so far share one hole timeout.
            self._hole_wait, self._hole_wait_end = HoleWait(), end
            if self._end == OFFSET_MAX:
                self._start(self._widen_hole_wait(chain, start))
        values: dict[Offset, Value] = {}
        reached = await self._reader.read_span(
            chain.span, start, self._hole_wait_end, PART_BYTES_MAX, values, self._hole_wait
        )
        self._put(chain, values, reached)

    async def _widen_hole_wait(self, chain: _Chain, hole: Offset) -> None:
        """If a hole persists, extend its timeout to all offsets below the tail.

        A crashed writer leaves many holes, which should not each wait in turn.
        """
        await self._cluster.endpoint.sleep(self._settings.hole_timeout_s / 8)
        if chain.reached <= hole:
            await self._look_around()
        if chain.reached <= hole:
            self._hole_wait_end = self._needed

    async def _wait_for_more(self, chain: _Chain) -> None:
        endpoint, wait_s = self._cluster.endpoint, self._settings.follow_wait_s
        asked_at, needed = endpoint.now(), self._needed
        await self._look(chain, OFFSET_MAX, wait_s)
        now = endpoint.now()
        is_early = now - asked_at < wait_s / 2
        if is_early and self._needed > needed:
            chain.backoff = self._cluster.backoff()
            return
        if not chain.values and now - self._looked_around >= wait_s / 2:
            self._looked_around = math.inf
            self._start(self._look_around())
        if is_early:
            # The unit had no room to park the Read, and would stay full if all clients retried
            # immediately.
            await endpoint.sleep(chain.backoff.next_s())
        else:
            chain.backoff = self._cluster.backoff()

    async def _look_around(self) -> None:
        """Get a confirmed tail: an idle chain may have a hole, or its unit may be removed."""
        cluster = self._cluster
        try:
            tail = await cluster.confirmed_tail(cluster.endpoint.now() + self._settings.timeout_s)
        except UnavailableError as error:
            raise Retry(str(error)) from None
        if max(tail.epoch, cluster.layout.epoch) != self._layout.epoch:
            raise Retry("there is a newer layout")
        self._needed = max(self._needed, tail.tail)
        self._looked_around = cluster.endpoint.now()

    async def _look(self, chain: _Chain, end: Offset, wait_s: float) -> None:
        """Send one Read to a chain, and buffer the values before its first EMPTY offset."""
        span, chains, asked = chain.span, self._reader.chains, Range(chain.reached, end)
        bytes_max = min(chain.bytes_max, self._share)
        ways = await self._shared.ways(span)
        if ways & FEATURE_FILTERS:
            only = self._only if ways & FEATURE_HEADS else self._only._replace(whole=None)
            found, reached = await chains.read_filtered(span, asked, only, bytes_max, wait_s)
        else:
            found, reached = await self._read_plain(
                span, asked, bytes_max, 0.0 if chain.is_busy else wait_s
            )
        if found.damaged:
            first = min(entry.offset for entry in found.damaged)
            # Values before the damaged entry are valid even if it has no intact copy.
            self._put(chain, found.values, min(reached, first))
            await chains.complete(span, found, [], HoleWait())
        if found.behind is not None:
            self._need(found.behind)
        chain.is_busy = reached > asked.start and found.size >= _BUSY_BYTES
        if chain.is_busy or asked.start < reached < self._needed:
            chain.bytes_max = 2 * bytes_max
        self._put(chain, found.values, reached)

    async def _read_plain(
        self, span: ChainSpan, asked: Range, bytes_max: int, wait_s: float
    ) -> tuple[Found, Offset]:
        """Emulate `ChainReader.read_filtered` with an ordinary Read, which omits no entries."""
        chains, (start, end) = self._reader.chains, asked
        # A parked Read that allows several parts would stay open for the whole wait.
        bytes_max = min(bytes_max, PART_BYTES_MAX) if wait_s else bytes_max
        found, reached = await chains.read(span, start, end, bytes_max=bytes_max, wait_s=wait_s)
        listed = {*found.values, *(entry.offset for entry in found.damaged)}
        found.behind = max(listed, default=None)
        empty = (offset for offset in span.offsets(start, reached) if offset not in listed)
        return found, Offset(next(empty, reached))

    def _put(self, chain: _Chain, values: dict[Offset, Value], reached: Offset) -> None:
        """Buffer the matching values below `reached`, ignoring duplicates from other Reads."""
        new = [values[offset] for offset in sorted(values) if chain.reached <= offset < reached]
        trimmed_until = min(reached, self._trimmed_until(values.values()))
        if chain.reached < trimmed_until and chain.reached not in values:
            new.insert(0, Value(chain.reached, State.TRIMMED))
        wanted = [value for value in new if self._wants(value)]
        chain.reached = max(chain.reached, chain.span.first_from(reached))
        self._changed.set()
        if new:
            self._need(new[-1].offset)
        if wanted:
            chain.values += wanted
            chain.size += sum(map(cost_of, wanted))
            if chain.parked is not None and chain.parked is not asyncio.current_task():
                # The parked Read's reply would repeat these values, or has been lost.
                chain.parked.cancel()

    def _trimmed_until(self, values: Iterable[Value]) -> Offset:
        """Return the end of the trimmed offsets that a reply may skip: it lists only one."""
        is_trimmed = any(value.state is State.TRIMMED for value in values)
        return self._cluster.trim_mark if is_trimmed else Offset(0)

    def _need(self, granted: Offset) -> None:
        self._needed = min(self._end, max(self._needed, Offset(granted + 1)))

    def _wants(self, value: Value) -> bool:
        if value.state is State.DATA:
            return self._only.wants(value.headers)
        return value.state is not State.JUNK

"""The Fetch handler: returns batches, waits for new ones, and reads ahead for lagging consumers.

Fetch sessions are not supported, so each request lists all its partitions. Those that have not
changed since the connection's previous request are left to `idle_partitions.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice, zip_longest

from msgspec import Struct, field

from corfu.errors import UnavailableError
from corfu.formats.batches import at_offset, is_transactional, make_empty
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.read_cache import (
    CacheMiss,
    LedPartition,
    PendingRead,
    ReadCache,
    find_led_partition,
)
from corfu.gateway.kafka.broker.scheduler import ALLOWANCE_US, WorkBudget
from corfu.gateway.kafka.messages import Buffer, FetchRequest, FetchResponse, RequestContext
from corfu.gateway.kafka.state.commands import AppliedEntry
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.model import find_partition
from corfu.gateway.kafka.state.partitions import (
    STORED_EXTENTS,
    Extent,
    GapExtent,
    IndexPage,
    MarkerExtent,
    NativeExtent,
    PartitionKey,
)
from corfu.steps import Steps

from .coalescing import Coalescer
from .idle_partitions import IdlePartitions, IdleRegistry
from .offsets import READ_COMMITTED

_RESPONSE_BYTES_MAX = 16 << 20
"""Size limit of one response, even if the client allows more."""

_AHEAD_BYTES, _AHEAD_EXTENTS, _AHEAD_PAGES = 8 << 20, 2048, 8
"""Read-ahead limits of one request, for all its partitions together."""

_AHEAD_REQUESTS = 4
"""Read-ahead in each partition is also limited to this many times the requested size."""

_ARCHIVE_BYTES_MIN = 64 << 10
"""A partition's share of the read-ahead from the archive, however many partitions are fetched."""

_LINGER_S = 0.01
"""A response that has enough data waits this long for partitions whose first read is pending."""

_COALESCING_TURNS = 96
"""Turns of the event loop for which a busy gateway delays a response for several partitions."""

_PARTITION_US, _EXTENT_US, _NATIVE_RECORD_US = 2, 3, 1
"""Estimated costs of visiting a partition, adding a batch, and encoding a native record."""

_IDLE_US = 10
"""Estimated cost of keeping the response of an idle partition."""


class _PartitionFetch(Struct, eq=False):
    """The progress of one partition in a Fetch request.

    Attributes:
        offset: The first offset that is not yet in `records`.
        bytes_left: The number of bytes that may still be added to `records`.
        is_full: Whether the next batch did not fit.
        pending_read: The read that this partition is waiting for.
    """

    led: LedPartition
    requested: FetchRequest.Partition
    response: FetchResponse.Partition
    offset: int
    bytes_left: int
    records: list[Buffer] = field(default_factory=list)
    is_full: bool = False
    has_transactions: bool = False
    pending_read: PendingRead | None = None


class _Fetch(Struct, eq=False):
    """A Fetch request whose response is being assembled.

    Attributes:
        bytes_left: The number of bytes that may still be added to the response.
        bytes_needed: The number of bytes still needed to respond before the wait time is over.
        idle: The requested partitions that are not in `parts` or `topics`, if there can be any.
        notified: The partitions to check again.
        watched: The pending reads that will notify this request, with their callbacks.
    """

    budget: WorkBudget
    read_committed: bool
    bytes_left: int
    bytes_needed: int
    idle: IdlePartitions | None
    parts: list[_PartitionFetch] = field(default_factory=list)
    topics: dict[str, list[FetchResponse.Partition]] = field(default_factory=dict)
    is_empty: bool = True
    has_error: bool = False
    notified: dict[_PartitionFetch, None] = field(default_factory=dict)
    watched: list[tuple[PendingRead, partial[None]]] = field(default_factory=list)
    woken: asyncio.Future[None] | None = None

    def notify(self, part: _PartitionFetch, _cause: object = None) -> None:
        self.notified[part] = None
        self.wake()

    def wake(self) -> None:
        if self.woken is not None and not self.woken.done():
            self.woken.set_result(None)

    def fail(self, part: _PartitionFetch, code: Code) -> None:
        """Stop waiting. A partition with records returns them; its next fetch gets the error."""
        self.has_error = True
        if not part.records:
            part.response.error_code = code


class FetchHandler:
    """Handles Fetch requests from the read cache."""

    def __init__(self, broker: Broker, cache: ReadCache, coalescer: Coalescer) -> None:
        self._broker = broker
        self._cache = cache
        self._coalescer = coalescer
        self._waiting: dict[PartitionKey, dict[_PartitionFetch, _Fetch]] = {}
        self._idle = IdleRegistry()
        self._topics_revision = -1
        broker.on_applied.append(self._on_applied)
        broker.on_slots.append(lambda _gained, _lost: self._check_leadership())

    async def fetch(self, request: FetchRequest, context: RequestContext) -> FetchResponse:
        """Return whole batches, starting with the one that contains each requested offset.

        The first batch of a response is returned even if it exceeds a size limit.
        """
        if request.session_epoch > 0:
            return FetchResponse(Code.FETCH_SESSION_ID_NOT_FOUND)
        budget, topics = context.budget, request.topics
        if (idle := self._idle.by_session.get(context.session)) is not None:
            conditions = request.isolation_level, self._broker.trim_mark
            topics = await budget.run(idle.begin(topics, context.version, conditions))
        fetch = _new_fetch(request, budget, idle)
        await budget.run(self._resolve(fetch, topics, Code.NOT_LEADER_OR_FOLLOWER))
        if fetch.has_error:
            # Another gateway may have shown the client a newer state than ours. Unless we can catch
            # up, do not return an error that makes the consumer reset its offset.
            with suppress(UnavailableError):
                await self._broker.catch_up_on(each.topic for each in topics)
                fetch = _new_fetch(request, budget, idle)
                await budget.run(self._resolve(fetch, topics, Code.OFFSET_OUT_OF_RANGE))
        try:
            applied = self._broker.applied_count
            await budget.run(self._advance(fetch, fetch.parts))
            if self._broker.applied_count != applied:
                # Partitions may have grown between the steps, before `_wait` watches them.
                fetch.notified = dict.fromkeys(fetch.parts)
            deadline = self._broker.now() + request.max_wait_ms / 1000
            if (fetch.parts or idle) and (fetch.bytes_needed > 0 or _is_reading(fetch)):
                await self._wait(fetch, deadline)
            if len(fetch.parts) + len(idle or ()) > 1 and self._coalescer.is_busy:
                await self._coalesce(fetch, deadline)
        finally:
            # A slow read must not keep the responses of finished requests in memory.
            while fetch.watched:
                pending_read, notify = fetch.watched.pop()
                pending_read.remove_done_callback(notify)
        if fetch.is_empty and self._broker.should_redirect_clients:
            # Otherwise consumers would wait here forever while the new leader has records.
            if idle:
                idle.mark_all_changed()
                await budget.run(self._resolve_changed(fetch, idle))
            for part in fetch.parts:
                fetch.fail(part, Code.NOT_LEADER_OR_FOLLOWER)
        return await self._respond(fetch, context)

    async def _coalesce(self, fetch: _Fetch, deadline: float) -> None:
        """Wait briefly for more batches, unless the consumer has a backlog or an error."""
        if fetch.has_error or any(part.is_full or part.pending_read for part in fetch.parts):
            return
        await self._coalescer.wait(_COALESCING_TURNS, deadline - self._broker.now())
        fetch.budget.refill()
        if fetch.idle and fetch.idle.changed:
            await fetch.budget.run(self._resolve_changed(fetch, fetch.idle))
        await fetch.budget.run(self._advance(fetch, fetch.parts))

    async def _respond(self, fetch: _Fetch, context: RequestContext) -> FetchResponse:
        budget, idle = fetch.budget, fetch.idle
        for part in fetch.parts:
            if not budget.try_spend(_PARTITION_US):
                await budget.spend(_PARTITION_US)
            if part.has_transactions:
                await self._list_aborted(part)
            if part.response.error_code is Code.NONE:
                self._complete(part)
        if idle is None:
            if len(fetch.parts) >= self._broker.settings.wide_fetch_partitions:
                self._idle.open(context.session)
            topics = [FetchResponse.Topic(*each) for each in fetch.topics.items()]
            return FetchResponse(responses=topics)
        response = FetchResponse(responses=await budget.run(idle.merge(fetch.topics)))
        await budget.run(self._keep_idle(fetch, idle))
        return response

    def _keep_idle(self, fetch: _Fetch, idle: IdlePartitions) -> Steps[None]:
        """Keep the responses of the partitions that are still led here and have no new records."""
        for part in fetch.parts:
            if part.records or part.response.error_code:
                continue
            yield _IDLE_US
            key, topic, partition, _ = part.led
            is_led = (
                self._broker.leads(key) and find_partition(self._broker.state, *key) is partition
            )
            if is_led and part.offset == partition.end:
                # The partition may have changed between the steps.
                self._complete(part)
                idle.add(key, topic.name, part.requested, part.response)

    def _resolve(
        self, fetch: _Fetch, topics: Sequence[FetchRequest.Topic], beyond: Code
    ) -> Steps[None]:
        """Add each partition once. `beyond` is the error for an offset past the end."""
        state, seen = self._broker.state, set()
        aborted = () if fetch.read_committed else None
        for topic in topics:
            yield _PARTITION_US
            responses = fetch.topics.setdefault(topic.topic, [])
            for requested in topic.partitions:
                yield _PARTITION_US
                name = topic.topic, requested.partition
                if name in seen or (fetch.idle and fetch.idle.has(*name)):
                    continue
                seen.add(name)
                response = FetchResponse.Partition(
                    requested.partition, aborted_transactions=aborted
                )
                responses.append(response)
                led, offset = find_led_partition(self._broker, *name), requested.fetch_offset
                if isinstance(led, Code) or offset > led.partition.end:
                    response.error_code = led if isinstance(led, Code) else beyond
                    fetch.has_error = True
                else:
                    bytes_max = requested.partition_max_bytes
                    fetch.parts.append(_PartitionFetch(led, requested, response, offset, bytes_max))
        if self._broker.state is not state:
            raise RefusedError(Code.NOT_LEADER_OR_FOLLOWER, "the gateway state was rebuilt")

    def _resolve_changed(self, fetch: _Fetch, idle: IdlePartitions) -> Steps[list[_PartitionFetch]]:
        """Add the idle partitions that have changed to the fetch, and return them."""
        before, topics = len(fetch.parts), (yield from idle.take_changed())
        yield from self._resolve(fetch, topics, Code.NOT_LEADER_OR_FOLLOWER)
        return fetch.parts[before:]

    def _advance(self, fetch: _Fetch, parts: Iterable[_PartitionFetch]) -> Steps[None]:
        """Add cached batches, and start reading the rest for this request or the next one."""
        behind: list[tuple[_PartitionFetch, Extent]] = []
        for part in parts:
            if part.offset == part.led.partition.end or part.is_full or part.response.error_code:
                continue
            if part.pending_read is not None and not part.pending_read.done():
                continue
            try:
                while True:
                    cost_us, extent = self._add_cached_batches(fetch, part)
                    yield cost_us
                    if extent is not None or cost_us < ALLOWANCE_US:
                        break
            except RefusedError as error:
                fetch.fail(part, error.code)
            else:
                if extent is not None:
                    behind.append((part, extent))
        if behind:
            yield from self._read_ahead(fetch, behind)

    def _read_ahead(
        self, fetch: _Fetch, behind: list[tuple[_PartitionFetch, Extent]]
    ) -> Steps[None]:
        """Start reading for partitions, each from its first extent that is not in the response."""
        # Interleave, so that each partition gets its first extent before any gets a second.
        misses = []
        for part, _ in behind:
            misses.append(self._read_ahead_misses(part, len(behind)))
            yield _PARTITION_US + _EXTENT_US * len(misses[-1])
        self._cache.load(list(filter(None, chain.from_iterable(zip_longest(*misses)))))
        for part, extent in behind:
            if part.is_full:
                continue
            if pending_read := self._cache.pending_read(part.led, extent):
                self._await_read(fetch, part, pending_read)
            else:
                # Another request has loaded the extent between the steps.
                fetch.notify(part)

    def _add_cached_batches(
        self, fetch: _Fetch, part: _PartitionFetch
    ) -> tuple[int, Extent | None]:
        """Add batches to the response, until that has cost `ALLOWANCE_US`.

        Return the cost, and the first extent that is uncached or too large if one was reached.
        """
        cost_us = _PARTITION_US
        led, cache, trim_mark = part.led, self._cache, self._broker.trim_mark
        loaded, part.pending_read = part.pending_read, None
        if loaded is not None and not loaded.result():
            raise RefusedError(Code.KAFKA_STORAGE_ERROR)
        if part.offset < led.partition.start:
            raise RefusedError(Code.OFFSET_OUT_OF_RANGE)
        end = led.partition.last_stable_offset if fetch.read_committed else led.partition.end
        for extent in cache.walk(led, part.offset):
            if extent.at < trim_mark and self._broker.has_evicted:
                self._add_archived_batches(fetch, part)
                break
            if extent.at < trim_mark:
                raise RefusedError(Code.OFFSET_OUT_OF_RANGE)
            if part.offset >= end or cost_us >= ALLOWANCE_US:
                break
            if isinstance(extent, IndexPage) or not cache.has(extent):
                return cost_us, extent
            cost_us += _EXTENT_US
            if isinstance(extent, NativeExtent):
                cost_us += _NATIVE_RECORD_US * (extent.end - extent.offset) + extent.size // 4096
            batch, offset = cache.batch(led, extent), extent.offset
            if batch is None:
                # Send an empty batch, as after compaction: consumers skip it, and their lag reaches
                # 0.
                batch, offset = make_empty(), extent.end - 1
            size, bytes_left = len(batch), min(part.bytes_left, fetch.bytes_left)
            if size > bytes_left and not fetch.is_empty:
                part.is_full = True
                fetch.bytes_needed -= max(0, bytes_left)
                return cost_us, extent
            part.records += at_offset(batch, offset)
            part.has_transactions |= fetch.read_committed and is_transactional(batch)
            part.offset = extent.end
            part.bytes_left -= size
            fetch.bytes_left -= size
            fetch.bytes_needed -= size
            fetch.is_empty = False
        return cost_us, None

    def _add_archived_batches(self, fetch: _Fetch, part: _PartitionFetch) -> None:
        """Add one page of the archive, or start reading it. It is all that the partition gets."""
        led, cache, offset = part.led, self._cache, part.offset
        share = max(_ARCHIVE_BYTES_MIN, _AHEAD_BYTES // len(fetch.parts))
        bytes_max = max(1, min(share, part.requested.partition_max_bytes))
        page = None if part.records else cache.archived.page(led.key, offset)
        if page is not None and offset < page.start:
            raise RefusedError(Code.OFFSET_OUT_OF_RANGE)
        if not part.records and (page is None or page.reached <= offset):
            cache.archived.drop(led.key, offset)
            self._await_read(fetch, part, cache.load_archived(led, offset, bytes_max))
            return
        # The archive has no aborted batches or markers, so it must not share a response's list of
        # aborted transactions with the units.
        part.is_full, fetch.bytes_needed = True, 0
        if page is None or (len(page.batches) > fetch.bytes_left and not fetch.is_empty):
            return
        cache.archived.drop(led.key, offset)
        # Without batches, an empty one takes the consumer to the first offset on the units.
        part.records += (
            [page.batches] if page.batches else at_offset(make_empty(), page.reached - 1)
        )
        part.offset, fetch.is_empty = page.reached, False
        fetch.bytes_left -= len(page.batches)
        following = next(cache.walk(led, page.reached), None)
        if following is not None and following.at < self._broker.trim_mark:
            cache.load_archived(led, page.reached, bytes_max)

    def _await_read(self, fetch: _Fetch, part: _PartitionFetch, pending_read: PendingRead) -> None:
        part.pending_read = pending_read
        fetch.watched.append((pending_read, notify := partial(fetch.notify, part)))
        pending_read.add_done_callback(notify)

    def _read_ahead_misses(self, part: _PartitionFetch, partition_count: int) -> list[CacheMiss]:
        """Return the uncached extents within a partition's read-ahead window."""
        misses: list[CacheMiss] = []
        requested_bytes = max(part.bytes_left, 0) + sum(map(len, part.records))
        bytes_left = min(_AHEAD_BYTES // partition_count, _AHEAD_REQUESTS * requested_bytes)
        extents = self._cache.walk(part.led, part.offset)
        for extent in islice(extents, _AHEAD_EXTENTS // partition_count + 1):
            if not self._cache.has(extent):
                misses.append((part.led, extent))
            if isinstance(extent, STORED_EXTENTS):
                bytes_left -= extent.size
            elif isinstance(extent, IndexPage):
                bytes_left -= max(extent.size, _AHEAD_BYTES // _AHEAD_PAGES)
            if bytes_left <= 0:
                break
        return misses

    async def _wait(self, fetch: _Fetch, deadline: float) -> None:
        loop, idle = asyncio.get_running_loop(), fetch.idle
        watched = self._watch(fetch, fetch.parts)
        if idle is not None:
            idle.on_changed = fetch.wake
        try:
            while True:
                now, is_reading = self._broker.now(), _is_reading(fetch)
                if fetch.bytes_needed <= 0 or fetch.has_error:
                    deadline = min(deadline, now + _LINGER_S * is_reading)
                # Existing records are returned even if reading them outlasts the client's wait
                # time.
                if now >= deadline and not (is_reading and fetch.is_empty):
                    return
                if not (fetch.notified or (idle and idle.changed)):
                    fetch.woken = loop.create_future()
                    timer = loop.call_later(deadline - now, fetch.wake) if now < deadline else None
                    try:
                        await fetch.woken
                    finally:
                        if timer is not None:
                            timer.cancel()
                    fetch.budget.refill()
                if idle and idle.changed:
                    changed = await fetch.budget.run(self._resolve_changed(fetch, idle))
                    watched += self._watch(fetch, changed)
                    fetch.notified |= dict.fromkeys(changed)
                notified, fetch.notified = fetch.notified, {}
                if not notified:
                    deadline = now
                await fetch.budget.run(self._advance(fetch, notified))
        finally:
            if idle is not None:
                idle.on_changed = None
            for part in watched:
                waiting = self._waiting[part.led.key]
                del waiting[part]
                if not waiting:
                    del self._waiting[part.led.key]

    def _watch(self, fetch: _Fetch, parts: list[_PartitionFetch]) -> list[_PartitionFetch]:
        """Notify the fetch when one of these partitions changes. Return a copy of the list."""
        for part in parts:
            self._waiting.setdefault(part.led.key, {})[part] = fetch
        return parts.copy()

    def _complete(self, part: _PartitionFetch) -> None:
        response, partition = part.response, part.led.partition
        response.records = part.records
        response.high_watermark = partition.end
        response.last_stable_offset = partition.last_stable_offset
        response.log_start_offset = self._cache.start(part.led)

    async def _list_aborted(self, part: _PartitionFetch) -> None:
        try:
            markers = await self._abort_markers(part, part.led.partition.extents())
        except RefusedError as error:
            part.response.error_code = error.code
            return
        part.response.aborted_transactions = [
            FetchResponse.Aborted(marker.producer, marker.aborted_from) for marker in markers
        ]

    async def _abort_markers(
        self, part: _PartitionFetch, extents: Sequence[Extent]
    ) -> list[MarkerExtent]:
        """Return the markers of the aborted transactions that overlap the fetched records."""
        found = []
        for extent in extents:
            if not isinstance(extent, MarkerExtent | IndexPage):
                continue
            if extent.end <= part.requested.fetch_offset or extent.aborted_from >= part.offset:
                continue
            if isinstance(extent, MarkerExtent):
                found.append(extent)
                continue
            children = await self._cache.read_page(part.led, extent)
            if all(isinstance(each, GapExtent) for each in children):
                reason = f"it is lost which records from {extent.aborted_from} on were aborted"
                raise self._cache.storage_error(
                    part.led, f"{reason}; move consumers to {extent.end}"
                )
            found += await self._abort_markers(part, children)
        return found

    def _on_applied(self, applied: AppliedEntry) -> None:
        for key in applied.grown:
            self._idle.mark_changed(key)
            if key in self._waiting:
                for part, fetch in self._waiting[key].items():
                    fetch.notify(part)
        if self._topics_revision != self._broker.state.topics_revision:
            self._topics_revision = self._broker.state.topics_revision
            self._check_leadership()

    def _check_leadership(self) -> None:
        for key in self._idle.by_partition:
            if not self._broker.leads(key):
                self._idle.mark_changed(key)
        for key, waiting in self._waiting.items():
            if not self._broker.leads(key):
                for part, fetch in waiting.items():
                    fetch.fail(part, Code.NOT_LEADER_OR_FOLLOWER)
                    fetch.wake()


def _new_fetch(request: FetchRequest, budget: WorkBudget, idle: IdlePartitions | None) -> _Fetch:
    bytes_max, read_committed = (
        min(request.max_bytes, _RESPONSE_BYTES_MAX),
        request.isolation_level == READ_COMMITTED,
    )
    return _Fetch(budget, read_committed, bytes_max, min(request.min_bytes, bytes_max), idle)


def _is_reading(fetch: _Fetch) -> bool:
    """Return True if a partition has no records yet and is waiting for a read."""
    return any(
        part.pending_read and not (part.records or part.response.error_code) for part in fetch.parts
    )

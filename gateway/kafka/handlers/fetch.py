"""The Fetch handler: returns batches, waits for new ones, and reads ahead for lagging consumers.

A request visits only the partitions that its session marks as changed; see `fetch_sessions.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, zip_longest

from msgspec import Struct, field

from corfu.cluster.rights import Operation, ResourceType
from corfu.core.steps import Steps
from corfu.errors import UnavailableError
from corfu.formats.batches import at_offset, copy_at_offset, is_transactional, make_gap_marker
from corfu.gateway.core.access import Principal
from corfu.gateway.kafka.broker.batch_runs import BatchRun
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.read_cache import (
    CacheMiss,
    ExtentOrRun,
    LedPartition,
    PendingRead,
    ReadCache,
    find_led_partition,
)
from corfu.gateway.kafka.broker.scheduler import ALLOWANCE_US, WorkBudget
from corfu.gateway.kafka.messages import (
    FETCH_BY_ID_SINCE,
    Buffer,
    FetchRequest,
    FetchResponse,
    RequestContext,
    TopicReference,
)
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.partitions import (
    STORED_EXTENTS,
    BatchExtent,
    Extent,
    GapExtent,
    IndexPage,
    MarkerExtent,
    NativeExtent,
)

from .coalescing import Coalescer
from .delayed_fetch import DelayedFetch, FetchSteps, FetchTimers
from .empty_fetch import EmptyFetchHandler
from .fetch_sessions import INITIAL_EPOCH, CachedPartition, FetchSession, FetchSessionCache
from .idle_partitions import IdlePartitions
from .offsets import READ_COMMITTED

_RESPONSE_BYTES_MAX = 16 << 20
"""Size limit of one response, even if the client allows more."""

_AHEAD_BYTES, _AHEAD_EXTENTS, _AHEAD_PAGES = 8 << 20, 2048, 8
"""Read-ahead limits of one request, for all its partitions together."""

_AHEAD_REQUESTS = 6
"""Read-ahead in each partition is also limited to this many times the requested size."""

_ARCHIVE_BYTES_MIN = 64 << 10
"""A partition's share of the read-ahead from the archive, however many partitions are fetched."""

_SEQUENTIAL_BYTES_MIN = 32 << 10
"""After a seek, a partition that gets less than this from the archive has no read-ahead yet."""

_COPIED_BYTES_MAX = 4096
"""A batch up to this size is cheaper to copy than to refer to."""

_LINGER_S = 0.01
"""A response that has enough data waits this long for partitions whose first read is pending."""

_COALESCING_TURNS = 96
"""Turns of the event loop for which a busy gateway delays a response for several partitions."""

_PARTITION_US, _EXTENT_US, _NATIVE_RECORD_US = 2, 3, 1
"""Estimated costs of visiting a partition, adding a batch, and encoding a native record."""

_JOINED_BYTES_PER_US = 8192
"""Estimated speed of copying the batches of a run."""

_IDLE_US = 10
"""Estimated cost of keeping the response of an idle partition."""


class _PartitionFetch(Struct, eq=False):
    """The progress of one partition in a Fetch request.

    Attributes:
        start: The requested offset, or the one to which `_skip_archive` has moved the partition.
        offset: The first offset that is not yet in `records`.
        bytes_left: The number of bytes that may still be added to `records`.
        is_full: Whether the next batch did not fit.
        is_sequential: Whether the consumer is likely to fetch the following archived batches too.
        pending_read: The read that this partition is waiting for.
        missed: The extent and pages at `offset` that were not cached when they were needed.
    """

    cached: CachedPartition
    led: LedPartition
    start: int
    offset: int
    bytes_left: int
    records: list[Buffer] = field(default_factory=list)
    is_full: bool = False
    is_sequential: bool = False
    has_transactions: bool = False
    aborted: Sequence[FetchResponse.Aborted] = ()
    pending_read: PendingRead | None = None
    missed: tuple[ExtentOrRun, ...] = ()


class _Fetch(Struct, eq=False):
    """A Fetch request whose response is being assembled.

    Attributes:
        bytes_left: The number of bytes that may still be added to the response.
        bytes_needed: The number of bytes still needed to respond before the wait time is over.
        current_topics: The topics on which the gateway has caught up since the request arrived.
        parts: The progress or the error of each partition that may be in the response.
        failed_topics: The names of the topics with errors other than denials; "" for unknown ids.
        denied_count: The number of partitions that the client has no right to read.
        active_count: The most partitions that were visited together. They share the read-ahead.
        watched: The pending reads that will wake this request, with their callbacks.
        full: The partitions to read ahead for, once the response has been sent.
        archive_reads: The partitions whose next page of the archive is yet to be requested.
    """

    session: FetchSession
    tenant: Principal | None
    read_committed: bool
    bytes_left: int
    bytes_needed: int
    current_topics: Collection[str]
    parts: dict[CachedPartition, _PartitionFetch | Code] = field(default_factory=dict)
    failed_topics: dict[str, None] = field(default_factory=dict)
    rights: dict[str, bool] = field(default_factory=dict)
    denied_count: int = 0
    active_count: int = 0
    is_empty: bool = True
    has_transactions: bool = False
    watched: list[tuple[PendingRead, partial[None]]] = field(default_factory=list)
    full: list[_PartitionFetch] = field(default_factory=list)
    archive_reads: list[_PartitionFetch] = field(default_factory=list)

    def fail(self, part: _PartitionFetch, code: Code) -> None:
        """Stop waiting. A partition with records returns them; its next fetch gets the error."""
        self.bytes_needed, part.is_full = 0, True
        if not part.records:
            self.parts[part.cached] = code

    def may_read(self, tenant: Principal, topic: str) -> bool:
        """Check the right to a topic, and count a denial once for all its partitions."""
        if topic not in self.rights:
            self.rights[topic] = tenant.check(Operation.READ, ResourceType.TOPIC, topic)
        return self.rights[topic]

    def mark_full(self, part: _PartitionFetch) -> None:
        """Stop waiting for `min_bytes`, which would only throttle a consumer with a backlog."""
        self.bytes_needed, part.is_full = 0, True
        self.full.append(part)

    def add(self, part: _PartitionFetch, end: int, size: int, *, has_transactions: bool) -> None:
        """Account for batches of `size` bytes that were added to a partition's records."""
        if self.read_committed and has_transactions:
            part.has_transactions = self.has_transactions = True
        part.offset = end
        part.bytes_left -= size
        self.bytes_left -= size
        self.bytes_needed -= size
        self.is_empty = False

    def valid_parts(self) -> list[_PartitionFetch]:
        return [each for each in self.parts.values() if isinstance(each, _PartitionFetch)]

    def is_reading(self) -> bool:
        """Return True if a partition has no records yet and is waiting for a read."""
        return any(part.pending_read and not part.records for part in self.valid_parts())

    def on_read(self, cached: CachedPartition, _read: PendingRead) -> None:
        # A callback that is already scheduled cannot be removed, and may follow the response.
        if self.watched:
            self.session.mark_changed(cached)

    def unwatch_reads(self) -> None:
        """Remove the callbacks, so that a slow read does not keep the response in memory."""
        while self.watched:
            pending_read, callback = self.watched.pop()
            pending_read.remove_done_callback(callback)


class FetchHandler:
    """Handles Fetch requests from the read cache."""

    def __init__(self, broker: Broker, cache: ReadCache, coalescer: Coalescer) -> None:
        self._broker = broker
        self._cache = cache
        self._coalescer = coalescer
        self._loop = asyncio.get_running_loop()
        self._sessions = FetchSessionCache(broker)
        self._timers = FetchTimers(self._loop, broker.now)
        self.empty = EmptyFetchHandler(broker, self._sessions, self._timers, self._offsets)

    def fetch(
        self, request: FetchRequest, context: RequestContext
    ) -> asyncio.Future[FetchResponse]:
        """Return whole batches, starting with the one that contains each requested offset.

        The first batch of a response is returned even if it exceeds a size limit.
        """
        delayed = DelayedFetch(self._loop, self._broker.scheduler, context.budget)
        if isinstance(session := self._sessions.find(request, context), FetchSession):
            assert session.fetch is None
            session.fetch = delayed
            delayed.start(self._serve(delayed, session, request, context.session.tenant))
        else:
            delayed.response.set_result(FetchResponse(session))
        return delayed.response

    def _serve(
        self,
        delayed: DelayedFetch,
        session: FetchSession,
        request: FetchRequest,
        tenant: Principal | None,
    ) -> FetchSteps:
        deadline = self._timers.deadline(request.max_wait_ms)
        is_incremental = request.session_epoch > INITIAL_EPOCH
        if not is_incremental:
            yield from session.apply_full(request.topics)
        elif request.topics or request.forgotten_topics_data:
            yield from session.apply_incremental(request)
        # A response without a session id makes the client send a full request next.
        is_kept = session.reserve_memory()
        current_topics: set[str] | None = None
        while True:
            rules = tenant and tenant.rules
            conditions = request.isolation_level, self._broker.trim_mark, rules
            if conditions != session.conditions:
                session.conditions = conditions
                session.mark_all_changed()
            fetch = _new_fetch(request, session, tenant, current_topics or ())
            try:
                if session.changed:
                    yield from self._advance(fetch)
                if fetch.failed_topics and current_topics is None:
                    current_topics = set()
                    yield partial(self._catch_up, fetch.failed_topics, current_topics)
                else:
                    yield from self._collect(delayed, fetch, deadline)
                    # A request may wait for longer than its rights last.
                    if tenant is None or tenant.rules is rules:
                        break
                    delayed.is_expired = True
            finally:
                fetch.unwatch_reads()
            session.changed = dict.fromkeys(fetch.parts) | session.changed
        topics = (yield from self._list_topics(fetch)) if fetch.parts or session.idle else ()
        session.fetch = None
        if not is_kept:
            session.close()
        delayed.response.set_result(FetchResponse(Code.NONE, session.id if is_kept else 0, topics))
        if fetch.full:
            # Send the response first, so that the client and the gateway work in parallel.
            delayed.wake_soon()
            yield None
            yield from self._read_ahead(fetch.full, len(fetch.full))

    async def _catch_up(self, topics: Collection[str], current_topics: set[str]) -> None:
        # Another gateway may have shown the client a newer state than ours. Unless we can catch up,
        # do not return an error that makes the consumer reset its offset.
        with suppress(UnavailableError):
            await self._broker.catch_up_on(filter(None, topics))
            current_topics.update(topics)

    def _collect(self, delayed: DelayedFetch, fetch: _Fetch, deadline: float) -> FetchSteps:
        """Wait for records, and add everything else that the response needs to `fetch.parts`."""
        session = fetch.session
        allowed_count = len(session.partitions) - fetch.denied_count
        if allowed_count and (fetch.bytes_needed > 0 or fetch.watched):
            yield from self._wait(delayed, fetch, deadline)
        if allowed_count > 1 and fetch.parts and self._coalescer.is_busy and _is_at_end(fetch):
            yield partial(self._coalescer.wait, _COALESCING_TURNS, deadline - self._broker.now())
            yield from self._advance(fetch)
        if fetch.is_empty and self._broker.should_redirect_clients:
            # Otherwise consumers would wait here forever while the new leader has records.
            session.mark_all_changed()
            for cached in session.partitions.values():
                yield _PARTITION_US
                if not isinstance(fetch.parts.get(cached), Code):
                    fetch.parts[cached] = Code.NOT_LEADER_OR_FOLLOWER
        if fetch.has_transactions:
            yield partial(self._list_aborted, fetch, delayed.budget)

    def _wait(self, delayed: DelayedFetch, fetch: _Fetch, deadline: float) -> FetchSteps:
        while True:
            now, is_reading = self._broker.now(), fetch.watched and fetch.is_reading()
            if fetch.bytes_needed <= 0:
                deadline = min(deadline, now + _LINGER_S) if is_reading else now
            is_expired = now >= deadline or delayed.is_expired
            # Existing records are returned even if reading them outlasts the client's wait time.
            if is_expired and not (is_reading and fetch.is_empty):
                return
            if not fetch.session.changed:
                if not is_expired:
                    self._timers.start(delayed, deadline)
                try:
                    yield None
                finally:
                    self._timers.stop(delayed, deadline)
            if fetch.session.changed:
                yield from self._advance(fetch)

    def _list_topics(self, fetch: _Fetch) -> Steps[Sequence[FetchResponse.Topic]]:
        """Return the topics of the response, and mark the partitions for the next request."""
        session, served, idle = fetch.session, [], []
        is_wide = len(session.partitions) >= self._broker.settings.wide_fetch_partitions
        topics: dict[TopicReference, list[FetchResponse.Partition]] = {}
        for cached, part in fetch.parts.items():
            yield _PARTITION_US
            response = FetchResponse.Partition(cached.requested.partition)
            if isinstance(part, _PartitionFetch):
                offsets = self._offsets(part.led)
                response.high_watermark, response.last_stable_offset = offsets[:2]
                response.log_start_offset, response.records = offsets[2], part.records
                response.aborted_transactions = part.aborted if fetch.read_committed else None
                if part.records:
                    served.append(cached)
                elif part.offset != response.high_watermark or not (session.id or is_wide):
                    session.changed[cached] = None
                elif not session.id:
                    idle.append((cached, response))
                if offsets == cached.reported and not part.records:
                    continue
                cached.reported = offsets if session.id else None
            else:
                response.error_code, cached.reported, session.changed[cached] = part, None, None
                response.aborted_transactions = () if fetch.read_committed else None
            topics.setdefault(cached.topic, []).append(response)
        for cached in served:
            # Served partitions go last, so that each gets a turn within the size limit.
            session.changed[cached] = session.changed.pop(cached, None)
        if session.idle is None:
            if not idle:
                return list(map(FetchResponse.Topic.of, topics, topics.values()))
            session.idle = IdlePartitions(session.version)
        merged = yield from session.idle.merge(topics)
        for cached, response in idle:
            yield _IDLE_US
            session.idle.add(cached.topic, cached.requested, response)
        return merged

    def _offsets(self, led: LedPartition) -> tuple[int, int, int]:
        return led.partition.end, led.partition.last_stable_offset, self._cache.start(led)

    def _resolve(self, fetch: _Fetch, cached: CachedPartition) -> _PartitionFetch | Code | None:
        """Begin a partition, or return its error. Return None if the client knows its state."""
        led, requested = cached.led, cached.requested
        if fetch.session.idle is not None:
            fetch.session.idle.discard(cached.topic, requested)
        name = self._topic_name(cached.topic) if led is None else led.topic.name
        if not name and fetch.session.version >= FETCH_BY_ID_SINCE:
            code = self._sessions.unknown_id_error(fetch.session, cached)
        elif fetch.tenant and not fetch.may_read(fetch.tenant, name):
            fetch.denied_count += 1
            return Code.TOPIC_AUTHORIZATION_FAILED
        elif isinstance(
            found := led or find_led_partition(self._broker, name, requested.partition),
            LedPartition,
        ):
            if led is None:
                self._sessions.watch(fetch.session, cached, found)
            offset, end = requested.fetch_offset, found.partition.end
            if offset == end and cached.reported and cached.reported == self._offsets(found):
                return None
            if offset <= end:
                return _PartitionFetch(cached, found, offset, offset, requested.partition_max_bytes)
            is_current = name in fetch.current_topics
            code = Code.OFFSET_OUT_OF_RANGE if is_current else Code.NOT_LEADER_OR_FOLLOWER
        else:
            code = found
        fetch.failed_topics[name], fetch.bytes_needed = None, 0
        return code

    def _topic_name(self, reference: TopicReference) -> str:
        """Return a topic's name, or "" for an unknown id."""
        if isinstance(reference, str):
            return reference
        return topic.name if (topic := self._broker.state.topic_by_id(reference)) else ""

    def _advance(self, fetch: _Fetch) -> Steps[None]:
        """Visit the changed partitions: add their cached batches, and start reading the others."""
        changed, fetch.session.changed = fetch.session.changed, {}
        fetch.active_count = max(fetch.active_count, len(changed))
        missing: dict[_PartitionFetch, ExtentOrRun] = {}
        for cached in changed:
            yield _PARTITION_US
            if (part := fetch.parts.get(cached) or self._resolve(fetch, cached)) is not None:
                fetch.parts[cached] = part
            if isinstance(part, _PartitionFetch):
                if part.led is not cached.led:
                    fetch.fail(part, Code.NOT_LEADER_OR_FOLLOWER)
                elif part.offset != part.led.partition.end and (
                    extent := (yield from self._fill(fetch, part))
                ):
                    missing[part] = extent
        if fetch.archive_reads:
            self._read_archive(fetch)
        if missing:
            yield from self._read_missing(fetch, missing)

    def _read_archive(self, fetch: _Fetch) -> None:
        """Request the pages of all partitions together. Those with records only read ahead."""
        parts, fetch.archive_reads = dict.fromkeys(fetch.archive_reads), []
        share = max(_ARCHIVE_BYTES_MIN, _AHEAD_BYTES // fetch.active_count)
        response_share, reads = min(share, fetch.bytes_left // len(parts)), []
        for part in parts:
            size = share if part.is_sequential else response_share
            size = min(size, part.cached.requested.partition_max_bytes)
            reads.append((part.led, part.offset, max(1, size)))
        for part, pending_read in zip(parts, self._cache.load_archived(reads), strict=True):
            if not part.records:
                self._await_read(fetch, part, pending_read)

    def _read_missing(
        self, fetch: _Fetch, missing: dict[_PartitionFetch, ExtentOrRun]
    ) -> Steps[None]:
        """Start reading each partition's next extent, and mark it as changed when that ends."""
        if any(extent in part.missed for part, extent in missing.items()):
            # The read-ahead has evicted an extent or used up its budget, and would do so again.
            self._cache.load([(part.led, extent) for part, extent in missing.items()])
        else:
            yield from self._read_ahead(missing, len(missing) + len(fetch.full))
        for part, extent in missing.items():
            if extent not in part.missed:
                part.missed = (*(each for each in part.missed if each.end > part.offset), extent)
            if pending_read := self._cache.pending_read(part.led, extent):
                self._await_read(fetch, part, pending_read)
            else:
                # Another request has loaded the extent between the steps.
                fetch.session.mark_changed(part.cached)

    def _fill(self, fetch: _Fetch, part: _PartitionFetch) -> Steps[ExtentOrRun | None]:
        """Add a partition's cached batches. Return the extent that must be read, if any."""
        try:
            while not part.is_full and (part.pending_read is None or part.pending_read.done()):
                loaded, part.pending_read = part.pending_read, None
                if loaded is not None and not loaded.result():
                    fetch.fail(part, Code.KAFKA_STORAGE_ERROR)
                    break
                cost_us, extent = self._add_cached_batches(fetch, part)
                yield cost_us
                if extent is not None or cost_us < ALLOWANCE_US:
                    return extent
        except RefusedError as error:
            fetch.fail(part, error.code)
        return None

    def _read_ahead(self, parts: Iterable[_PartitionFetch], partition_count: int) -> Steps[None]:
        """Start reading for partitions, each from its first extent that is not in the response."""
        misses = []
        for part in parts:
            if not part.is_full or part.offset not in part.cached.read_ahead:
                misses.append(self._read_ahead_misses(part, partition_count))
                yield _PARTITION_US + _EXTENT_US * len(misses[-1])
        if any(misses):
            # Interleave, so that each partition gets its first extent before any gets a second.
            self._cache.load(list(filter(None, chain.from_iterable(zip_longest(*misses)))))

    def _add_cached_batches(
        self, fetch: _Fetch, part: _PartitionFetch
    ) -> tuple[int, ExtentOrRun | None]:
        """Add batches to the response, until that has cost `ALLOWANCE_US`.

        Return the cost, and the first uncached extent if one was reached.
        """
        cost_us = _PARTITION_US
        led, cache, trim_mark = part.led, self._cache, self._broker.trim_mark
        cache.drop_expired()
        if part.offset < led.partition.start:
            raise RefusedError(Code.OFFSET_OUT_OF_RANGE)
        end = led.partition.last_stable_offset if fetch.read_committed else led.partition.end
        for extent in cache.walk_runs(led, part.offset):
            if extent.at < trim_mark:
                if self._skip_archive(part, end):
                    return self._add_cached_batches(fetch, part)
                self._add_archived_batches(fetch, part)
                break
            if part.offset >= end or cost_us >= ALLOWANCE_US:
                break
            if isinstance(extent, BatchRun):
                added_us = self._add_run(fetch, part, extent, end)
            else:
                added_us = self._add_batch(fetch, part, extent)
            if added_us is None:
                return cost_us, extent
            cost_us += added_us
            if part.offset < extent.end:
                break
        return cost_us, None

    def _add_batch(self, fetch: _Fetch, part: _PartitionFetch, extent: Extent) -> int | None:
        """Add an extent's batch if it fits. Return the cost, or None if it must be read."""
        cache, bytes_left = self._cache, min(part.bytes_left, fetch.bytes_left)
        if type(extent) is BatchExtent and extent.size > bytes_left and not fetch.is_empty:
            fetch.mark_full(part)
            return 0
        cost_us, offset, is_lost = 0, extent.offset, False
        if type(extent) is not BatchExtent or (batch := cache.stored_batch(extent)) is None:
            if isinstance(extent, IndexPage) or not cache.has(extent):
                return None
            cost_us = _encoding_cost_us(extent)
            if (batch := cache.batch(part.led, extent)) is None:
                offset, is_lost = extent.end - 1, True
                batch = make_gap_marker(offset)
        if (size := len(batch)) > bytes_left and not fetch.is_empty:
            fetch.mark_full(part)
            return cost_us
        is_small = size <= _COPIED_BYTES_MAX
        part.records += [copy_at_offset(batch, offset)] if is_small else at_offset(batch, offset)
        has_transactions = fetch.read_committed and not is_lost and is_transactional(batch)
        fetch.add(part, extent.end, size, has_transactions=has_transactions)
        return cost_us + _EXTENT_US

    def _add_run(self, fetch: _Fetch, part: _PartitionFetch, run: BatchRun, end: int) -> int | None:
        """Like `_add_batch`, for those of a run's batches that are below `end` and fit."""
        bytes_left = min(part.bytes_left, fetch.bytes_left)
        indexes = run.select(part.offset, end, bytes_left)
        if (size := run.size_of(indexes)) <= bytes_left or fetch.is_empty:
            if (joined := self._cache.run_batches(run, indexes)) is None:
                return None
            part.records.append(joined[0])
            fetch.add(part, run.batches[indexes[-1]].end, size, has_transactions=joined[1])
        if part.offset < min(end, run.end):
            fetch.mark_full(part)
        return _EXTENT_US + size // _JOINED_BYTES_PER_US

    def _skip_archive(self, part: _PartitionFetch, end: int) -> bool:
        """Skip archived offsets without records and return True, unless they extend to `end`.

        This avoids a gap marker, which kafka-go would pass to the application like any marker.
        """
        page = None if part.records else self._cache.archived.page(part.led.key, part.offset)
        if page is None or page.batches or not page.start <= part.offset < page.reached < end:
            return False
        # A transaction that was aborted below this offset must not be listed. Without its marker,
        # the consumer would also drop the producer's later records.
        part.start = part.offset = page.reached
        return True

    def _add_archived_batches(self, fetch: _Fetch, part: _PartitionFetch) -> None:
        """Add what fits of one archived page, or start reading it. The partition gets no more."""
        if not self._broker.has_evicted:
            raise RefusedError(Code.OFFSET_OUT_OF_RANGE)
        led, cache, offset = part.led, self._cache, part.offset
        part.is_sequential |= offset == part.cached.archive_offset
        page = None if part.records else cache.archived.page(led.key, offset)
        if page is not None and offset < page.start:
            raise RefusedError(Code.OFFSET_OUT_OF_RANGE)
        if not part.records and (page is None or page.reached <= offset):
            cache.archived.drop(led.key, offset)
            fetch.archive_reads.append(part)
            return
        # A page may lack an abort marker, so its aborted transactions must apply to nothing else.
        part.is_full, fetch.bytes_needed = True, 0
        if page is None:
            return
        page, rest = page.split(bytes_left := min(part.bytes_left, fetch.bytes_left))
        batches = page.batches or make_gap_marker(page.reached - 1)
        if len(batches) > bytes_left and not fetch.is_empty:
            return
        cache.archived.drop(led.key, offset)
        part.records.append(batches)
        part.aborted = [FetchResponse.Aborted(*each) for each in page.aborted_transactions()]
        part.offset, fetch.is_empty = page.reached, False
        fetch.bytes_left -= len(batches)
        part.cached.archive_offset = page.reached
        part.is_sequential |= len(batches) >= _SEQUENTIAL_BYTES_MIN
        if rest is not None:
            cache.archived.put(led.key, page.reached, rest)
            return
        following = next(cache.walk(led, page.reached), None) if part.is_sequential else None
        if following is not None and following.at < self._broker.trim_mark:
            fetch.archive_reads.append(part)

    def _await_read(self, fetch: _Fetch, part: _PartitionFetch, pending_read: PendingRead) -> None:
        part.pending_read = pending_read
        fetch.watched.append((pending_read, notify := partial(fetch.on_read, part.cached)))
        pending_read.add_done_callback(notify)

    def _read_ahead_misses(self, part: _PartitionFetch, partition_count: int) -> list[CacheMiss]:
        """Return the uncached extents within a partition's read-ahead window."""
        misses: list[CacheMiss] = []
        requested_bytes = max(part.bytes_left, 0) + sum(map(len, part.records))
        bytes_left = min(_AHEAD_BYTES // partition_count, _AHEAD_REQUESTS * requested_bytes)
        extents_left, end = _AHEAD_EXTENTS // partition_count + 1, part.offset
        has_pages = False
        for extent in self._cache.walk_runs(part.led, part.offset):
            extents_left -= len(extent.batches) if isinstance(extent, BatchRun) else 1
            if not self._cache.has(extent):
                misses.append((part.led, extent))
            if isinstance(extent, (*STORED_EXTENTS, BatchRun)):
                bytes_left, end = bytes_left - extent.size, extent.end
            elif isinstance(extent, IndexPage):
                has_pages = True
                bytes_left -= max(extent.size, _AHEAD_BYTES // _AHEAD_PAGES)
            if bytes_left <= 0 or extents_left <= 0:
                break
        # The window is refilled when half of it is used, or a page has revealed further extents.
        part.cached.read_ahead = range(part.offset, 0 if has_pages else (part.offset + end) // 2)
        return misses

    async def _list_aborted(self, fetch: _Fetch, budget: WorkBudget) -> None:
        async for part in budget.paced(fetch.valid_parts(), _PARTITION_US):
            if not part.has_transactions:
                continue
            try:
                markers = await self._abort_markers(part, part.led.partition.extents())
            except RefusedError as error:
                fetch.parts[part.cached] = error.code
            else:
                part.aborted = [FetchResponse.Aborted(e.producer, e.aborted_from) for e in markers]

    async def _abort_markers(
        self, part: _PartitionFetch, extents: Sequence[Extent]
    ) -> list[MarkerExtent]:
        """Return the markers of the aborted transactions that overlap the fetched records."""
        found = []
        for extent in extents:
            if not isinstance(extent, MarkerExtent | IndexPage):
                continue
            if extent.end <= part.start or extent.aborted_from >= part.offset:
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


def _new_fetch(
    request: FetchRequest,
    session: FetchSession,
    tenant: Principal | None,
    current_topics: Collection[str],
) -> _Fetch:
    bytes_max = min(request.max_bytes, _RESPONSE_BYTES_MAX)
    bytes_min = min(request.min_bytes, bytes_max)
    read_committed = request.isolation_level == READ_COMMITTED
    return _Fetch(session, tenant, read_committed, bytes_max, bytes_min, current_topics)


def _encoding_cost_us(extent: Extent) -> int:
    if isinstance(extent, NativeExtent):
        return _NATIVE_RECORD_US * (extent.end - extent.offset) + extent.size // 4096
    return 0


def _is_at_end(fetch: _Fetch) -> bool:
    """Return True if the consumer has neither a backlog nor an error."""
    return not any(
        isinstance(part, Code) or part.is_full or part.pending_read for part in fetch.parts.values()
    )

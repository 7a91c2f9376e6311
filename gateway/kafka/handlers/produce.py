"""The Produce handler: validates batches, appends them in order, and writes index pages.

Each partition has at most one entry in flight, and the batches that arrive meanwhile share the next
entry. A partition's batches therefore reach the log in arrival order, and each is validated against
all earlier ones, so native readers never see a duplicate. While the units write an entry, the
gateway answers the previous one, and receives and validates later requests. If a batch cannot be
written, those behind it fail too, so that they do not precede its retry.

Validation is charged to the connection's budget, and may take many turns of the event loop. The
connection's later requests wait until it has ended.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from operator import call

from msgspec import Struct, field
from msgspec.structs import replace

from corfu.cluster.rights import Operation, ResourceType
from corfu.config import ENTRY_BYTES_MAX
from corfu.core.steps import Steps
from corfu.errors import UnavailableError
from corfu.formats.batch_codecs import recompress
from corfu.formats.batch_search import find_invalid_records
from corfu.formats.batches import (
    BATCH_BYTES_MAX,
    BATCH_HEAD_BYTES,
    ENTRY_EXPANDED_BYTES_MAX,
    BadBatchError,
    BatchInfo,
    Codec,
    check_batch_steps,
    is_compressed,
    stamped,
)
from corfu.formats.labels import SLOTS, BatchLabel
from corfu.gateway.core.access import Principal
from corfu.gateway.core.partition_quota import needs_write_check
from corfu.gateway.core.tasks import run_until_first
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.partition_quota import check_produce
from corfu.gateway.kafka.broker.read_cache import ReadCache
from corfu.gateway.kafka.broker.writer import BatchResult, LabelledBatch, on_batch_result
from corfu.gateway.kafka.messages import (
    ClientSession,
    ProduceRequest,
    ProduceResponse,
    RequestContext,
)
from corfu.gateway.kafka.state.commands import AppliedEntry, CreateIndexPage, next_index_command
from corfu.gateway.kafka.state.conflicts import ResourceKind
from corfu.gateway.kafka.state.deferred import DeferredOperation
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.model import find_partition
from corfu.gateway.kafka.state.partitions import NO_TIME, PartitionKey, sequence_after
from corfu.gateway.kafka.state.topics import Topic
from corfu.gateway.kafka.wire import produce_codec
from corfu.text.display import clock_difference_text
from corfu.types import StreamId

from .coalescing import Coalescer
from .copy_topics import CopyTopics
from .guarded_topics import GuardedTopics
from .produce_rights import authorize_batch
from .produce_routes import BatchLimits, ProduceRoute, ProduceRoutes, violations
from .queued_batches import (
    RECORD_ERRORS_MAX,
    BadRecordsError,
    PendingProduce,
    QueuedBatch,
    QueuedItem,
    QueuedRun,
)
from .refused_batches import RefusedBatches

_ENTRIES_IN_FLIGHT_MAX = 8
"""Limit on concurrent appends."""

_SHARED_BYTES = 256 << 10
"""An entry of this size gets no further partitions, since a consumer of one must read it all."""

_COALESCING_TURNS = 24
"""Turns of the event loop for which a busy gateway delays a further concurrent entry."""

_LONG_BATCH_BYTES, _RESPONSE_DELAY_S = 256 << 10, 0.001
"""While a batch of this size is next in its partition, earlier ones are answered this much later.

A response makes the producer send another request. If the gateway received and validated that one
before it has handled the next entry's token, the units would be idle meanwhile.
"""

_COPY_WAIT_S = 5.0
"""A batch fails after waiting this long for the copies of committed transactions."""

_LOOKUP_US, _BATCH_US = 2, 15
"""Estimated costs of finding a partition, and of queueing a batch apart from validating it."""

_TOPICS_CHECKED_AT_ONCE = 64
"""The quota check of a request with more topics is charged to the connection's budget."""

CHECKED_BYTES_PER_US = 3072
"""Estimated speed of copying and validating an uncompressed batch on the fast path."""


_WRITE_FAILURES = (Code.NOT_LEADER_OR_FOLLOWER, Code.REQUEST_TIMED_OUT, Code.KAFKA_STORAGE_ERROR)
"""The results of an append after which producers send the batch again."""

_EXPANDED_TEXT = (
    f"the request's earlier batches expand to over {ProduceRequest.bytes_max:,} bytes: "
    "send this batch again"
)

_GROWN_BYTES_MAX = 64 << 20
"""Limit on what `compression.type` adds to queued batches, beyond their requests' memory."""

_GROWN_TEXT = "too many batches wait that compression.type has enlarged: send this batch again"

_ZSTD_SINCE = 7
"""The Produce version that introduced zstd."""


_Found = list[ProduceRoute | Code]
"""The partitions that a request lists, or their errors, in the order of the request."""


def _streams_of(found: _Found) -> list[StreamId]:
    return [each.led.topic.stream for each in found if isinstance(each, ProduceRoute)]


class _Entry(Struct):
    """The items of the next entry, with all their batches."""

    items: list[QueuedItem] = field(default_factory=list)
    batches: list[LabelledBatch] = field(default_factory=list)
    size: int = 0
    expanded_bytes: int = 0

    def add(self, item: QueuedItem) -> None:
        self.items.append(item)
        self.batches += item.batches
        self.size += item.size
        self.expanded_bytes += item.expanded_bytes or item.size


class ProduceHandler:
    """Handles Produce requests with one queue of batches per partition."""

    def __init__(self, broker: Broker, cache: ReadCache) -> None:
        self._broker = broker
        self._guarded = GuardedTopics(broker.log)
        self._copies = CopyTopics(broker.log)
        self._cache = cache
        self._loop = asyncio.get_running_loop()
        self._codec = produce_codec()
        self.routes = ProduceRoutes(broker)
        self._refused = RefusedBatches(broker)
        self._queues: dict[PartitionKey, deque[QueuedItem]] = {}
        """The queues of the partitions that are ready or have an entry in flight."""
        self.active_partitions = self._queues.__len__
        self.coalescer = Coalescer(broker.now, self.active_partitions)
        self._ready: deque[PartitionKey] = deque()
        self._copy_waits: dict[PartitionKey, asyncio.Task[None]] = {}
        self._grown_bytes = 0
        self._idle: list[asyncio.Future[None]] = []
        self._is_waking = False
        self.delayed: dict[ClientSession, asyncio.Event] = {}
        """Per connection, an event that is set once its last delayed request has been queued."""
        self._index_due: dict[PartitionKey, None] = {}
        self._has_index_due = asyncio.Event()
        broker.on_applied.append(self._on_applied)
        broker.on_slots.append(lambda gained, _lost: self._check_indexes(gained))
        broker.on_loaded.append(lambda: self._check_indexes(range(SLOTS)))

    async def run(self) -> None:
        """Append queued batches and write index pages, until cancelled."""
        await run_until_first(
            self._index_loop(), *[self._append_loop() for _ in range(_ENTRIES_IN_FLIGHT_MAX)]
        )

    def produce(
        self, request: ProduceRequest, context: RequestContext
    ) -> asyncio.Future[ProduceResponse]:
        """Handle Produce. Respond once every batch is durable or rejected, whatever `acks` is."""
        loop, before, budget = self._loop, self.delayed.get(context.session), context.budget
        pending = PendingProduce(loop.create_future(), ProduceResponse([]))
        queueing, tenant = None, context.session.tenant
        is_ready = before is None and (tenant is None or not self._needs_check(request, tenant))
        lookups = sum([1 + len(topic.partition_data) for topic in request.topic_data])
        if is_ready and budget.try_spend(_LOOKUP_US * lookups):
            found = [
                self._find(request, topic.name, each, tenant)
                for topic in request.topic_data
                for each in topic.partition_data
            ]
            if not (
                Code in map(type, found)
                or self._topics_to_look_up(found)
                or (request.transactional_id and self._copies.unchecked(_streams_of(found)))
            ):
                steps = self._enqueue_request(request, context, pending, found, {})
                queueing = budget.start_all(steps)
                if queueing is None:
                    return pending.done
        own = self.delayed[context.session] = asyncio.Event()

        async def delayed() -> ProduceResponse:
            try:
                await (queueing or self._catch_up_and_enqueue(request, context, pending, before))
            finally:
                own.set()
                if self.delayed.get(context.session) is own:
                    del self.delayed[context.session]
            return await pending.done

        return loop.create_task(delayed())

    def put_run(self, key: PartitionKey, run: QueuedRun) -> None:
        """Queue the batches of plain requests."""
        assert len(run.batches) == 1 or self._fits(run, _Entry())
        self._queue_of(key).append(run)

    def begin_direct(self, key: PartitionKey) -> None:
        """Make a partition's batches wait behind the entry of a direct Produce."""
        assert key not in self._queues
        self._queues[key] = deque()

    def end_direct(self, key: PartitionKey, result: int | Code) -> None:
        """Allow the partition's next entry, because that of `begin_direct` has its result."""
        if isinstance(result, Code):
            self._fail_behind(key, result)
        self._release([key])
        if self._ready:
            self._wake()

    def _needs_check(self, request: ProduceRequest, tenant: Principal) -> bool:
        """Return True if a request may restore a deleted stream, which needs the tenant's quota."""
        topics, registry = request.topic_data, self._broker.registry
        return len(topics) > _TOPICS_CHECKED_AT_ONCE or any(
            needs_write_check(registry, tenant, each.name) for each in topics
        )

    async def _check_quota(
        self, request: ProduceRequest, context: RequestContext
    ) -> dict[str, Code]:
        """Return the results of `check_produce` for the topics that a tenant may write."""
        codes: dict[str, Code] = {}
        if (tenant := context.session.tenant) is not None:
            async for each in context.budget.paced(request.topic_data, _LOOKUP_US):
                name, topic = each.name, self._broker.state.topic(each.name)
                if (
                    topic is not None
                    and name not in codes
                    and tenant.allows(Operation.WRITE, ResourceType.TOPIC, name)
                ):
                    codes[name] = await check_produce(self._broker, tenant, name)
        return codes

    def _enqueue_on_fast_path(
        self,
        route: ProduceRoute | Code,
        data: ProduceRequest.Partition,
        response: ProduceResponse.Partition,
        context: RequestContext,
        pending: PendingProduce,
        *,
        is_single: bool,
    ) -> bool:
        """Queue a valid uncompressed batch in one step, or return False. Nothing is refused."""
        view = data.records
        if self._codec is None or view is None or isinstance(route, Code):
            return False
        led, limits, size = route.led, route.limits, len(view)
        if (
            not BATCH_HEAD_BYTES <= size <= BATCH_BYTES_MAX
            or size > limits.bytes_max
            or limits.changes_plain_batches
            or (led.topic.is_read_only and self._guarded.needs_lookup(led.topic))
            or is_compressed(view)
            or not context.budget.try_spend(_BATCH_US + size // CHECKED_BYTES_PER_US)
        ):
            return False
        checked, now_ms = self._codec.check_batch(view), self._broker.wall_ms()
        if checked is None or any(violations(checked, limits, now_ms)):
            return False
        response.log_start_offset, data.records = self._cache.start(led), None
        label = route.label_of(checked, size, context.version)
        self._put(
            led.key, QueuedBatch(label, bytes(view) if is_single else view, response, pending)
        )
        return True

    def _find(
        self,
        request: ProduceRequest,
        topic: str,
        data: ProduceRequest.Partition,
        tenant: Principal | None,
    ) -> ProduceRoute | Code:
        if tenant is not None and (
            code := authorize_batch(tenant.allows, self._broker.state, request, topic, data.records)
        ):
            return code
        if request.acks not in (-1, 0, 1):
            return Code.INVALID_REQUIRED_ACKS
        return self.routes.find((topic, data.index), request.acks)

    def _find_all(
        self, request: ProduceRequest, tenant: Principal | None, refusals: dict[str, Code]
    ) -> Steps[_Found]:
        found: _Found = []
        for topic in request.topic_data:
            yield _LOOKUP_US
            for each in topic.partition_data:
                yield _LOOKUP_US
                found.append(
                    refusals.get(topic.name) or self._find(request, topic.name, each, tenant)
                )
        return found

    async def _catch_up_and_enqueue(
        self,
        request: ProduceRequest,
        context: RequestContext,
        pending: PendingProduce,
        before: asyncio.Event | None,
    ) -> None:
        """Catch up if the client may have newer metadata, and wait for the previous request."""
        tenant = context.session.tenant
        if Code in map(type, await context.budget.run(self._find_all(request, tenant, {}))):
            # If the log is unavailable, use the current state; the client will retry.
            with suppress(UnavailableError):
                producer = ResourceKind.TRANSACTIONAL_ID, request.transactional_id or ""
                await self._broker.catch_up_on(resources=[producer])
                await self._broker.load_topics(each.name for each in request.topic_data)
        if before is not None:
            await before.wait()
        refusals = await self._check_quota(request, context)
        found = await context.budget.run(self._find_all(request, tenant, refusals))
        for topic in self._topics_to_look_up(found):
            await self._guarded.look_up(topic)
        copies = await self._copies.refusals(_streams_of(found)) if request.transactional_id else {}
        for steps in self._enqueue_request(request, context, pending, found, copies):
            await context.budget.run_limited(steps)

    def _topics_to_look_up(self, found: _Found) -> list[Topic]:
        """Return the guarded topics that the client may write, but this gateway not yet."""
        guarded = {
            each.led.topic.name: each.led.topic
            for each in found
            if isinstance(each, ProduceRoute) and each.led.topic.is_read_only
        }
        return list(filter(self._guarded.needs_lookup, guarded.values()))

    def _enqueue_request(
        self,
        request: ProduceRequest,
        context: RequestContext,
        pending: PendingProduce,
        found: _Found,
        copies: dict[StreamId, tuple[Code, str]],
    ) -> Iterator[Steps[None]]:
        """Yield the computations that queue a request's batches. Run each before the next.

        `copies` is the result of `CopyTopics.refusals`.
        """
        topics: list[ProduceResponse.Topic] = []
        pending.response.responses, routes = topics, iter(found)
        for topic in request.topic_data:
            responses: list[ProduceResponse.Partition] = []
            topics.append(ProduceResponse.Topic(topic.name, responses))
            for each in topic.partition_data:
                responses.append(response := ProduceResponse.Partition(each.index))
                route = next(routes)
                if isinstance(route, Code) and (tenant := context.session.tenant) is not None:
                    # The lookups may be repeated, so only this call counts and logs a denial.
                    authorize_batch(
                        tenant.check, self._broker.state, request, topic.name, each.records
                    )
                if copies and isinstance(route, ProduceRoute) and route.led.topic.stream in copies:
                    response.error_code, response.error_message = copies[route.led.topic.stream]
                    continue
                if self._enqueue_on_fast_path(
                    route, each, response, context, pending, is_single=len(found) == 1
                ):
                    continue
                batch: bytes | memoryview = each.records or b""
                if len(found) == 1 and len(batch) <= ENTRY_BYTES_MAX:
                    # Validation and the read cache share this copy, and the request is freed.
                    batch, each.records = bytes(batch), None
                yield self._enqueue_batch(route, batch, response, context, pending)
        pending.count_down()

    def _enqueue_batch(
        self,
        route: ProduceRoute | Code,
        batch: bytes | memoryview,
        response: ProduceResponse.Partition,
        context: RequestContext,
        pending: PendingProduce,
    ) -> Steps[None]:
        """Validate and queue a batch, whose result completes `response` later.

        `route` may have become stale. The batch then carries an old fence, and is rejected.
        """
        yield _BATCH_US
        if isinstance(route, Code):
            response.error_code = route
            return
        led, limits = route.led, route.limits
        response.log_start_offset = self._cache.start(led)
        if pending.expanded_bytes >= ProduceRequest.bytes_max:
            # The batch is not at fault, so its producer must send it again in another request.
            response.error_code, response.error_message = Code.REQUEST_TIMED_OUT, _EXPANDED_TEXT
            return
        now_ms, before = self._broker.wall_ms(), pending.expanded_bytes
        meter = _expansion_meter(len(batch), context.session.principal, pending)
        try:
            self._guarded.check(led.topic)
            _check_size(len(batch), limits)
            checked = yield from _validate_batch(batch, limits, context, now_ms, meter)
            expanded_bytes, sent_bytes = pending.expanded_bytes - before, len(batch)
            # Native readers may need a library for the codec, so a rolling upgrade must not add it.
            if limits.codec not in (None, checked.codec) and self._broker.is_upgraded:
                assert limits.codec is not None
                batch = yield from recompress(bytes(batch), limits.codec, limits.codec_level)
                _check_size(len(batch), limits)
                expanded_bytes = expanded_bytes or sent_bytes
        except RefusedError as error:
            pending.refuse(response, error, self._refused.record(led, batch, error.code))
            return
        grown = max(0, len(batch) - sent_bytes)
        if self._grown_bytes + grown > _GROWN_BYTES_MAX:
            response.error_code, response.error_message = Code.REQUEST_TIMED_OUT, _GROWN_TEXT
            return
        if limits.uses_append_time:
            batch, checked = stamped(bytes(batch), now_ms), replace(checked, newest_ms=now_ms)
            response.log_append_time_ms = now_ms
        label = route.label_of(checked, len(batch), context.version)
        queued = QueuedBatch(label, batch, response, pending, expanded_bytes)
        if grown:
            self._add_grown(grown)
            queued.on_complete = partial(self._add_grown, -grown)
        self._put(led.key, queued)

    def _add_grown(self, size: int) -> None:
        self._grown_bytes += size

    def _put(self, key: PartitionKey, batch: QueuedBatch) -> None:
        self._queue_of(key).append(batch)
        batch.pending.left += 1

    def _queue_of(self, key: PartitionKey) -> deque[QueuedItem]:
        """Return a partition's queue, to which the caller must add an item."""
        if (queue := self._queues.get(key)) is None:
            queue = self._queues[key] = deque()
            self._ready.append(key)
            self._wake()
        return queue

    def _wake(self) -> None:
        if self._idle and not self._is_waking and not self._idle[-1].cancelled():
            self._is_waking = True
            self._idle.pop().set_result(None)

    async def _append_loop(self) -> None:
        while True:
            while not self._ready:
                self._idle.append(self._loop.create_future())
                await self._idle[-1]
                # While this loop waits, new batches wake no other one.
                if len(self._ready) < len(self._queues) and self._should_coalesce():
                    await self.coalescer.wait(_COALESCING_TURNS)
                self._is_waking = False
            keys, entry = self._build_entry()
            if self._ready:
                self._wake()
            if entry.items:
                results = await self._broker.writer.begin_append(entry.batches)
                queue = self._queues[keys[0]]
                is_delayed = len(keys) == 1 and queue and queue[0].label.size >= _LONG_BATCH_BYTES
                if deferred := self._complete(entry, results, is_delayed=bool(is_delayed)):
                    keys = self._await_deferred(keys, deferred)
            elif self._queues[key := keys[-1]]:
                # `_build_entry` has stopped at this partition, whose first batch must wait.
                if self._broker.writer.awaits_copies(self._queues[key][0].label):
                    self._copy_waits[keys.pop()] = self._loop.create_task(self._await_copies(key))
                else:
                    await self._catch_up_for(key)
            self._release(keys)

    async def _await_copies(self, key: PartitionKey) -> None:
        """Delay a partition until its committed batches are copied (rule `copies-come-first`)."""
        broker, label = self._broker, self._queues[key][0].label

        def may_continue() -> bool:
            return not (broker.writer.awaits_copies(label) and broker.leads(key))

        await broker.wait_for_state(may_continue, _COPY_WAIT_S)
        if not broker.leads(key):
            self._fail_behind(key, Code.NOT_LEADER_OR_FOLLOWER)
        elif not may_continue():
            is_full = broker.writer.is_disk_full
            self._fail_behind(key, Code.KAFKA_STORAGE_ERROR if is_full else Code.REQUEST_TIMED_OUT)
        del self._copy_waits[key]
        self._release([key])
        self._wake()

    def _complete(
        self, entry: _Entry, results: list[BatchResult], *, is_delayed: bool
    ) -> list[tuple[QueuedBatch, DeferredOperation]]:
        """Answer the batches of an appended entry. Return those that replay has deferred."""
        assert len(results) == len(entry.batches)
        answer: Callable[..., object] = call
        if is_delayed:
            answer = partial(self._loop.call_later, _RESPONSE_DELAY_S)
        deferred, left = [], iter(results)
        for item in entry.items:
            own = list(islice(left, len(item.batches)))
            if isinstance(item, QueuedRun) and set(map(type, own)) == {int}:
                answer(item.complete, own)
                continue
            for each, result in zip(item.split(), own, strict=True):
                if isinstance(result, DeferredOperation):
                    deferred.append((each, result))
                else:
                    answer(each.complete, result)
                if isinstance(result, Code):
                    self._fail_behind((each.label.generation, each.label.partition), result)
        return deferred

    def _fail_behind(self, key: PartitionKey, code: Code) -> None:
        """After a failed write, fail the partition's queued batches too.

        A producer without idempotence has no sequence numbers that would refuse them.
        """
        if code in _WRITE_FAILURES:
            for each in self._split_runs(key):
                each.complete(code)
            self._queues[key].clear()

    def _should_coalesce(self) -> bool:
        """Return True if the gateway is busy, and the ready partitions would not fill an entry."""
        sizes = (self._queues[key][0].size for key in self._ready)
        return self.coalescer.is_busy and sum(sizes) < _SHARED_BYTES

    def _release(self, keys: list[PartitionKey]) -> None:
        """Allow the next entry of partitions whose batches in flight all have their results."""
        for key in keys:
            if self._queues[key]:
                self._ready.append(key)
            else:
                del self._queues[key]

    def _await_deferred(
        self, keys: list[PartitionKey], deferred: list[tuple[QueuedBatch, DeferredOperation]]
    ) -> list[PartitionKey]:
        """Complete batches once replay applies them. Return the partitions that need not wait."""
        left = Counter((each.label.generation, each.label.partition) for each, _ in deferred)

        def complete(batch: QueuedBatch, result: int | Code) -> None:
            batch.complete(result)
            key = batch.label.generation, batch.label.partition
            if isinstance(result, Code):
                self._fail_behind(key, result)
            left[key] -= 1
            if not left[key]:
                self._release([key])
                self._wake()

        for batch, operation in deferred:
            on_batch_result(operation, partial(complete, batch))
        return [key for key in keys if key not in left]

    def _build_entry(self) -> tuple[list[PartitionKey], _Entry]:
        """Dequeue the next entry's batches. Also return the partitions that must wait for it."""
        keys: list[PartitionKey] = []
        entry = _Entry()
        while self._ready and entry.size < _SHARED_BYTES:
            key = self._ready[0]
            if entry.items and not self._can_share_entry(self._queues[key][0], entry):
                break
            keys.append(self._ready.popleft())
            self._drain_partition(key, entry)
            if not entry.items and self._queues[key]:
                # The first batch must wait, which must not delay other partitions.
                break
        return keys, entry

    def _can_share_entry(self, item: QueuedItem, entry: _Entry) -> bool:
        return self._fits(item, entry) and self._broker.state.validate(item.label) is None

    def _fits(self, item: QueuedItem, entry: _Entry) -> bool:
        count = len(entry.batches) + len(item.batches)
        if entry.expanded_bytes + (item.expanded_bytes or item.size) > ENTRY_EXPANDED_BYTES_MAX:
            return False
        return self._broker.writer.fits_entry(count, entry.size + item.size)

    def _drain_partition(self, key: PartitionKey, entry: _Entry) -> None:
        """Move a partition's new batches to `entry`, and answer the rest."""
        queue, is_led = self._queues[key], self._broker.leads(key)
        last: dict[int, BatchLabel] = {}
        # A batch that fits in no entry is appended alone, as a large append.
        while queue and (not entry.items or self._fits(queue[0], entry)):
            item, label = queue[0], queue[0].label
            if label.producer >= 0 and label.producer in last:
                if not _follows(label, last[label.producer]):
                    break
                result = None
            else:
                result = (
                    self._broker.state.validate(label) if is_led else Code.NOT_LEADER_OR_FOLLOWER
                )
            if result is None:
                if self._broker.writer.awaits_copies(label):
                    break
                entry.add(queue.popleft())
                last[label.producer], _ = entry.batches[-1]
            elif isinstance(item, QueuedRun):
                queue.extendleft(reversed(queue.popleft().split()))
            elif is_led and isinstance(result, Code) and not item.is_caught_up:
                break
            else:
                queue.popleft()
                self._respond_without_append(key, item, result)

    def _respond_without_append(
        self, key: PartitionKey, waiting: QueuedBatch, result: int | Code
    ) -> None:
        """Answer a rejected batch with its error, or a duplicate with the original result."""
        if waiting.response.log_append_time_ms != NO_TIME and not isinstance(result, Code):
            partition = self._broker.state.topics[key[0]].partitions[key[1]]
            for *_, offset, newest_ms in partition.producers[waiting.label.producer].batches:
                if offset == result:
                    waiting.response.log_append_time_ms = newest_ms
        waiting.complete(result)

    async def _catch_up_for(self, key: PartitionKey) -> None:
        """Catch up before rejecting: an error from a stale state could kill a correct producer."""
        waiting = self._split_runs(key)
        try:
            await self._refused.wait()
            await self._broker.catch_up_on(
                resources=[(ResourceKind.STREAM, each.label.topic) for each in waiting]
            )
        except UnavailableError:
            self._fail_behind(key, Code.NOT_LEADER_OR_FOLLOWER)
        for each in waiting:
            each.is_caught_up = True

    def _split_runs(self, key: PartitionKey) -> list[QueuedBatch]:
        """Replace the runs in a partition's queue with their batches, and return all batches."""
        batches = list(chain.from_iterable([item.split() for item in self._queues[key]]))
        self._queues[key] = deque(batches)
        return batches

    # Index pages.

    def _on_applied(self, applied: AppliedEntry) -> None:
        enough = self._broker.settings.page_extents
        for key in applied.grown:
            partition = find_partition(self._broker.state, *key)
            if partition and len(partition.levels[0]) >= enough and self._broker.leads(key):
                self._index_due[key] = None
                self._has_index_due.set()

    def _check_indexes(self, slots: Container[int]) -> None:
        for topic in self._broker.state.topics.values():
            for number in range(len(topic.partitions)):
                if topic.slot(number) in slots:
                    self._index_due[topic.generation, number] = None
                    self._has_index_due.set()

    async def _index_loop(self) -> None:
        while True:
            await self._has_index_due.wait()
            self._has_index_due.clear()
            keys, self._index_due = self._index_due, {}
            await asyncio.gather(
                *map(self._write_index_page, filter(None, map(self._next_index_command, keys)))
            )

    def _next_index_command(self, key: PartitionKey) -> CreateIndexPage | None:
        partition, settings = find_partition(self._broker.state, *key), self._broker.settings
        if partition is None or not self._broker.leads(key):
            return None
        return next_index_command(partition, key, settings.page_extents, settings.part_bytes)

    async def _write_index_page(self, command: CreateIndexPage) -> None:
        # After a failure the extents stay in the state, and the next batch triggers another
        # attempt.
        with suppress(UnavailableError):
            if page := await self._broker.write(command):
                self._cache.put_page(command.key, page, command.pieces)
            self._index_due[command.key] = None
            self._has_index_due.set()


def _follows(label: BatchLabel, before: BatchLabel) -> bool:
    """Return True if a batch directly continues `before`, and so will validate in the same way."""
    if (label.epoch, label.flags, label.fence) != (before.epoch, before.flags, before.fence):
        return False
    return label.sequence == sequence_after(before.sequence, before.count)


def _check_size(size: int, limits: BatchLimits) -> None:
    """Raise RefusedError if a batch is too large for its topic."""
    if size > limits.bytes_max:
        text = f"a batch of {size:,} bytes exceeds max.message.bytes ({limits.bytes_max:,})"
        raise RefusedError(Code.MESSAGE_TOO_LARGE, text)


def _expansion_meter(
    paid: int, principal: Principal | None, pending: PendingProduce
) -> Callable[[int], None]:
    """Return a callback that charges a batch's growing size to its request and its key's quota.

    The quota was already charged `paid` bytes, which is the batch's compressed size.
    """
    before = pending.expanded_bytes

    def on_expanded(size: int) -> None:
        nonlocal paid
        pending.expanded_bytes = before + size
        if principal is not None and size > paid:
            principal.produce.charge(size - paid)
            paid = size

    return on_expanded


def _validate_batch(
    batch: bytes | memoryview,
    limits: BatchLimits,
    context: RequestContext,
    now_ms: int,
    meter: Callable[[int], None],
) -> Steps[BatchInfo]:
    """Validate a batch and return its summary. Raise RefusedError if the topic rejects it."""
    try:
        checked = yield from check_batch_steps(batch, meter, limits.record_bytes_max)
    except BadBatchError as error:
        raise RefusedError(Code(error.error_code), str(error)) from error
    if checked.codec is Codec.ZSTD and context.version < _ZSTD_SINCE:
        raise RefusedError(Code.UNSUPPORTED_COMPRESSION_TYPE, "zstd needs a newer client")
    lacks_producer, is_out_of_range, lacks_keys = violations(checked, limits, now_ms)
    if lacks_producer:
        raise RefusedError(Code.INVALID_RECORD, "a transactional batch needs a producer id")
    if is_out_of_range:
        oldest_ms, newest_ms = now_ms - limits.before_ms_max, now_ms + limits.after_ms_max
        bad = yield from find_invalid_records(batch, RECORD_ERRORS_MAX, (oldest_ms, newest_ms))
        if bad:
            worst_ms = checked.newest_ms if checked.newest_ms > newest_ms else checked.oldest_ms
            text = (
                f"a timestamp is {clock_difference_text((worst_ms - now_ms) / 1000)} the gateway's "
                f"clock, and outside [{oldest_ms}, {newest_ms}]: check the producer's clock, or "
                "see message.timestamp.*.max.ms"
            )
            raise BadRecordsError(Code.INVALID_TIMESTAMP, text, bad)
    if lacks_keys:
        bad = yield from find_invalid_records(batch, RECORD_ERRORS_MAX, needs_keys=True)
        text = "Compacted topic cannot accept message without key"
        raise BadRecordsError(Code.INVALID_RECORD, text, bad)
    return checked

"""The handler for queries about partition offsets: start, end and lookup by timestamp.

Every response reflects all appends and trims that completed before the request arrived.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from msgspec import Struct

from corfu.errors import CorfuError, UnavailableError
from corfu.formats.batch_search import TIME_MAX, find_time
from corfu.formats.batches import BadBatchError
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.read_cache import LedPartition, ReadCache, find_led_partition
from corfu.gateway.kafka.broker.record_deletion import RecordDeletion
from corfu.gateway.kafka.broker.scheduler import WorkBudget
from corfu.gateway.kafka.messages import (
    DeleteRecordsRequest,
    DeleteRecordsResponse,
    DescribeProducersRequest,
    DescribeProducersResponse,
    ListOffsetsRequest,
    ListOffsetsResponse,
    OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse,
    RequestContext,
    RequestPipeline,
)
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.partitions import NO_TIME, Extent, IndexPage, LeafExtent
from corfu.messages import PartitionSeek

READ_COMMITTED = 1

LATEST, EARLIEST, MAX_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED = -1, -2, -3, -4, -5
"""The special timestamp values of ListOffsets."""

_SINCE_VERSION = {LATEST: 1, EARLIEST: 1, MAX_TIMESTAMP: 7, EARLIEST_LOCAL: 8, LATEST_TIERED: 9}

_TimestampAndOffset = tuple[int, int]
"""A record's timestamp and offset."""

_NOT_FOUND = NO_TIME, -1

_PARTITION_US = 10
"""Estimated cost of answering for one partition, apart from reading its records."""


class _Lookup(Struct, eq=False):
    """One partition of a ListOffsets request.

    Attributes:
        end: The end of the offsets that the client may see.
        start: The partition's first offset or, for a search, its first one on the units.
        archived: The result of the search in the archive.
    """

    led: LedPartition
    time_ms: int
    end: int
    response: ListOffsetsResponse.Partition
    start: int = 0
    archived: _TimestampAndOffset | None = None

    @property
    def is_search(self) -> bool:
        return self.time_ms not in (LATEST, EARLIEST, EARLIEST_LOCAL)

    @property
    def needs_units(self) -> bool:
        return self.archived is None or self.time_ms == MAX_TIMESTAMP

    def fail(self, error: RefusedError) -> None:
        response = self.response
        response.error_code, response.timestamp, response.offset = error.code, *_NOT_FOUND


class OffsetHandler:
    """Handles ListOffsets, DeleteRecords, DescribeProducers and OffsetForLeaderEpoch."""

    def __init__(self, broker: Broker, cache: ReadCache) -> None:
        self._broker = broker
        self._cache = cache

    async def list_offsets(
        self, request: ListOffsetsRequest, context: RequestContext
    ) -> ListOffsetsResponse:
        """Handle ListOffsets: find the start, the end, a timestamp, or the maximum timestamp."""
        await self._catch_up(each.name for each in request.topics)
        budget, topics, lookups = context.budget, [], list[_Lookup]()
        answered: dict[tuple[str, int], ListOffsetsResponse.Partition] = {}
        for topic in request.topics:
            await budget.spend(_PARTITION_US)
            parts = []
            for each in topic.partitions:
                await budget.spend(_PARTITION_US)
                number, time_ms = each.partition_index, each.timestamp
                if (part := answered.get((topic.name, number))) is not None:
                    # This also changes the partition's first answer, which is the same object.
                    part.error_code, part.timestamp, part.offset = Code.INVALID_REQUEST, *_NOT_FOUND
                elif time_ms < 0 and context.version < _SINCE_VERSION.get(time_ms, math.inf):
                    part = ListOffsetsResponse.Partition(number, Code.UNSUPPORTED_VERSION)
                else:
                    try:
                        led = self._require_led(topic.name, number)
                        part = ListOffsetsResponse.Partition(number, Code.NONE, *_NOT_FOUND)
                        end = _visible_end(led, request)
                        if time_ms == LATEST and end == led.partition.end:
                            part.offset = end
                        elif time_ms != LATEST_TIERED:
                            lookups.append(_Lookup(led, time_ms, end, part))
                    except RefusedError as error:
                        part = ListOffsetsResponse.Partition(number, error.code)
                parts.append(answered.setdefault((topic.name, number), part))
            topics.append(ListOffsetsResponse.Topic(topic.name, parts))
        lookups = _without_errors(lookups)
        if lookups and not await self._look_up_pipelined(lookups, context.pipeline):
            await self._look_up(lookups, budget)
        return ListOffsetsResponse(topics)

    async def delete_records(
        self, request: DeleteRecordsRequest, context: RequestContext
    ) -> DeleteRecordsResponse:
        """Handle DeleteRecords: delete the records below an offset in each partition."""
        await self._catch_up(each.name for each in request.topics)
        # Repetitions of a deletion share its write and its response.
        topics, responses = [], dict[tuple[str, int, int], DeleteRecordsResponse.Partition]()
        async for topic in context.budget.paced(request.topics, _PARTITION_US):
            parts = []
            async for each in context.budget.paced(topic.partitions, _PARTITION_US):
                part = DeleteRecordsResponse.Partition(number := each.partition_index)
                parts.append(responses.setdefault((topic.name, number, each.offset), part))
            topics.append(DeleteRecordsResponse.Topic(topic.name, parts))
        deletion = RecordDeletion(self._broker, self._cache, context.budget, request.timeout_ms)
        results = await deletion.run(list(responses))
        starts = await self._cache.read_starts([e for e in results if not isinstance(e, Code)])
        for result, response in zip(results, responses.values(), strict=True):
            if isinstance(result, Code):
                response.error_code = result
            elif isinstance(start := starts[result.key], RefusedError):
                response.error_code = start.code
            else:
                response.low_watermark = start
        return DeleteRecordsResponse(topics)

    async def describe_producers(
        self, request: DescribeProducersRequest, context: RequestContext
    ) -> DescribeProducersResponse:
        """Handle DescribeProducers: report each partition's idempotent producers."""
        await self._catch_up(each.name for each in request.topics)
        topics, seen = [], set()
        async for topic in context.budget.paced(request.topics, _PARTITION_US):
            parts = []
            async for number in context.budget.paced(topic.partition_indexes, _PARTITION_US):
                if (topic.name, number) not in seen:
                    seen.add((topic.name, number))
                    parts.append(self._producers(topic.name, number))
                    await context.budget.spend(len(parts[-1].active_producers))
            topics.append(DescribeProducersResponse.Topic(topic.name, parts))
        return DescribeProducersResponse(topics)

    async def end_of_epoch(
        self, request: OffsetForLeaderEpochRequest, context: RequestContext
    ) -> OffsetForLeaderEpochResponse:
        """Handle OffsetForLeaderEpoch: report that nothing was truncated, for any epoch."""
        await self._catch_up(each.topic for each in request.topics)
        response, topics = OffsetForLeaderEpochResponse.Partition, []
        async for topic in context.budget.paced(request.topics, _PARTITION_US):
            parts = [
                response(led, requested.partition)
                if isinstance(
                    led := find_led_partition(self._broker, topic.topic, requested.partition), Code
                )
                else response(
                    Code.NONE, requested.partition, requested.leader_epoch, led.partition.end
                )
                async for requested in context.budget.paced(topic.partitions, _PARTITION_US)
            ]
            topics.append(OffsetForLeaderEpochResponse.Topic(topic.topic, parts))
        return OffsetForLeaderEpochResponse(topics)

    async def _catch_up(self, topics: Iterable[str]) -> None:
        try:
            await self._broker.catch_up_on(topics)
        except UnavailableError as error:
            raise RefusedError(Code.NOT_LEADER_OR_FOLLOWER, str(error)) from error

    def _require_led(self, name: str, number: int) -> LedPartition:
        if isinstance(led := find_led_partition(self._broker, name, number), Code):
            raise RefusedError(led)
        return led

    async def _look_up_pipelined(
        self, lookups: Sequence[_Lookup], pipeline: RequestPipeline | None
    ) -> bool:
        """Answer for one evicted partition's start from a query for its topic, or return False.

        librdkafka sends a separate request for each partition, without waiting for responses.
        """
        if pipeline is None or len(lookups) > 1 or lookups[0].time_ms != EARLIEST:
            return False
        led, starts = lookups[0].led, pipeline.archived_starts
        first = next(led.partition.extents_from(led.partition.start), None)
        if not self._broker.has_evicted or first is None or first.at >= self._broker.trim_mark:
            return False
        # One byte of waiting requests for each partition bounds the work that may be wasted.
        count = len(led.topic.partitions)
        if led.key not in starts and count > 1 and len(starts) + count <= pipeline.bytes_left:
            keys = [(led.key[0], number) for number in range(count)]
            starts.update(zip(keys, await self._cache.archived.try_read_starts(keys), strict=True))
        if (start := starts.get(led.key)) is None:
            return False
        lookups[0].response.offset = max(start, self._cache.start(led))
        return True

    async def _look_up(self, lookups: Sequence[_Lookup], budget: WorkBudget) -> None:
        """Complete the responses. All partitions share each request to the archive or the units."""
        searches = [each for each in lookups if each.is_search]
        await self._read_starts(others := [each for each in lookups if not each.is_search])
        for each in _without_errors(others):
            each.response.offset = max(each.start, each.end if each.time_ms == LATEST else 0)
        while searches:
            trim_mark = self._broker.trim_mark
            await self._search_archive(searches)
            # An archiver skips deleted records itself, but the units may still have some.
            await self._read_starts([e for e in _without_errors(searches) if e.needs_units])
            await self._prefetch(searches := _without_errors(searches))
            outdated = []
            for lookup in searches:
                await self._finish_search(lookup, budget)
                # A search of the units misses the records that are evicted meanwhile.
                has_moved = trim_mark != self._broker.trim_mark and self._broker.has_evicted
                if has_moved and lookup.needs_units:
                    outdated.append(lookup)
            searches = _without_errors(outdated)

    async def _read_starts(self, lookups: Sequence[_Lookup]) -> None:
        starts = await self._cache.read_starts([each.led for each in lookups])
        for lookup in lookups:
            if isinstance(start := starts[lookup.led.key], RefusedError):
                lookup.fail(start)
            else:
                lookup.start = max(lookup.start, start)

    async def _search_archive(self, lookups: Sequence[_Lookup]) -> None:
        starts, seeks = await self._cache.read_units_starts([each.led for each in lookups]), {}
        for lookup in lookups:
            if isinstance(start := starts[lookup.led.key], RefusedError):
                lookup.fail(start)
                continue
            lookup.start, lookup.archived, first = start, None, lookup.led.partition.start
            if self._broker.has_evicted and first < start:
                time_ms = None if lookup.time_ms == MAX_TIMESTAMP else lookup.time_ms
                seeks[lookup] = PartitionSeek(*lookup.led.key, first, time_ms)
        results = await self._cache.archived.seek(list(seeks.values()))
        for lookup, found in zip(seeks, results, strict=True):
            if isinstance(found, CorfuError):
                lookup.fail(self._cache.storage_error(lookup.led, found))
            elif found.offset is not None:
                lookup.archived = found.time, found.offset

    async def _prefetch(self, lookups: Sequence[_Lookup]) -> None:
        """Load the first batch that each search on the units will need."""
        by_key = {each.led.key: each for each in lookups if each.needs_units}

        def first_needed(led: LedPartition) -> Extent | None:
            start, time_ms = by_key[led.key].start, by_key[led.key].time_ms
            if time_ms == MAX_TIMESTAMP:
                time_ms = max((e.newest_ms for e in led.partition.extents_from(start)), default=0)
            return next((e for e in self._cache.walk(led, start) if e.newest_ms >= time_ms), None)

        if len(by_key) > 1:
            await self._cache.prefetch([each.led for each in by_key.values()], first_needed)

    async def _finish_search(self, lookup: _Lookup, budget: WorkBudget) -> None:
        """Respond with the archive's result, unless the units have a better one."""
        led, start, time_ms, found = lookup.led, lookup.start, lookup.time_ms, lookup.archived
        await budget.spend(_PARTITION_US)
        try:
            if time_ms == MAX_TIMESTAMP:
                time_ms = max(0, await self._newest_ms(led, led.partition.extents(), start, budget))
            if found is None or found[0] < time_ms:
                extents = led.partition.extents()
                found = await self._first_at_or_after(led, extents, start, time_ms, budget)
        except RefusedError as error:
            lookup.fail(error)
        else:
            visible = found if found and found[1] < lookup.end else _NOT_FOUND
            lookup.response.timestamp, lookup.response.offset = visible

    async def _first_at_or_after(
        self,
        led: LedPartition,
        extents: Sequence[Extent],
        start: int,
        time_ms: int,
        budget: WorkBudget,
    ) -> _TimestampAndOffset | None:
        for extent in extents:
            if extent.end <= start or extent.newest_ms < time_ms:
                continue
            if isinstance(extent, IndexPage):
                children = await self._cache.read_page(led, extent)
                found = await self._first_at_or_after(led, children, start, time_ms, budget)
            else:
                found = await self._search_batch(led, extent, start, time_ms, budget)
            if found and found[0] >= time_ms:
                return found
        return None

    async def _newest_ms(
        self, led: LedPartition, extents: Sequence[Extent], start: int, budget: WorkBudget
    ) -> int:
        # An extent's timestamp is only an upper bound: its newest record may be deleted or lost.
        newest_ms = NO_TIME
        for extent in sorted(extents, key=lambda each: -each.newest_ms):
            if extent.end <= start or extent.newest_ms <= newest_ms:
                continue
            if isinstance(extent, IndexPage):
                children = await self._cache.read_page(led, extent)
                newest_ms = max(newest_ms, await self._newest_ms(led, children, start, budget))
            elif found := await self._search_batch(led, extent, start, TIME_MAX, budget):
                newest_ms = max(newest_ms, found[0])
        return newest_ms

    async def _search_batch(
        self, led: LedPartition, extent: LeafExtent, start: int, time_ms: int, budget: WorkBudget
    ) -> _TimestampAndOffset | None:
        """Apply `find_time` to an extent's records from `start` on; None if they are lost."""
        await budget.spend(_PARTITION_US)
        if (batch := await self._cache.read_batch(led, extent)) is None:
            return None
        try:
            search = find_time(batch, max(0, start - extent.offset), time_ms)
            index, found_ms = await budget.run_limited(search)
        except BadBatchError as error:
            raise self._cache.storage_error(led, error) from error
        return found_ms, extent.offset + index

    def _producers(self, name: str, number: int) -> DescribeProducersResponse.Partition:
        if isinstance(led := find_led_partition(self._broker, name, number), Code):
            return DescribeProducersResponse.Partition(number, led)
        producers = [
            DescribeProducersResponse.Producer(
                producer_id=id_,
                producer_epoch=producer.epoch,
                last_sequence=producer.last_sequence,
                last_timestamp=producer.seen_ms,
                current_txn_start_offset=led.partition.open.get(id_, -1),
            )
            for id_, producer in led.partition.producers.items()
        ]
        return DescribeProducersResponse.Partition(number, active_producers=producers)


def _visible_end(led: LedPartition, request: ListOffsetsRequest) -> int:
    is_read_committed = request.isolation_level == READ_COMMITTED
    return led.partition.last_stable_offset if is_read_committed else led.partition.end


def _without_errors(lookups: Iterable[_Lookup]) -> list[_Lookup]:
    return [each for each in lookups if each.response.error_code is Code.NONE]

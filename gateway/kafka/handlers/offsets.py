"""The handler for queries about partition offsets: start, end and lookup by timestamp.

Every response reflects all appends and trims that completed before the request arrived.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from corfu.errors import UnavailableError
from corfu.formats.batch_search import TIME_MAX, find_time
from corfu.formats.batches import BadBatchError
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.read_cache import LedPartition, ReadCache, find_led_partition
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
)
from corfu.gateway.kafka.state.commands import DeleteRecords
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.partitions import NO_TIME, Extent, IndexPage, LeafExtent

READ_COMMITTED = 1

LATEST, EARLIEST, MAX_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED = -1, -2, -3, -4, -5
"""The special timestamp values of ListOffsets."""

_SINCE_VERSION = {LATEST: 1, EARLIEST: 1, MAX_TIMESTAMP: 7, EARLIEST_LOCAL: 8, LATEST_TIERED: 9}

_TimestampAndOffset = tuple[int, int]
"""A record's timestamp and offset."""

_NOT_FOUND = NO_TIME, -1

_PARTITION_US = 10
"""Estimated cost of answering for one partition, apart from reading its records."""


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
        budget, topics = context.budget, []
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
                        found = await self._look_up(led, time_ms, request, budget)
                        part = ListOffsetsResponse.Partition(number, Code.NONE, *found)
                    except RefusedError as error:
                        part = ListOffsetsResponse.Partition(number, error.code)
                parts.append(answered.setdefault((topic.name, number), part))
            topics.append(ListOffsetsResponse.Topic(topic.name, parts))
        return ListOffsetsResponse(topics)

    async def delete_records(
        self, request: DeleteRecordsRequest, context: RequestContext
    ) -> DeleteRecordsResponse:
        """Handle DeleteRecords: hide records from Kafka clients. The archive frees their space."""
        await self._catch_up(each.name for each in request.topics)
        topics = []
        async for topic in context.budget.paced(request.topics, _PARTITION_US):
            parts = [
                await self._delete(topic.name, requested)
                async for requested in context.budget.paced(topic.partitions, _PARTITION_US)
            ]
            topics.append(DeleteRecordsResponse.Topic(topic.name, parts))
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

    async def _look_up(
        self, led: LedPartition, time_ms: int, request: ListOffsetsRequest, budget: WorkBudget
    ) -> _TimestampAndOffset:
        partition = led.partition
        if time_ms == LATEST_TIERED:
            return _NOT_FOUND
        end = (
            partition.last_stable_offset
            if request.isolation_level == READ_COMMITTED
            else partition.end
        )
        if time_ms == LATEST and end == partition.end:
            return NO_TIME, end
        start = await self._cache.read_start(led)
        if time_ms == LATEST:
            return NO_TIME, max(start, end)
        if time_ms in (EARLIEST, EARLIEST_LOCAL):
            return NO_TIME, start
        while True:
            trim_mark = self._broker.trim_mark
            found = await self._search(led, start, time_ms, budget)
            # A search of the units misses the records that are evicted meanwhile.
            if trim_mark == self._broker.trim_mark or not self._broker.has_evicted:
                return found if found and found[1] < end else _NOT_FOUND

    async def _search(
        self, led: LedPartition, start: int, time_ms: int, budget: WorkBudget
    ) -> _TimestampAndOffset | None:
        """Find a timestamp or the maximum timestamp, in the archive and then on the units."""
        units_start = max(start, await self._cache.read_units_start(led))
        has_archived = self._broker.has_evicted and start < units_start
        if time_ms == MAX_TIMESTAMP:
            time_ms = max(
                0, await self._newest_ms(led, led.partition.extents(), units_start, budget)
            )
            if has_archived and (newest := await self._search_archive(led, start, None)):
                time_ms = max(time_ms, newest[0])
        if has_archived and (found := await self._search_archive(led, start, time_ms)):
            return found
        extents = led.partition.extents()
        return await self._first_at_or_after(led, extents, units_start, time_ms, budget)

    async def _search_archive(
        self, led: LedPartition, start: int, time_ms: int | None
    ) -> _TimestampAndOffset | None:
        try:
            found = await self._cache.archived.seek(led.key, start, time_ms)
        except UnavailableError as error:
            raise self._cache.storage_error(led, error) from error
        return None if found.offset is None else (found.time, found.offset)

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

    async def _delete(
        self, name: str, requested: DeleteRecordsRequest.Partition
    ) -> DeleteRecordsResponse.Partition:
        response = DeleteRecordsResponse.Partition(requested.partition_index)
        try:
            led = self._require_led(name, requested.partition_index)
            policy = led.topic.configs.get("cleanup.policy", "delete")
            if led.topic.is_read_only or "delete" not in policy:
                response.error_code = Code.POLICY_VIOLATION
            else:
                response.error_code = await self._broker.write(
                    DeleteRecords(*led.key, requested.offset)
                )
            if response.error_code is Code.NONE:
                response.low_watermark = await self._cache.read_start(led)
        except RefusedError as error:
            response.error_code = error.code
        except UnavailableError:
            response.error_code = Code.NOT_LEADER_OR_FOLLOWER
        return response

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

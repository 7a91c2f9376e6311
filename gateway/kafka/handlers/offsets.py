"""The desk for questions about a partition's offsets: where it starts and ends, and by time.

Async over the books. Every answer counts all appends and trims that were over when it was asked.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

from corfu.batches import BadBatchError, open_batch
from corfu.errors import UnavailableError
from corfu.gateway.core.broker import Books
from corfu.gateway.core.read_cache import Led, Shelf, find_led
from corfu.gateway.kafka.messages import (
    Caller,
    DeleteRecordsRequest,
    DeleteRecordsResponse,
    DescribeProducersRequest,
    DescribeProducersResponse,
    ListOffsetsRequest,
    ListOffsetsResponse,
    OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse,
)
from corfu.gateway.state.commands import StartNote
from corfu.gateway.state.errors import Code, RefusedError
from corfu.gateway.state.partitions import NO_TIME, Leaf, Page, Piece

READ_COMMITTED = 1

LATEST, EARLIEST, NEWEST_TIME, EARLIEST_LOCAL, LATEST_TIERED = -1, -2, -3, -4, -5
"""What ListOffsets takes in place of a time."""

_SINCE_VERSION = {LATEST: 1, EARLIEST: 1, NEWEST_TIME: 7, EARLIEST_LOCAL: 8, LATEST_TIERED: 9}

_Found = tuple[int, int]
"""A record's time and offset."""

_NOT_FOUND = NO_TIME, -1


class OffsetDesk:
    """Answers ListOffsets, DeleteRecords, DescribeProducers and OffsetForLeaderEpoch."""

    def __init__(self, books: Books, shelf: Shelf) -> None:
        self._books = books
        self._shelf = shelf

    async def list_offsets(
        self, request: ListOffsetsRequest, caller: Caller
    ) -> ListOffsetsResponse:
        """Tell the start, the end, the first record from a time on, or that of the newest time."""
        await self._catch_up()
        named = Counter((t.name, p.partition_index) for t in request.topics for p in t.partitions)

        async def one(name: str, number: int, time_ms: int) -> ListOffsetsResponse.Partition:
            if named[name, number] > 1:
                return ListOffsetsResponse.Partition(number, Code.INVALID_REQUEST)
            if time_ms < 0 and caller.version < _SINCE_VERSION.get(time_ms, math.inf):
                return ListOffsetsResponse.Partition(number, Code.UNSUPPORTED_VERSION)
            try:
                found = await self._look_up(self._led(name, number), time_ms, request)
            except RefusedError as error:
                return ListOffsetsResponse.Partition(number, error.code)
            return ListOffsetsResponse.Partition(number, Code.NONE, *found)

        topics = []
        for topic in request.topics:
            parts = [
                await one(topic.name, p.partition_index, p.timestamp) for p in topic.partitions
            ]
            topics.append(ListOffsetsResponse.Topic(topic.name, parts))
        return ListOffsetsResponse(topics)

    async def delete_records(
        self, request: DeleteRecordsRequest, _caller: Caller
    ) -> DeleteRecordsResponse:
        """Hide the records below an offset from Kafka's clients. Only a trim frees their room."""
        await self._catch_up()
        topics = []
        for topic in request.topics:
            parts = [await self._delete(topic.name, asked) for asked in topic.partitions]
            topics.append(DeleteRecordsResponse.Topic(topic.name, parts))
        return DeleteRecordsResponse(topics)

    async def describe_producers(
        self, request: DescribeProducersRequest, _caller: Caller
    ) -> DescribeProducersResponse:
        """Tell what partitions remember of idempotent producers."""
        await self._catch_up()
        topics = []
        for topic in request.topics:
            parts = [self._producers(topic.name, number) for number in topic.partition_indexes]
            topics.append(DescribeProducersResponse.Topic(topic.name, parts))
        return DescribeProducersResponse(topics)

    async def end_of_epoch(
        self, request: OffsetForLeaderEpochRequest, _caller: Caller
    ) -> OffsetForLeaderEpochResponse:
        """Tell that nothing was truncated, whichever leader epoch a client has brought along."""
        await self._catch_up()
        answer, topics = OffsetForLeaderEpochResponse.Partition, []
        for topic in request.topics:
            parts = [
                answer(led, asked.partition)
                if isinstance(led := find_led(self._books, topic.topic, asked.partition), Code)
                else answer(Code.NONE, asked.partition, asked.leader_epoch, led.partition.end)
                for asked in topic.partitions
            ]
            topics.append(OffsetForLeaderEpochResponse.Topic(topic.topic, parts))
        return OffsetForLeaderEpochResponse(topics)

    async def _catch_up(self) -> None:
        try:
            await self._books.catch_up()
        except UnavailableError as error:
            raise RefusedError(Code.NOT_LEADER_OR_FOLLOWER, str(error)) from error

    def _led(self, name: str, number: int) -> Led:
        if isinstance(led := find_led(self._books, name, number), Code):
            raise RefusedError(led)
        return led

    async def _look_up(self, led: Led, time_ms: int, request: ListOffsetsRequest) -> _Found:
        partition = led.partition
        if time_ms == LATEST_TIERED:
            return _NOT_FOUND
        end = partition.stable if request.isolation_level == READ_COMMITTED else partition.end
        if time_ms == LATEST and end == partition.end:
            return NO_TIME, end
        start = await self._shelf.read_start(led)
        if time_ms == LATEST:
            return NO_TIME, max(start, end)
        if time_ms in (EARLIEST, EARLIEST_LOCAL):
            return NO_TIME, start
        if time_ms == NEWEST_TIME:
            time_ms = max(0, await self._newest_ms(led, partition.pieces(), start))
        found = await self._first_from(led, partition.pieces(), start, time_ms)
        return found if found and found[1] < end else _NOT_FOUND

    async def _first_from(
        self, led: Led, pieces: Sequence[Piece], start: int, time_ms: int
    ) -> _Found | None:
        for piece in pieces:
            if piece.end <= start or piece.newest_ms < time_ms:
                continue
            if isinstance(piece, Page):
                listed = await self._shelf.read_page(led, piece)
                found = await self._first_from(led, listed, start, time_ms)
            else:
                times = await self._times(led, piece, start)
                found = next((each for each in times if each[0] >= time_ms), None)
            if found:
                return found
        return None

    async def _newest_ms(self, led: Led, pieces: Sequence[Piece], start: int) -> int:
        # What a piece says is only a bound: its newest record may be deleted, or lost.
        newest_ms = NO_TIME
        for piece in sorted(pieces, key=lambda each: -each.newest_ms):
            if piece.end <= start or piece.newest_ms <= newest_ms:
                continue
            if isinstance(piece, Page):
                own_ms = await self._newest_ms(led, await self._shelf.read_page(led, piece), start)
            else:
                own_ms, _ = max(await self._times(led, piece, start), default=_NOT_FOUND)
            newest_ms = max(newest_ms, own_ms)
        return newest_ms

    async def _times(self, led: Led, piece: Leaf, start: int) -> list[_Found]:
        batch = await self._shelf.read_batch(led, piece)
        try:
            records = enumerate([] if batch is None else open_batch(batch), piece.offset)
        except BadBatchError as error:
            raise self._shelf.refusal(led, error) from error
        return [(record.time_ms, offset) for offset, record in records if offset >= start]

    async def _delete(
        self, name: str, asked: DeleteRecordsRequest.Partition
    ) -> DeleteRecordsResponse.Partition:
        answer = DeleteRecordsResponse.Partition(asked.partition_index)
        try:
            led = self._led(name, asked.partition_index)
            if "delete" not in led.topic.configs.get("cleanup.policy", "delete"):
                answer.error_code = Code.POLICY_VIOLATION
            else:
                answer.error_code = await self._books.write(StartNote(*led.key, asked.offset))
            if answer.error_code is Code.NONE:
                answer.low_watermark = await self._shelf.read_start(led)
        except RefusedError as error:
            answer.error_code = error.code
        except UnavailableError:
            answer.error_code = Code.NOT_LEADER_OR_FOLLOWER
        return answer

    def _producers(self, name: str, number: int) -> DescribeProducersResponse.Partition:
        if isinstance(led := find_led(self._books, name, number), Code):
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

"""SubscribeToShard: repeated reads of a shard, which are pushed to the client as events."""

from __future__ import annotations

from collections.abc import AsyncGenerator

from msgspec.structs import replace

from corfu.cluster.rights import Operation, QuotaKind
from corfu.gateway.core.kinesis_rows import shard_id
from corfu.gateway.core.subscription_rights import SubscriptionRights
from corfu.gateway.kinesis.calls import KinesisCall, KinesisReply, end_dry_run
from corfu.gateway.kinesis.errors import ErrorType, KinesisError
from corfu.gateway.kinesis.followers import StreamFollower
from corfu.gateway.kinesis.positions import ShardIterator, gap_number
from corfu.gateway.kinesis.requests import SubscribeToShardInput
from corfu.gateway.kinesis.service import KinesisService, KinesisStream
from corfu.gateway.kinesis.shards import find_shard
from corfu.types import Offset

from .consumers import ConsumerName, claim_consumer
from .reads import PAGE_RECORDS_MAX, ShardPage, first_iterator, read_page

SUBSCRIPTION_S = 300.0
SUBSCRIPTIONS_MAX = 4096
_HEARTBEAT_S = 4.5
"""The longest time between events. Clients expect one every 5 seconds."""
_HEARTBEAT_STEP_S = 0.125
"""Heartbeats are due at multiples of this time, because they are cheaper when sent together."""
_CONFIRMED_S = 1.0
"""The heartbeats of idle streams share one confirmed tail for this long."""
_EVENT_BYTES_MAX = 1 << 20

ShardEvents = AsyncGenerator[KinesisReply, None]


async def subscribe_to_shard(
    service: KinesisService, call: KinesisCall, request: SubscribeToShardInput
) -> ShardEvents:
    """Validate a subscription, and return its events. Competing subscriptions are all served."""
    consumer = ConsumerName.of_arn(request.consumer_arn)
    call.caller.require(Operation.READ, consumer.stream)
    stream, tail = await service.find(consumer.stream, call.deadline)
    rights = await SubscriptionRights.load(service.log, call.caller, stream.name)
    consumer.find(stream.row, rights, Operation.READ)
    start = request.starting_position
    iterator = await first_iterator(service, call, stream, request.shard_id, start, tail)
    if service.followers.subscriptions >= SUBSCRIPTIONS_MAX:
        text = f"this gateway already serves {SUBSCRIPTIONS_MAX:,} subscriptions: use another one"
        raise KinesisError(ErrorType.LIMIT_EXCEEDED, text)
    end_dry_run(request.dry_run)
    await claim_consumer(service, call, stream, consumer, rights)
    return _events(service, call, stream, consumer, rights, iterator, tail)


async def _events(
    service: KinesisService,
    call: KinesisCall,
    stream: KinesisStream,
    consumer: ConsumerName,
    rights: SubscriptionRights,
    iterator: ShardIterator,
    tail: Offset,
) -> ShardEvents:
    log = service.log
    heartbeat_at = log.internals.now()
    ends_at, read_row = heartbeat_at + SUBSCRIPTION_S, None
    with service.followers.subscribed(stream.in_log, tail) as follower:
        while (now := log.internals.now()) < ends_at:
            tail, is_due = max(tail, follower.end), now >= heartbeat_at
            if service.catalog.offset < tail:
                await service.catalog.reach(tail, log.internals.deadline(None))
            call.caller.require(Operation.READ, stream.name)
            consumer.find(row := service.current(stream), rights, Operation.READ)
            delay_s = call.caller.delay_s(QuotaKind.FETCH)
            page = ShardPage(iterator, 0 if delay_s else PAGE_RECORDS_MAX, _EVENT_BYTES_MAX)
            # Without new offsets, only a new row can end the shard.
            if iterator.offset < tail or row is not read_row:
                await read_page(service, call, stream, page, tail)
                is_open = find_shard(row.shards, shard_id(iterator.shard)).end is None
                read_row = row if is_open else None
            iterator = page.iterator
            if page.children is not None:
                # KCL accepts child shards only in an event without a continuation number.
                yield page.reply()
                return
            if page.records or is_due:
                continuation = gap_number(iterator.shard, *iterator.position)
                yield page.reply() | {"ContinuationSequenceNumber": continuation}
                heartbeat_at = log.internals.now() + _HEARTBEAT_S
                heartbeat_at -= heartbeat_at % _HEARTBEAT_STEP_S
            wait_s = max(0.0, min(heartbeat_at, ends_at) - log.internals.now())
            if delay_s:
                # A remainder below the resolution of the clock would never pass.
                await log.endpoint.sleep(max(0.001, min(delay_s, wait_s)))
            elif iterator.offset >= tail:
                # A timer may fire a millisecond early, which would cost another turn of this loop.
                await follower.wait_beyond(tail, wait_s + 0.002)
                if follower.end <= tail:
                    iterator, tail = await _skip_idle(service, follower, iterator, tail)
            await service.turns.wait("event")


async def _skip_idle(
    service: KinesisService, follower: StreamFollower, iterator: ShardIterator, tail: Offset
) -> tuple[ShardIterator, Offset]:
    """Return the iterator and the tail for a heartbeat, which reads nothing of an idle stream.

    The iterator must have reached `tail` and `follower.end`.
    """
    internals, catalog = service.log.internals, service.catalog
    if (idle_until := follower.idle_until()) is None:
        return iterator, await catalog.catch_up(internals.deadline(None))
    if internals.now() >= catalog.confirmed_at + _CONFIRMED_S:
        # A gateway that is cut off from the cluster must not report that it is current.
        await catalog.catch_up(internals.deadline(None))
    tail = max(tail, min(idle_until, catalog.offset))
    return (replace(iterator, offset=tail, index=0) if iterator.offset < tail else iterator), tail

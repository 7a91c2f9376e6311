"""Handlers of the commands that consumers and readers send.

A command without a response is ignored if its consumer is unknown: the gateway may have closed the
consumer while the command was on its way.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence

from corfu.cluster.rights import Operation
from corfu.gateway.core.subscription_rights import SubscriptionRights
from corfu.gateway.pulsar.delivery.subscription import PulsarSubscription
from corfu.gateway.pulsar.protocol.errors import (
    ProtocolError,
    PulsarError,
    ServerError,
    not_allowed,
)
from corfu.gateway.pulsar.protocol.message_ids import (
    EARLIEST,
    LATEST,
    MessageId,
    acknowledged_mask,
    mark_delete_id,
)
from corfu.gateway.pulsar.protocol.names import parse_topic
from corfu.gateway.pulsar.protocol.wire import (
    ACK_CUMULATIVE,
    POSITION_EARLIEST,
    Command,
    Proto,
    SubType,
)
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.session import Session
from corfu.gateway.pulsar.topics.batch_reader import Start
from corfu.gateway.pulsar.topics.topic import LoadedTopic
from corfu.keys import Role
from corfu.types import Position

from .consumers import Consumer
from .creation import open_topic

Work = Coroutine[object, object, None]

MESSAGE_IDS_MAX = 100_000
"""Limit on the ids in one command, which is handled in one turn. Most clients send up to 1,000."""


def handle_subscribe(service: PulsarService, session: Session, request: Proto) -> Work | None:
    """Serve Subscribe. The id is taken at once, so that a CloseConsumer behind it finds it."""
    consumer = Consumer(service, session, parse_topic(request.topic), request)
    if (old := session.consumer(consumer.id, Consumer)) is not None:
        # The client's earlier request has timed out. It has discarded what it has received since.
        old.detach()
    session.consumers[consumer.id] = consumer
    return _subscribe(service, consumer, request)


async def _subscribe(service: PulsarService, consumer: Consumer, request: Proto) -> None:
    session, caller, stream = consumer.session, consumer.session.caller, consumer.stream
    partition, subscription = max(consumer.topic.partition, 0), None
    try:
        rights = await SubscriptionRights.load(service.log, caller, stream)
        may_create = request.force_topic_creation
        topic = await open_topic(service, caller, consumer.topic, may_create=may_create)
        may_register = (
            request.durable
            and request.HasField("schema")
            and caller.allows(Operation.WRITE, stream)
            and await _is_unused(service, topic)
        )
        await service.schemas.for_consumer(stream, request, may_register=may_register)
        subscriptions = service.subscriptions(topic)
        if request.read_compacted:
            consumer.view = await subscriptions.compacted_view(partition)
        start = _start_of(request, service.wall_ms())
        name = request.subscription
        if caller.role is Role.READER:
            # A refused client must not create the subscription on this partition.
            await subscriptions.check_key(name, caller)
        subscription = await subscriptions.open(
            partition, name, start, is_durable=request.durable, rights=rights
        )
        await subscriptions.check_key(name, caller, joins=True)
        topic.check_open()
        consumer.check_open()
        # The owner or the rules may have changed while the subscription was being stored.
        rights.require(Operation.READ, subscription.name, subscription.owner)
        dispatcher = subscription.check(consumer)
    except BaseException:
        consumer.detach()
        if subscription is not None:
            subscription.end_if_unused()
        raise
    session.send(Command.SUCCESS, request_id=request.request_id)
    consumer.subscription = subscription
    subscription.attach(consumer, dispatcher)


async def _is_unused(service: PulsarService, topic: LoadedTopic) -> bool:
    """Return True for a topic that Pulsar created, and that has no client, schema or message."""
    return topic.row.is_managed and not (
        topic.has_clients
        or await service.schemas.versions(topic.stream.name)
        or await service.subscriptions(topic).has_messages()
    )


def _start_of(request: Proto, now_ms: int) -> Start:
    """Return where the subscription of a Subscribe command starts, if it is new."""
    if seconds := request.start_message_rollback_duration_sec:
        return max(0, now_ms - 1000 * int(seconds))
    if not request.durable and request.HasField("start_message_id"):
        return _first_id(request.start_message_id)
    return EARLIEST if request.initial_position == POSITION_EARLIEST else LATEST


def _first_id(id_: Proto) -> MessageId:
    """Return a message's id, or that of its first chunk."""
    first = id_.first_chunk_message_id if id_.HasField("first_chunk_message_id") else id_
    return MessageId(first.ledger_id, first.entry_id)


def handle_flow(service: PulsarService, session: Session, request: Proto) -> None:
    """Serve Flow."""
    if (consumer := session.consumer(request.consumer_id, Consumer)) is not None:
        consumer.permits += request.message_permits
        if consumer.subscription is not None:
            consumer.subscription.wake()


def handle_ack(service: PulsarService, session: Session, request: Proto) -> Work | None:
    """Serve Ack. A receipt, if the client asks for one, follows once the ack is durable."""
    if request.HasField("txnid_most_bits"):
        raise not_allowed("acknowledgements within transactions are not supported")
    wants_receipt = request.HasField("request_id")
    try:
        consumer = session.require_consumer(request.consumer_id, Consumer)
        subscription = consumer.attached()
        _acknowledge(consumer, subscription, request)
    except PulsarError:
        if wants_receipt:
            raise
        # As on Pulsar, the connection stays open, and the messages remain unacknowledged.
        service.counts["refused"] += 1
        return None
    return _send_receipt(session, subscription, request) if wants_receipt else None


def _acknowledge(consumer: Consumer, subscription: PulsarSubscription, request: Proto) -> None:
    is_cumulative = request.ack_type == ACK_CUMULATIVE
    if is_cumulative and consumer.type in (SubType.SHARED, SubType.KEY_SHARED):
        raise not_allowed(f"a {consumer.type} subscription has no cumulative acknowledgements")
    whole, ids = [], _within_limit(request.message_id)
    if is_cumulative and len(ids) > 1:
        ids = [max(ids, key=lambda id_: (id_.ledger_id, id_.entry_id, not id_.ack_set))]
    for id_ in ids:
        if is_cumulative:
            subscription.ack_through(id_.ledger_id, id_.entry_id, acknowledged_mask(id_.ack_set))
        elif id_.ack_set:
            subscription.ack(id_.ledger_id, id_.entry_id, acknowledged_mask(id_.ack_set))
        else:
            whole.append(Position(id_.ledger_id, id_.entry_id))
    subscription.ack_all(whole)


def _within_limit(ids: Sequence[Proto]) -> Sequence[Proto]:
    """Return a command's message ids. Raises ProtocolError, because it may have no response."""
    if len(ids) > MESSAGE_IDS_MAX:
        raise ProtocolError(
            f"a command lists {len(ids):,} message ids, and the limit is {MESSAGE_IDS_MAX:,}"
        )
    return ids


async def _send_receipt(session: Session, subscription: PulsarSubscription, ack: Proto) -> None:
    await subscription.wait_until_stored()
    session.send(Command.ACK_RESPONSE, consumer_id=ack.consumer_id, request_id=ack.request_id)


def handle_redeliver(service: PulsarService, session: Session, request: Proto) -> None:
    """Serve RedeliverUnacknowledgedMessages."""
    consumer = session.consumer(request.consumer_id, Consumer)
    if consumer is not None and consumer.subscription is not None:
        if request.HasField("consumer_epoch"):
            consumer.epoch = max(consumer.epoch or 0, request.consumer_epoch)
        ids = _within_limit(request.message_ids)
        positions = [Position(id_.ledger_id, id_.entry_id) for id_ in ids]
        consumer.subscription.redeliver(consumer, positions)


async def handle_seek(service: PulsarService, session: Session, request: Proto) -> None:
    """Serve Seek. The subscription's consumers are closed before the response."""
    subscription = session.require_consumer(request.consumer_id, Consumer).attached()
    if request.HasField("message_id"):
        # Java seeks into a batch by naming the messages that it still wants.
        ack_set = request.message_id.ack_set
        acknowledged = acknowledged_mask(ack_set) if any(ack_set) else 0
        await subscription.reset(_first_id(request.message_id), acknowledged)
    elif request.HasField("message_publish_time"):
        await subscription.reset(request.message_publish_time)
    else:
        raise not_allowed("Seek needs a message id or a publish time")
    session.send(Command.SUCCESS, request_id=request.request_id)


async def handle_get_last_message_id(
    service: PulsarService, session: Session, request: Proto
) -> None:
    """Serve GetLastMessageId, from which readers decide whether a message is available."""
    consumer = session.require_consumer(request.consumer_id, Consumer)
    subscription, partition = consumer.attached(), consumer.topic.partition
    last = await subscription.reader.last_message_id(consumer.view)
    mark = mark_delete_id(subscription.queue.first_unfinished, last)
    session.send(
        Command.GET_LAST_MESSAGE_ID_RESPONSE,
        request_id=request.request_id,
        last_message_id={
            "ledger_id": last.ledger,
            "entry_id": last.entry,
            "partition": partition,
            "batch_index": last.batch_index,
        },
        consumer_mark_delete_position={"ledger_id": mark.ledger, "entry_id": mark.entry},
    )


async def handle_consumer_stats(service: PulsarService, session: Session, request: Proto) -> None:
    """Serve ConsumerStats."""
    consumer = session.require_consumer(request.consumer_id, Consumer)
    backlog, stats = await consumer.attached().backlog(), consumer.stats()
    session.send(
        Command.CONSUMER_STATS_RESPONSE,
        request_id=request.request_id,
        msg_rate_out=stats["msgRateOut"],
        msg_throughput_out=stats["msgThroughputOut"],
        consumer_name=consumer.name,
        available_permits=max(consumer.permits, 0),
        unacked_messages=stats["unackedMessages"],
        address=session.address,
        connected_since=stats["connectedSince"],
        type=str(consumer.type),
        msg_backlog=backlog,
    )


def handle_close_consumer(service: PulsarService, session: Session, request: Proto) -> Work:
    """Serve CloseConsumer. The response follows once the consumer's acks are durable."""
    subscription = None
    if (consumer := session.consumer(request.consumer_id, Consumer)) is not None:
        subscription = consumer.subscription
        consumer.detach()

    async def respond() -> None:
        if subscription is not None and subscription.stored is not None:
            await subscription.wait_until_stored()
        session.send(Command.SUCCESS, request_id=request.request_id)

    return respond()


async def handle_unsubscribe(service: PulsarService, session: Session, request: Proto) -> None:
    """Serve Unsubscribe. Unless it is forced, the subscription must have no other consumer."""
    consumer = session.require_consumer(request.consumer_id, Consumer)
    rights = await SubscriptionRights.load(service.log, session.caller, consumer.stream)
    subscription = consumer.attached()
    rights.require(Operation.DELETE, subscription.name, subscription.owner)
    if len(subscription.consumers) > 1 and not request.force:
        text = (
            "Unconnected or shared consumer attempting to unsubscribe: close the other "
            f"{len(subscription.consumers) - 1} consumers of {subscription.name!r}, or force it"
        )
        raise PulsarError(ServerError.METADATA_ERROR, text)
    consumer.detach()
    await subscription.remove()
    session.send(Command.SUCCESS, request_id=request.request_id)


HANDLERS: dict[Command, Callable[[PulsarService, Session, Proto], Work | None]] = {
    Command.FLOW: handle_flow,
    Command.ACK: handle_ack,
    Command.REDELIVER_UNACKNOWLEDGED_MESSAGES: handle_redeliver,
    Command.SEEK: handle_seek,
    Command.GET_LAST_MESSAGE_ID: handle_get_last_message_id,
    Command.CONSUMER_STATS: handle_consumer_stats,
    Command.CLOSE_CONSUMER: handle_close_consumer,
    Command.UNSUBSCRIBE: handle_unsubscribe,
}
"""The handlers of the commands that name a consumer."""

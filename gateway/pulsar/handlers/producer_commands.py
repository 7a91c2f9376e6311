"""Handlers of the commands Producer, Send and CloseProducer."""

from __future__ import annotations

from collections.abc import Coroutine
from contextlib import suppress

from corfu.client.directory.gateway_level import check_large_allowed
from corfu.cluster.rights import Operation
from corfu.errors import UsageError
from corfu.gateway.core.partition_quota import check_write
from corfu.gateway.core.subscription_rights import SubscriptionRights
from corfu.gateway.pulsar.protocol.errors import PulsarError, not_allowed, not_ready
from corfu.gateway.pulsar.protocol.message_ids import EARLIEST
from corfu.gateway.pulsar.protocol.names import parse_topic
from corfu.gateway.pulsar.protocol.wire import AccessMode, Buffer, Command, Proto
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.session import Session, check_attachment
from corfu.gateway.pulsar.topics.topic import LoadedTopic
from corfu.messages import is_removable
from corfu.refusals import GuardedStreamError, MirrorCopyError

from .creation import open_topic
from .producers import Producer, ProducerPhase, TopicProducers


def handle_producer(
    service: PulsarService, session: Session, request: Proto
) -> Coroutine[object, object, None]:
    """Serve Producer. The id is taken at once, so that a CloseProducer behind it finds it."""
    if request.producer_access_mode not in tuple(AccessMode):
        raise not_allowed(f"unknown producer access mode {request.producer_access_mode}")
    check_attachment("producer", request.producer_name, request.metadata)
    if (old := session.producer(request.producer_id, Producer)) is not None:
        # The client's earlier request has timed out, or it has missed a CloseProducer.
        old.detach()
    name = request.producer_name or service.new_producer_name()
    producer = Producer(session, parse_topic(request.topic), request, name)
    session.producers[producer.id] = producer
    return _create(service, producer, request)


async def _create(service: PulsarService, producer: Producer, request: Proto) -> None:
    session, reply = producer.session, {"request_id": request.request_id}

    def on_waiting() -> None:
        session.send(
            Command.PRODUCER_SUCCESS, producer_name=producer.name, producer_ready=False, **reply
        )

    try:
        topic = await open_topic(service, session.caller, producer.topic)
        await check_write(service.catalog.registry, session.caller.principal, topic.stream.name)
        await _make_appendable(service, topic)
        producer.large_refusal = await _large_refusal(service)
        schema_version = await service.schemas.for_producer(producer.stream, request)
        if subscription := request.initial_subscription_name:
            await _create_subscription(service, topic, producer, subscription)
        await topic.part(TopicProducers).add(producer, on_waiting)
    except BaseException:
        producer.detach()
        raise
    producer.phase = ProducerPhase.READY
    session.send(
        Command.PRODUCER_SUCCESS,
        producer_name=producer.name,
        last_sequence_id=producer.sequence_ids.highest,
        schema_version=schema_version,
        topic_epoch=None if producer.mode is AccessMode.SHARED else producer.epoch,
        **reply,
    )


async def _create_subscription(
    service: PulsarService, topic: LoadedTopic, producer: Producer, name: str
) -> None:
    """Create a producer's initial subscription. An existing one is left to its owner."""
    caller, partition = producer.session.caller, producer.partition
    caller.require(Operation.READ, producer.stream)
    rights = await SubscriptionRights.load(service.log, caller, producer.stream)
    subscriptions = service.subscriptions(topic)
    exists = name in subscriptions.names(partition)
    await subscriptions.open(partition, name, EARLIEST, rights=None if exists else rights)


async def _make_appendable(service: PulsarService, topic: LoadedTopic) -> None:
    """Keep the stream from being removed with a Kafka topic. Refuse tables and copies."""
    log, stream = service.log, topic.stream
    if (guarded := log.directory.guarded.get(stream.name)) and not is_removable(guarded):
        raise not_allowed(f"{topic.name} is a table, which Pulsar can only read")
    try:
        (id_,) = await log.internals.backend.stream_ids(
            (stream.name,), log.internals.deadline(None), create=True
        )
        await log.directory.check_not_copy(id_, log.internals.deadline(None))
    except (GuardedStreamError, MirrorCopyError) as error:
        raise not_allowed(str(error)) from error
    if id_ != stream.id:
        topic.close("its stream was removed")
        raise not_ready(f"the stream of {topic.name} was removed")


async def _large_refusal(service: PulsarService) -> str | None:
    """Ask in advance: a refused append would close the topic, and its client would repeat it."""
    try:
        await check_large_allowed(service.log.directory, service.log.internals.deadline(None))
    except UsageError as error:
        return str(error)
    return None


def handle_send(service: PulsarService, session: Session, request: Proto, body: Buffer) -> None:
    """Serve Send. One that follows the broker's CloseProducer is dropped: the client repeats it."""
    producer = session.producer(request.producer_id, Producer)
    if producer is not None and producer.phase is ProducerPhase.READY and producer.owner:
        producer.owner.send(producer, request, body)


def handle_close_producer(
    service: PulsarService, session: Session, request: Proto
) -> Coroutine[object, object, None]:
    """Serve CloseProducer. The response follows the receipts of the producer's sends."""
    if (producer := session.producer(request.producer_id, Producer)) is not None:
        producer.detach()

    async def respond() -> None:
        if producer is not None and producer.owner is not None:
            with suppress(PulsarError):
                await producer.owner.wait_for_sends(producer)
        session.send(Command.SUCCESS, request_id=request.request_id)

    return respond()

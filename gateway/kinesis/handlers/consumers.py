"""Registering, describing and listing the consumers of enhanced fan-out."""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from corfu.cluster.rights import Operation
from corfu.gateway.core.kinesis_rows import ConsumerRow, StreamRow
from corfu.gateway.core.subscription_rights import SubscriptionRights
from corfu.gateway.kinesis import requests as r
from corfu.gateway.kinesis.calls import KinesisCall, KinesisReply, resource_of
from corfu.gateway.kinesis.errors import (
    ErrorType,
    KinesisError,
    check_limit,
    invalid_argument,
    not_found,
)
from corfu.gateway.kinesis.positions import decode_token, encode_token
from corfu.gateway.kinesis.rows import with_tags
from corfu.gateway.kinesis.service import KinesisService, KinesisStream

CONSUMERS_MAX = 50
_PAGE_MAX = 100


class ConsumerName(NamedTuple):
    """A consumer as a request names it. An ARN includes the time of its registration."""

    stream: str
    name: str
    created_s: str | None = None

    @classmethod
    def of_arn(cls, arn: str) -> ConsumerName:
        """Parse a validated ARN of a consumer."""
        stream, _, rest = resource_of(arn).partition("/consumer/")
        name, _, created_s = rest.partition(":")
        return cls(stream, name, created_s)

    def find(self, row: StreamRow, rights: SubscriptionRights, operation: Operation) -> ConsumerRow:
        """Return the consumer, if the client may perform the operation. Raises KinesisError."""
        found = row.consumers.get(self.name)
        rights.require(operation, self.name, None if found is None else found.owner)
        if found is None or self.created_s not in (None, str(found.created_ms // 1000)):
            raise not_found(f"consumer {self.name} of stream {self.stream}")
        return found


async def register_consumer(
    service: KinesisService, call: KinesisCall, request: r.RegisterStreamConsumerInput
) -> KinesisReply:
    """Serve RegisterStreamConsumer. The consumer is active when the request returns."""
    name = call.authorized_arn(request.stream_arn, Operation.READ)
    stream, _ = await service.find(name, call.deadline)
    rights = await SubscriptionRights.load(service.log, call.caller, stream.name)
    consumer = request.consumer_name
    new = ConsumerRow(service.wall_ms(), with_tags({}, request.tags or {}))

    def register(row: StreamRow) -> StreamRow:
        old = row.consumers.get(consumer)
        owner = rights.claim(consumer, None if old is None else old.owner)
        if old is not None:
            text = f"consumer {consumer} of stream {name} already exists"
            raise KinesisError(ErrorType.IN_USE, text)
        check_limit(len(row.consumers) + 1, CONSUMERS_MAX, "consumers")
        return replace(row, consumers=row.consumers | {consumer: replace(new, owner=owner)})

    await service.update(stream, register, call.deadline)
    return {"Consumer": _description(call, name, consumer, new)}


async def deregister_consumer(
    service: KinesisService, call: KinesisCall, request: r.DeregisterStreamConsumerInput
) -> KinesisReply:
    """Serve DeregisterStreamConsumer."""
    consumer = _authorized_consumer(call, request, Operation.READ)
    stream, _ = await service.find(consumer.stream, call.deadline)
    rights = await SubscriptionRights.load(service.log, call.caller, stream.name)

    def deregister(row: StreamRow) -> StreamRow:
        consumer.find(row, rights, Operation.DELETE)
        others = {name: each for name, each in row.consumers.items() if name != consumer.name}
        return replace(row, consumers=others)

    await service.update(stream, deregister, call.deadline)
    return {}


async def describe_consumer(
    service: KinesisService, call: KinesisCall, request: r.DescribeStreamConsumerInput
) -> KinesisReply:
    """Serve DescribeStreamConsumer."""
    consumer = _authorized_consumer(call, request, Operation.DESCRIBE)
    stream, _ = await service.find(consumer.stream, call.deadline)
    rights = await SubscriptionRights.load(service.log, call.caller, stream.name)
    found = consumer.find(stream.row, rights, Operation.DESCRIBE)
    description = _description(call, stream.name, consumer.name, found)
    return {"ConsumerDescription": description | {"StreamARN": call.stream_arn(stream.name)}}


async def list_consumers(
    service: KinesisService, call: KinesisCall, request: r.ListStreamConsumersInput
) -> KinesisReply:
    """Serve ListStreamConsumers. It omits the consumers that the client may not describe."""
    name = call.authorized_arn(request.stream_arn, Operation.DESCRIBE)
    token, cluster = request.next_token, service.log.cluster
    after = "" if token is None else decode_token(token, str, cluster, "NextToken")
    stream, _ = await service.find(name, call.deadline)
    rights = await SubscriptionRights.load(service.log, call.caller, stream.name)
    consumers = stream.row.consumers
    names = sorted(
        each
        for each, row in consumers.items()
        if each > after and rights.allows(Operation.DESCRIBE, each, row.owner)
    )
    page = names[: request.max_results or _PAGE_MAX]
    return {
        "Consumers": [_description(call, name, each, consumers[each]) for each in page],
        **({"NextToken": encode_token(page[-1], cluster)} if len(page) < len(names) else {}),
    }


async def claim_consumer(
    service: KinesisService,
    call: KinesisCall,
    stream: KinesisStream,
    consumer: ConsumerName,
    rights: SubscriptionRights,
) -> None:
    """Store the owner that a consumer has once the client subscribes to it, if that changes."""

    def claim(row: StreamRow) -> StreamRow:
        old = consumer.find(row, rights, Operation.READ)
        new = replace(old, owner=rights.claim(consumer.name, old.owner))
        return replace(row, consumers=row.consumers | {consumer.name: new})

    if claim(stream.row) != stream.row:
        await service.update(stream, claim, call.deadline)


def _authorized_consumer(
    call: KinesisCall, request: r.ConsumerRequest, operation: Operation
) -> ConsumerName:
    stream = None if request.stream_arn is None else resource_of(request.stream_arn)
    if request.consumer_arn is not None:
        found = ConsumerName.of_arn(request.consumer_arn)
        if stream not in (None, found.stream) or request.consumer_name not in (None, found.name):
            raise invalid_argument("ConsumerARN contradicts StreamARN or ConsumerName")
    elif stream is not None and request.consumer_name is not None:
        found = ConsumerName(stream, request.consumer_name)
    else:
        raise invalid_argument("the request needs a ConsumerARN, or StreamARN and ConsumerName")
    call.caller.require(operation, found.stream)
    return found


def _description(call: KinesisCall, stream: str, name: str, row: ConsumerRow) -> KinesisReply:
    return {
        "ConsumerName": name,
        "ConsumerARN": f"{call.stream_arn(stream)}/consumer/{name}:{row.created_ms // 1000}",
        "ConsumerStatus": "ACTIVE",
        "ConsumerCreationTimestamp": call.encoding.timestamp(row.created_ms),
    }

"""The tags of streams and of consumers."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from corfu.cluster.rights import Operation
from corfu.gateway.core.kinesis_rows import StreamRow
from corfu.gateway.core.subscription_rights import SubscriptionRights
from corfu.gateway.kinesis import requests as r
from corfu.gateway.kinesis.calls import KinesisCall, KinesisReply, resource_of
from corfu.gateway.kinesis.rows import with_tags
from corfu.gateway.kinesis.service import KinesisService

from .consumers import ConsumerName


async def add_tags(
    service: KinesisService, call: KinesisCall, request: r.AddTagsToStreamInput
) -> KinesisReply:
    """Serve AddTagsToStream."""
    name = call.authorized_name(request, Operation.ALTER_CONFIGS)
    return await _change(service, call, name, None, request.tags, ())


async def remove_tags(
    service: KinesisService, call: KinesisCall, request: r.RemoveTagsFromStreamInput
) -> KinesisReply:
    """Serve RemoveTagsFromStream."""
    name = call.authorized_name(request, Operation.ALTER_CONFIGS)
    return await _change(service, call, name, None, {}, request.tag_keys)


async def list_tags(
    service: KinesisService, call: KinesisCall, request: r.ListTagsForStreamInput
) -> KinesisReply:
    """Serve ListTagsForStream."""
    name = call.authorized_name(request, Operation.DESCRIBE_CONFIGS)
    stream, _ = await service.find(name, call.deadline)
    tags = _listed(stream.row.tags, request.exclusive_start_tag_key or "")
    page = tags[: request.limit]
    return {"Tags": page, "HasMoreTags": len(page) < len(tags)}


async def tag_resource(
    service: KinesisService, call: KinesisCall, request: r.TagResourceInput
) -> KinesisReply:
    """Serve TagResource."""
    resource = _authorized_resource(call, request.resource_arn, Operation.ALTER_CONFIGS)
    return await _change(service, call, *resource, request.tags, ())


async def untag_resource(
    service: KinesisService, call: KinesisCall, request: r.UntagResourceInput
) -> KinesisReply:
    """Serve UntagResource."""
    resource = _authorized_resource(call, request.resource_arn, Operation.ALTER_CONFIGS)
    return await _change(service, call, *resource, {}, request.tag_keys)


async def list_resource_tags(
    service: KinesisService, call: KinesisCall, request: r.ListTagsForResourceInput
) -> KinesisReply:
    """Serve ListTagsForResource."""
    name, consumer = _authorized_resource(call, request.resource_arn, Operation.DESCRIBE_CONFIGS)
    stream, _ = await service.find(name, call.deadline)
    if consumer is None:
        return {"Tags": _listed(stream.row.tags)}
    rights = await SubscriptionRights.load(service.log, call.caller, stream.name)
    return {"Tags": _listed(consumer.find(stream.row, rights, Operation.DESCRIBE).tags)}


def _authorized_resource(
    call: KinesisCall, arn: str, operation: Operation
) -> tuple[str, ConsumerName | None]:
    """Return the stream of an ARN, and the consumer if it names one."""
    resource = resource_of(arn)
    consumer = ConsumerName.of_arn(arn) if "/consumer/" in resource else None
    name = resource if consumer is None else consumer.stream
    call.caller.require(operation, name)
    return name, consumer


def _listed(tags: Mapping[str, str], after: str = "") -> list[KinesisReply]:
    return [{"Key": key, "Value": value} for key, value in sorted(tags.items()) if key > after]


async def _change(
    service: KinesisService,
    call: KinesisCall,
    name: str,
    consumer: ConsumerName | None,
    added: Mapping[str, str],
    removed: Collection[str],
) -> KinesisReply:
    rights = await SubscriptionRights.load(service.log, call.caller, name)

    def changed(tags: Mapping[str, str]) -> dict[str, str]:
        return with_tags({key: value for key, value in tags.items() if key not in removed}, added)

    def change(row: StreamRow) -> StreamRow:
        if consumer is None:
            return replace(row, tags=changed(row.tags))
        old = consumer.find(row, rights, Operation.READ)
        new = replace(old, tags=changed(old.tags))
        return replace(row, consumers=row.consumers | {consumer.name: new})

    stream, _ = await service.find(name, call.deadline)
    await service.update(stream, change, call.deadline)
    return {}

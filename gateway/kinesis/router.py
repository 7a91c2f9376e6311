"""The supported operations, each with the class of its request and its handler."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, get_type_hints

from .calls import KinesisCall, KinesisReply
from .errors import ErrorType, KinesisError
from .handlers import (
    aws_features,
    consumers,
    puts,
    reads,
    retention,
    shards,
    streams,
    subscriptions,
    tags,
)
from .requests import KinesisRequest
from .service import KinesisService

TARGET_PREFIX = "Kinesis_20131202."

_Handler = Callable[
    [KinesisService, KinesisCall, Any], Awaitable[KinesisReply | subscriptions.ShardEvents]
]

_PUT_BODY_BYTES_MAX = 16 << 20
"""Room for the largest put in base64, and for its partition keys as JSON escapes."""
_BODY_BYTES_MAX = 1 << 20

_ALTERNATIVES = {
    "StartStreamEncryption": "use the encryption type NONE, and encrypt the servers' disks",
    "PutResourcePolicy": "give rights to a tenant's key instead (see `corfu key`)",
}
"""Advice for the unsupported operations that Terraform may send for a stream."""


class KinesisRoute(NamedTuple):
    """How one operation is served. Its handler checks the caller's rights."""

    name: str
    request: type[KinesisRequest]
    handler: _Handler
    body_bytes_max: int


def _route(handler: _Handler) -> KinesisRoute:
    *_, request, _reply = get_type_hints(handler).values()
    name = request.__name__.removesuffix("Input")
    limit = _PUT_BODY_BYTES_MAX if name.startswith("PutRecord") else _BODY_BYTES_MAX
    return KinesisRoute(name, request, handler, limit)


_HANDLERS: tuple[_Handler, ...] = (
    aws_features.disable_monitoring,
    aws_features.stop_encryption,
    aws_features.update_warm_throughput,
    consumers.deregister_consumer,
    consumers.describe_consumer,
    consumers.list_consumers,
    consumers.register_consumer,
    puts.put_record,
    puts.put_records,
    reads.get_records,
    reads.get_shard_iterator,
    retention.decrease_retention,
    retention.increase_retention,
    shards.list_shards,
    shards.merge_shards,
    shards.split_shard,
    shards.update_shard_count,
    streams.create_stream,
    streams.delete_stream,
    streams.describe_limits,
    streams.describe_stream,
    streams.describe_stream_summary,
    streams.list_streams,
    streams.update_max_record_size,
    streams.update_stream_mode,
    subscriptions.subscribe_to_shard,
    tags.add_tags,
    tags.list_resource_tags,
    tags.list_tags,
    tags.remove_tags,
    tags.tag_resource,
    tags.untag_resource,
)

ROUTES = {route.name: route for route in map(_route, _HANDLERS)}


def find_route(target: str) -> KinesisRoute:
    """Return the route for the header `x-amz-target`. Raises KinesisError."""
    name = target.removeprefix(TARGET_PREFIX)
    if name != target and name in ROUTES:
        return ROUTES[name]
    if name == target:
        text = f"this is a Kinesis endpoint: x-amz-target must be {TARGET_PREFIX}OPERATION"
    else:
        text = f"this gateway does not support the operation {name[:100]}"
        if name in _ALTERNATIVES:
            text += f": {_ALTERNATIVES[name]}"
    raise KinesisError(ErrorType.UNKNOWN_OPERATION, text)

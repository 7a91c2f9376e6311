"""Creating, describing, listing and deleting streams, and changing their settings."""

from __future__ import annotations

from msgspec.structs import replace

from corfu.cluster.rights import Operation
from corfu.errors import AccessError, LimitError, UsageError
from corfu.gateway.core.catalog_entries import Interface
from corfu.gateway.core.kinesis_rows import RECORD_KIB_MIN, THIS_ENTRY, StreamRow
from corfu.gateway.kinesis import requests as r
from corfu.gateway.kinesis.calls import KinesisCall, KinesisReply
from corfu.gateway.kinesis.errors import ErrorType, KinesisError, invalid_argument
from corfu.gateway.kinesis.positions import decode_token, encode_token
from corfu.gateway.kinesis.rows import DEFAULT_ROW, DEFAULT_SHARDS, with_tags
from corfu.gateway.kinesis.service import KinesisService, KinesisStream
from corfu.gateway.kinesis.shards import OPEN_SHARDS_MAX, uniform_shards
from corfu.messages import STREAMS_MAX, name_problem

from .retention import retention_hours
from .shards import describe_shard, shard_allowance

_NAME_CHARACTERS_MAX = 128
_PAGE_MAX = 100
_REPORTED_SHARDS_MAX = 1_000_000


async def create_stream(
    service: KinesisService, call: KinesisCall, request: r.CreateStreamInput
) -> KinesisReply:
    """Serve CreateStream. The stream is active when the request returns."""
    name, deadline = request.stream_name, call.deadline
    call.caller.require(Operation.CREATE, name)
    new = _first_row(request, service.wall_ms())

    async def create(old: StreamRow | None) -> StreamRow:
        found = await service.registry.ownership(name, deadline)
        is_free = found.is_free or (old is not None and old.is_deleted)
        if not (
            is_free or (old is None and await service.registry.is_deleted_topic(found, deadline))
        ):
            raise KinesisError(ErrorType.IN_USE, f"stream {name} already exists")
        allowance.take(name, len(new.shards))
        return replace(new, is_managed=found.is_owned_after_creation(Interface.KINESIS))

    async def undo(_old: StreamRow | None) -> StreamRow:
        return _deleted(DEFAULT_ROW)

    async with shard_allowance(service, call) as allowance:
        # The row comes first. Without it, the stream would appear with the default shards.
        await service.catalog.update(name, create, deadline)
        try:
            await service.create_in_log(name, deadline)
        except LimitError as error:
            await service.catalog.update(name, undo, deadline)
            raise KinesisError(ErrorType.LIMIT_EXCEEDED, str(error)) from error
    return {}


def _first_row(request: r.CreateStreamInput, time_ms: int) -> StreamRow:
    if problem := name_problem(request.stream_name):
        raise invalid_argument(problem)
    if request.record_distribution_strategy == "AUTO":
        raise invalid_argument(
            "the RecordDistributionStrategy AUTO is not supported: use USER_PARTITION_KEY"
        )
    mode = request.stream_mode_details
    return StreamRow(
        start=THIS_ENTRY,
        created_ms=time_ms,
        shards=uniform_shards(request.shard_count or DEFAULT_SHARDS, THIS_ENTRY, time_ms),
        mode=mode.stream_mode if mode else "PROVISIONED" if request.shard_count else "ON_DEMAND",
        record_kib_max=request.max_record_size_in_kib or RECORD_KIB_MIN,
        tags=with_tags({}, request.tags or {}),
    )


def _deleted(row: StreamRow) -> StreamRow:
    return replace(DEFAULT_ROW, is_deleted=True, is_managed=row.is_managed)


async def delete_stream(
    service: KinesisService, call: KinesisCall, request: r.DeleteStreamInput
) -> KinesisReply:
    """Serve DeleteStream."""
    name = call.authorized_name(request, Operation.DELETE)
    stream, tail = await service.find(name, call.deadline)

    def delete(row: StreamRow) -> StreamRow:
        if row.consumers and not request.enforce_consumer_deletion:
            text = f"stream {name} has consumers: deregister them, or set EnforceConsumerDeletion"
            raise KinesisError(ErrorType.IN_USE, text)
        return _deleted(row)

    delete(stream.row)
    actor = service.registry.actor(is_admin=call.caller.is_admin)
    try:
        # The records go first: once the row is written, the name may belong to a new stream.
        await service.registry.delete_records(name, actor, tail, call.deadline)
    except AccessError:
        raise
    except UsageError as error:
        raise KinesisError(ErrorType.IN_USE, str(error)) from error
    await service.update(stream, delete, call.deadline)
    return {}


async def describe_stream(
    service: KinesisService, call: KinesisCall, request: r.DescribeStreamInput
) -> KinesisReply:
    """Serve DescribeStream."""
    stream, _ = await service.find(call.authorized_name(request, Operation.DESCRIBE), call.deadline)
    horizon = await service.trim_horizon(stream, call.deadline)
    after, limit = (
        request.exclusive_start_shard_id or "",
        min(request.limit or _PAGE_MAX, _PAGE_MAX),
    )
    shards = [each for each in stream.row.shards if each.id > after and not each.ends_by(horizon)]
    description = await _description(service, call, stream) | {
        "Shards": list(map(describe_shard, shards[:limit])),
        "HasMoreShards": len(shards) > limit,
    }
    return {"StreamDescription": description}


async def describe_stream_summary(
    service: KinesisService, call: KinesisCall, request: r.DescribeStreamSummaryInput
) -> KinesisReply:
    """Serve DescribeStreamSummary."""
    stream, _ = await service.find(call.authorized_name(request, Operation.DESCRIBE), call.deadline)
    description = await _description(service, call, stream) | {
        "OpenShardCount": stream.row.open_shards,
        "ConsumerCount": len(stream.row.consumers),
        "MaxRecordSizeInKiB": stream.row.record_kib_max,
    }
    return {"StreamDescriptionSummary": description}


def _summary(call: KinesisCall, name: str, row: StreamRow) -> KinesisReply:
    return {
        "StreamName": name,
        "StreamARN": call.stream_arn(name),
        "StreamStatus": "ACTIVE",
        "StreamModeDetails": {"StreamMode": row.mode},
        "StreamCreationTimestamp": call.encoding.timestamp(row.created_ms),
    }


async def _description(
    service: KinesisService, call: KinesisCall, stream: KinesisStream
) -> KinesisReply:
    return _summary(call, stream.name, stream.row) | {
        "RetentionPeriodHours": await retention_hours(service, stream, call.deadline),
        "EnhancedMonitoring": [{"ShardLevelMetrics": []}],
        "EncryptionType": "NONE",
    }


async def _visible_streams(service: KinesisService, call: KinesisCall) -> dict[str, StreamRow]:
    """Return the streams that the caller may describe, sorted by name."""
    await service.catalog.catch_up(call.deadline)
    found = dict.fromkeys(await service.log.streams(), DEFAULT_ROW)
    found |= {n: row for n, row in service.catalog.rows().items() if n in found or row.is_managed}
    return {
        name: row
        for name, row in sorted(found.items())
        if len(name) <= _NAME_CHARACTERS_MAX
        and not row.is_deleted
        and call.caller.allows(Operation.DESCRIBE, name)
    }


async def list_streams(
    service: KinesisService, call: KinesisCall, request: r.ListStreamsInput
) -> KinesisReply:
    """Serve ListStreams."""
    after, cluster = request.exclusive_start_stream_name or "", service.log.cluster
    if request.next_token is not None:
        after = decode_token(request.next_token, str, cluster, "NextToken")
    streams = await _visible_streams(service, call)
    names = [name for name in streams if name > after]
    page = names[: min(request.limit or _PAGE_MAX, _PAGE_MAX)]
    has_more = len(page) < len(names)
    return {
        "StreamNames": page,
        "StreamSummaries": [_summary(call, name, streams[name]) for name in page],
        "HasMoreStreams": has_more,
        **({"NextToken": encode_token(page[-1], cluster)} if has_more else {}),
    }


async def describe_limits(
    service: KinesisService, call: KinesisCall, _request: r.DescribeLimitsInput
) -> KinesisReply:
    """Serve DescribeLimits. For a key with a quota, the open shards are what that counts."""
    rows, quota = (await _visible_streams(service, call)).values(), call.caller.partitions_max
    limit = OPEN_SHARDS_MAX * STREAMS_MAX if quota is None else quota
    async with shard_allowance(service, call) as allowance:
        used = sum(row.open_shards for row in rows) if quota is None else allowance.used
    return {
        "ShardLimit": min(limit, _REPORTED_SHARDS_MAX),
        "OpenShardCount": min(used, _REPORTED_SHARDS_MAX),
        "OnDemandStreamCount": sum(row.mode == "ON_DEMAND" for row in rows),
        "OnDemandStreamCountLimit": STREAMS_MAX,
    }


async def update_max_record_size(
    service: KinesisService, call: KinesisCall, request: r.UpdateMaxRecordSizeInput
) -> KinesisReply:
    """Serve UpdateMaxRecordSize."""
    name = call.authorized_arn(request.stream_arn, Operation.ALTER_CONFIGS)
    kib = request.max_record_size_in_kib
    stream, _ = await service.find(name, call.deadline)
    await service.update(stream, lambda row: replace(row, record_kib_max=kib), call.deadline)
    return {}


async def update_stream_mode(
    service: KinesisService, call: KinesisCall, request: r.UpdateStreamModeInput
) -> KinesisReply:
    """Serve UpdateStreamMode."""
    mode = request.stream_mode_details.stream_mode
    name = call.authorized_arn(request.stream_arn, Operation.ALTER_CONFIGS)
    stream, _ = await service.find(name, call.deadline)
    await service.update(stream, lambda row: replace(row, mode=mode), call.deadline)
    return {}

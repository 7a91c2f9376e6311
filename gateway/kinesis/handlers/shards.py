"""ListShards, SplitShard, MergeShards and UpdateShardCount."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import assert_never

from msgspec import Struct
from msgspec.structs import replace

from corfu.cluster.rights import Operation
from corfu.gateway.core.kinesis_rows import Shard, StreamRow, shard_id
from corfu.gateway.core.partition_quota import (
    PartitionAllowance,
    PartitionQuotaError,
    partition_allowance,
)
from corfu.gateway.kinesis.calls import KinesisCall, KinesisReply
from corfu.gateway.kinesis.errors import ErrorType, KinesisError, invalid_argument
from corfu.gateway.kinesis.positions import decode_token, encode_token, gap_number
from corfu.gateway.kinesis.requests import (
    ListShardsInput,
    MergeShardsInput,
    ShardFilter,
    SplitShardInput,
    StreamRequest,
    UpdateShardCountInput,
)
from corfu.gateway.kinesis.service import KinesisService, missing_stream
from corfu.gateway.kinesis.shards import Resharding, find_shard
from corfu.types import Offset

_PAGE_SHARDS_MAX = 1000


class _ShardsToken(Struct, frozen=True, array_like=True):
    """A listing that continues after the shard `after`. Its filter's time is in milliseconds."""

    name: str
    start: Offset | None
    after: str
    filter: ShardFilter


async def list_shards(
    service: KinesisService, call: KinesisCall, request: ListShardsInput
) -> KinesisReply:
    """Serve ListShards."""
    if request.next_token is None:
        token = _first_token(call, request)
    else:
        token = decode_token(request.next_token, _ShardsToken, service.log.cluster, "NextToken")
        if request.stream_name not in (None, token.name):
            raise invalid_argument("the NextToken belongs to another stream")
        call.caller.require(Operation.DESCRIBE, token.name)
    stream, _ = await service.find(token.name, call.deadline)
    created = request.stream_creation_timestamp
    if token.start not in (None, stream.row.start) or (
        created is not None and abs(call.encoding.time_ms(created) - stream.row.created_ms) >= 1000
    ):
        raise missing_stream(token.name)
    horizon = await service.trim_horizon(stream, call.deadline)
    shards = [e for e in _filtered(stream.row.shards, token.filter, horizon) if e.id > token.after]
    page = shards[: min(request.max_results or _PAGE_SHARDS_MAX, _PAGE_SHARDS_MAX)]
    reply: KinesisReply = {"Shards": list(map(describe_shard, page))}
    if len(page) < len(shards):
        rest = replace(token, start=stream.row.start, after=page[-1].id)
        reply["NextToken"] = encode_token(rest, service.log.cluster)
    return reply


def describe_shard(shard: Shard) -> KinesisReply:
    """Return a shard as ListShards and DescribeStream report it."""
    numbers = {"StartingSequenceNumber": gap_number(shard.number, shard.start)}
    if shard.end is not None:
        numbers["EndingSequenceNumber"] = gap_number(shard.number, shard.end)
    fields = ("ParentShardId", "AdjacentParentShardId")
    return {
        "ShardId": shard.id,
        **dict(zip(fields, map(shard_id, shard.parents), strict=False)),
        "HashKeyRange": hash_key_range(shard),
        "SequenceNumberRange": numbers,
    }


def hash_key_range(shard: Shard) -> KinesisReply:
    """Return a shard's `HashKeyRange`, whose end is inclusive."""
    return {"StartingHashKey": str(shard.first_hash), "EndingHashKey": str(shard.end_hash - 1)}


def _first_token(call: KinesisCall, request: ListShardsInput) -> _ShardsToken:
    name = call.authorized_name(request, Operation.DESCRIBE)
    given = request.shard_filter or ShardFilter(type="FROM_TRIM_HORIZON")
    if (given.type == "AFTER_SHARD_ID") != (given.shard_id is not None):
        raise invalid_argument("a ShardFilter has a ShardId exactly if its type is AFTER_SHARD_ID")
    if given.type.endswith("TIMESTAMP") != (given.timestamp is not None):
        raise invalid_argument(
            "a ShardFilter has a Timestamp exactly if its type is AT_TIMESTAMP or FROM_TIMESTAMP"
        )
    time_ms = min(call.encoding.time_ms(given.timestamp or 0), 10**14)
    after = max(request.exclusive_start_shard_id or "", given.shard_id or "")
    return _ShardsToken(name, None, after, replace(given, timestamp=time_ms))


def _filtered(shards: Sequence[Shard], filter_: ShardFilter, horizon: Offset) -> list[Shard]:
    kept = [each for each in shards if not each.ends_by(horizon)]
    # An earlier time stands for the trim horizon.
    horizon_ms = max(each.start_ms for each in kept if each is kept[0] or each.start <= horizon)
    time_ms = max(filter_.timestamp or 0, horizon_ms)
    since = [each for each in kept if each.end_ms is None or each.end_ms >= time_ms]
    match filter_.type:
        case "AFTER_SHARD_ID" | "FROM_TRIM_HORIZON":
            return kept
        case "AT_TRIM_HORIZON":
            return [each for each in kept if each.start <= horizon]
        case "AT_LATEST":
            return [each for each in kept if each.end is None]
        case "AT_TIMESTAMP":
            return [each for each in since if each.start_ms <= time_ms]
        case "FROM_TIMESTAMP":
            return since
        case _:
            assert_never(filter_.type)


async def split_shard(
    service: KinesisService, call: KinesisCall, request: SplitShardInput
) -> KinesisReply:
    """Serve SplitShard."""

    def split(resharding: Resharding, row: StreamRow) -> None:
        shard = find_shard(row.shards, request.shard_to_split)
        resharding.split(shard, int(request.new_starting_hash_key))

    await _reshard(service, call, request, split)
    return {}


async def merge_shards(
    service: KinesisService, call: KinesisCall, request: MergeShardsInput
) -> KinesisReply:
    """Serve MergeShards."""

    def merge(resharding: Resharding, row: StreamRow) -> None:
        ids = request.shard_to_merge, request.adjacent_shard_to_merge
        resharding.merge(*(find_shard(row.shards, each) for each in ids))

    await _reshard(service, call, request, merge)
    return {}


async def update_shard_count(
    service: KinesisService, call: KinesisCall, request: UpdateShardCountInput
) -> KinesisReply:
    """Serve UpdateShardCount."""
    target = request.target_shard_count
    name, before = await _reshard(service, call, request, lambda r, _: r.make_uniform(target))
    return {
        "StreamName": name,
        "StreamARN": call.stream_arn(name),
        "CurrentShardCount": before,
        "TargetShardCount": target,
    }


@asynccontextmanager
async def shard_allowance(
    service: KinesisService, call: KinesisCall
) -> AsyncIterator[PartitionAllowance]:
    """Like `partition_allowance`, but with Kinesis's error for an exceeded quota."""
    try:
        async with partition_allowance(service.registry, call.caller.principal) as allowance:
            yield allowance
    except PartitionQuotaError as error:
        raise KinesisError(ErrorType.LIMIT_EXCEEDED, str(error)) from error


async def _reshard(
    service: KinesisService,
    call: KinesisCall,
    request: StreamRequest,
    apply: Callable[[Resharding, StreamRow], None],
) -> tuple[str, int]:
    """Store a resharding. Return the stream's name, and how many shards were open before."""
    stream, _ = await service.find(call.authorized_name(request, Operation.ALTER), call.deadline)
    horizon = await service.trim_horizon(stream, call.deadline)
    before = 0

    def change(row: StreamRow) -> StreamRow:
        nonlocal before
        before, resharding = row.open_shards, Resharding(row.shards, service.wall_ms())
        apply(resharding, row)
        new = replace(row, shards=resharding.result(horizon))
        if new != row:
            allowance.take(stream.name, new.open_shards)
        return new

    async with shard_allowance(service, call) as allowance:
        await service.update(stream, change, call.deadline)
    return stream.name, before

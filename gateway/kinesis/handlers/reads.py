"""GetShardIterator and GetRecords, and the reading of a shard, which subscriptions use too."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from contextlib import nullcontext
from operator import itemgetter

from msgspec import Struct, field
from msgspec.structs import replace

from corfu.cluster.rights import Operation, QuotaKind
from corfu.gateway.core.chunks import seek_stream
from corfu.gateway.core.kinesis_rows import Shard, shard_id
from corfu.gateway.kinesis import requests as r
from corfu.gateway.kinesis.calls import KinesisCall, KinesisReply, end_dry_run, resource_of
from corfu.gateway.kinesis.chunks import DecodedEntry
from corfu.gateway.kinesis.errors import invalid_argument
from corfu.gateway.kinesis.positions import (
    ShardIterator,
    decode_token,
    encode_token,
    parse_sequence_number,
    record_number,
)
from corfu.gateway.kinesis.service import KinesisService, KinesisStream, missing_stream
from corfu.gateway.kinesis.shards import find_shard
from corfu.text.display import clock_difference_text
from corfu.types import Offset, Position

from .shards import hash_key_range

PAGE_RECORDS_MAX = 10_000
_PAGE_BYTES_MAX = 10 << 20
_PAGE_S = 1.0
"""A read returns after this time, even if it has found no record of its shard."""

_WRITER_SKEW_MS = 60_000
"""The search for a time starts this much earlier, because the clocks of writers differ."""
_CLIENT_SKEW_MS = 15 * 60_000


class ShardPage(Struct):
    """Consecutive records of a shard.

    Attributes:
        iterator: The position after everything that was examined.
        records_left: How many more records fit.
        bytes_left: How many more bytes fit. The first record always does.
        records: The records, in the form of a response.
        size_bytes: The size of their data and keys.
        behind_ms: The age of the last examined entry; 0 exactly if the read reached its end.
        children: The shard's children if it has ended, and otherwise None.
    """

    iterator: ShardIterator
    records_left: int
    bytes_left: int
    records: list[KinesisReply] = field(default_factory=list)
    size_bytes: int = 0
    behind_ms: int = 0
    children: list[KinesisReply] | None = None

    def reply(self) -> KinesisReply:
        """Return the fields that GetRecords and SubscribeToShard have in common."""
        children = {} if self.children is None else {"ChildShards": self.children}
        return {"Records": self.records, "MillisBehindLatest": self.behind_ms, **children}


async def get_shard_iterator(
    service: KinesisService, call: KinesisCall, request: r.GetShardIteratorInput
) -> KinesisReply:
    """Serve GetShardIterator."""
    stream, tail = await service.find(call.authorized_name(request, Operation.READ), call.deadline)
    start = r.StartingPosition(
        type=request.shard_iterator_type,
        sequence_number=request.starting_sequence_number,
        timestamp=request.timestamp,
    )
    iterator = await first_iterator(service, call, stream, request.shard_id, start, tail)
    end_dry_run(request.dry_run)
    return {"ShardIterator": encode_token(iterator, service.log.cluster)}


async def first_iterator(
    service: KinesisService,
    call: KinesisCall,
    stream: KinesisStream,
    shard_id_: str,
    start: r.StartingPosition,
    tail: Offset,
) -> ShardIterator:
    """Resolve a starting position. LATEST is resolved now, so that no later record is missed."""
    shard, time_ms = find_shard(stream.row.shards, shard_id_), 0
    if start.type.endswith("SEQUENCE_NUMBER") != (start.sequence_number is not None):
        raise invalid_argument(
            "a sequence number is required for AT_SEQUENCE_NUMBER and AFTER_SEQUENCE_NUMBER, and "
            "not allowed for the other types"
        )
    if start.sequence_number is not None:
        after = start.type == "AFTER_SEQUENCE_NUMBER"
        position = parse_sequence_number(start.sequence_number, shard, tail, after=after)
    elif start.type == "AT_TIMESTAMP":
        if start.timestamp is None:
            raise invalid_argument("the type AT_TIMESTAMP needs a Timestamp")
        time_ms = call.encoding.time_ms(start.timestamp)
        if time_ms > service.wall_ms() + _CLIENT_SKEW_MS:
            difference = clock_difference_text((time_ms - service.wall_ms()) / 1000)
            raise invalid_argument(
                f"the Timestamp {start.timestamp} is in the future, {difference} the gateway"
            )
        time = max(0, time_ms - _WRITER_SKEW_MS) / 1000
        position = Position(await seek_stream(service.log, stream.in_log.id, time), 0)
    else:
        position = Position(tail if start.type == "LATEST" else shard.start, 0)
    position = max(position, Position(shard.start, 0))
    return ShardIterator(
        stream.name, stream.in_log.id, stream.row.start, shard.number, *position, time_ms
    )


async def get_records(
    service: KinesisService, call: KinesisCall, request: r.GetRecordsInput
) -> KinesisReply:
    """Serve GetRecords."""
    cluster = service.log.cluster
    iterator = decode_token(request.shard_iterator, ShardIterator, cluster, "ShardIterator")
    call.caller.require(Operation.READ, iterator.name)
    if request.stream_arn is not None and resource_of(request.stream_arn) != iterator.name:
        raise invalid_argument("the ShardIterator does not belong to the stream in StreamARN")
    call.check_quota(QuotaKind.FETCH)
    stream, tail = await service.find(iterator.name, call.deadline)
    if (stream.in_log.id, stream.row.start) != (iterator.stream, iterator.start):
        raise missing_stream(iterator.name)
    if iterator.offset > tail:
        raise invalid_argument("invalid ShardIterator: it is beyond the end of the log")
    end_dry_run(request.dry_run)
    page = ShardPage(iterator, request.limit or PAGE_RECORDS_MAX, _PAGE_BYTES_MAX)
    await read_page(service, call, stream, page, tail, service.read_semaphore)
    if page.children is not None:
        return page.reply()
    return page.reply() | {"NextShardIterator": encode_token(page.iterator, cluster)}


async def read_page(
    service: KinesisService,
    call: KinesisCall,
    stream: KinesisStream,
    page: ShardPage,
    tail: Offset,
    limit: asyncio.Semaphore | None = None,
) -> None:
    """Fill a page with the records below `tail`, which the catalog must have reached.

    Only an empty page waits for a writer, and meanwhile it leaves `limit` to other readers.
    """
    while True:
        async with limit or nullcontext():
            is_held = await _fill_page(service, call, stream, page, tail)
        if page.records or not is_held:
            return
        await service.cache.chunk_at(stream.in_log, page.iterator.position, tail, waits=True)


async def _fill_page(
    service: KinesisService, call: KinesisCall, stream: KinesisStream, page: ShardPage, tail: Offset
) -> bool:
    """Add records to an empty page. Return True if it ends at an offset that a writer holds."""
    log, row = service.log, service.current(stream)
    shard = find_shard(row.shards, shard_id(page.iterator.shard))
    end = tail if shard.end is None else shard.end
    start = max(
        page.iterator.position, (shard.start, 0), (log.internals.backend.known.trim_mark, 0)
    )
    offset, index = Offset(start[0]), start[1]
    examined_ms, full_at, is_held = service.wall_ms(), None, False
    until = log.internals.now() + _PAGE_S
    while offset < end and full_at is None and log.internals.now() < until:
        position = Position(offset, index)
        chunk = await service.cache.chunk_at(stream.in_log, position, end, waits=False)
        if is_held := chunk.end == position:
            break
        for entry in chunk.entries_from(offset):
            if entry.offset >= end:
                break
            examined_ms = entry.time_ms
            first = index if entry.offset == offset else 0
            if (full_at := _add_records(page, call, shard, entry, first)) is not None:
                break
        offset, index = full_at or min(chunk.end, Position(end, 0))
    page.iterator = replace(page.iterator, offset=offset, index=index)
    page.behind_ms = 0 if offset >= end else max(1, service.wall_ms() - examined_ms)
    if shard.ends_by(offset):
        page.children = [_child(each) for each in row.shards if shard.number in each.parents]
    service.counts["records_read"] += len(page.records)
    service.counts["bytes_read"] += page.size_bytes
    call.caller.charge(QuotaKind.FETCH, page.size_bytes)
    return is_held


def _add_records(
    page: ShardPage, call: KinesisCall, shard: Shard, entry: DecodedEntry, first: int
) -> Position | None:
    """Add an entry's records from an index on. Return the position of one that does not fit."""
    if entry.time_ms < page.iterator.time_ms:
        return None
    offset, number, low, high = entry.offset, shard.number, shard.first_hash, shard.end_hash
    records = entry.records[bisect_left(entry.records, first, key=itemgetter(1)) :]
    own = [each for each in records if low <= each[0] < high]
    if own and page.iterator.time_ms:
        # Later records are returned even if their writers' clocks were behind.
        page.iterator = replace(page.iterator, time_ms=0)
    timestamp, found = call.encoding.timestamp(entry.time_ms), page.records
    for _, index, key, data in own:
        size_bytes = len(key) + len(data)
        if not page.records_left or (found and size_bytes > page.bytes_left):
            return Position(offset, index)
        page.records_left -= 1
        page.bytes_left -= size_bytes
        page.size_bytes += size_bytes
        found.append(
            {
                "SequenceNumber": record_number(number, offset, index),
                "ApproximateArrivalTimestamp": timestamp,
                "Data": data,
                "PartitionKey": key,
            }
        )
    return None


def _child(shard: Shard) -> KinesisReply:
    return {
        "ShardId": shard.id,
        "ParentShards": list(map(shard_id, shard.parents)),
        "HashKeyRange": hash_key_range(shard),
    }

"""PutRecord and PutRecords."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from corfu.client.appends.packing import chunks
from corfu.cluster.rights import Operation, QuotaKind
from corfu.config import ENTRY_BYTES_MAX
from corfu.core.steps import Steps
from corfu.errors import CorfuError
from corfu.formats.labels import NewRecord, new_record
from corfu.gateway.core.partition_quota import PartitionQuotaError, check_write
from corfu.gateway.kinesis.aggregates import MAGIC, AggregateReader
from corfu.gateway.kinesis.calls import KinesisCall, KinesisReply, end_dry_run
from corfu.gateway.kinesis.errors import ErrorType, KinesisError, invalid_argument
from corfu.gateway.kinesis.positions import record_number
from corfu.gateway.kinesis.requests import PutRecordInput, PutRecordsInput, PutRecordsRequestEntry
from corfu.gateway.kinesis.service import KinesisService, KinesisStream
from corfu.gateway.kinesis.shards import HASH_HEADER, HASH_KEYS, hash_key
from corfu.messages import is_removable
from corfu.refusals import GuardedStreamError, MirrorCopyError
from corfu.types import Position

REQUEST_BYTES_MAX = 10 << 20
"""The limit on the data and partition keys of one PutRecords."""

_RECORD_US = 3
"""Estimated cost of converting one record of an aggregate."""
_PACKED_RECORDS_MAX = 8192
"""The records that are split into entries at a time, which bounds the work in one turn."""

_Entries = Sequence[PutRecordInput | PutRecordsRequestEntry]
_Placed = tuple[str, str]
"""The shard id and the sequence number of an appended record."""


async def put_record(
    service: KinesisService, call: KinesisCall, request: PutRecordInput
) -> KinesisReply:
    """Serve PutRecord. Positions only rise, so `SequenceNumberForOrdering` always holds."""
    placed, error = await _put(service, call, request, (request,))
    if error is not None:
        raise error
    return {"ShardId": placed[0][0], "SequenceNumber": placed[0][1], "EncryptionType": "NONE"}


async def put_records(
    service: KinesisService, call: KinesisCall, request: PutRecordsInput
) -> KinesisReply:
    """Serve PutRecords. The records that succeed are a prefix of the request, in order."""
    placed, error = await _put(service, call, request, request.records)
    if error is not None and not placed:
        # SDKs retry a failed request, but leave the failed records of a response to the program.
        raise error
    failed = len(request.records) - len(placed)
    service.counts["failed"] += failed > 0
    results = [{"ShardId": shard, "SequenceNumber": number} for shard, number in placed]
    results += [{"ErrorCode": "InternalFailure", "ErrorMessage": str(error)}] * failed
    return {"FailedRecordCount": failed, "Records": results, "EncryptionType": "NONE"}


async def _put(
    service: KinesisService,
    call: KinesisCall,
    request: PutRecordInput | PutRecordsInput,
    entries: _Entries,
) -> tuple[list[_Placed], CorfuError | None]:
    """Append entries. Return the places of those that succeeded, and why the rest failed."""
    name = call.authorized_name(request, Operation.WRITE)
    call.check_quota(QuotaKind.PRODUCE)
    sizes = [len(each.data) for each in entries]
    if (
        len(sizes) > 1
        and sum(sizes) + sum(len(e.partition_key) for e in entries) > REQUEST_BYTES_MAX
    ):
        raise invalid_argument(f"the records exceed {REQUEST_BYTES_MAX:,} bytes: send fewer")
    records, hashes, bounds = await service.turns.run(
        AggregateReader, _native_records(name, entries)
    )
    stream = await _writable_stream(service, call, name, max(sizes), is_dry_run=request.dry_run)
    end_dry_run(request.dry_run)
    try:
        await check_write(service.registry, call.caller.principal, name)
    except PartitionQuotaError as refusal:
        raise KinesisError(ErrorType.LIMIT_EXCEEDED, str(refusal)) from refusal
    size_bytes = sum([len(each.data or b"") + each.label_bytes for each in records])
    call.caller.charge(QuotaKind.PRODUCE, size_bytes)
    positions, error = await _append(service, records, call.deadline)
    service.counts["records_put"] += len(positions)
    service.counts["bytes_put"] += size_bytes
    if not positions:
        return [], error
    # A resharding just below these offsets decides their shards, whichever gateway has written it.
    # A failed append may have used up the request's time.
    await service.catalog.reach(positions[-1].offset, service.log.internals.deadline(None))
    row = service.current(stream)
    placed, mapped = [], positions[0].offset
    shards = service.shard_map(name, row, mapped)
    for hash_, first, end in zip(hashes, bounds, bounds[1:], strict=False):
        if end > len(positions):
            break
        offset, index = positions[first]
        if offset != mapped:
            mapped, shards = offset, service.shard_map(name, row, offset)
        number, id_ = shards.shard_of(hash_)
        placed.append((id_, record_number(number, offset, index)))
    return placed, error


def _native_records(
    name: str, entries: _Entries
) -> Steps[tuple[list[NewRecord], list[int], list[int]]]:
    """Return the records to append, each entry's hash key, and the bounds of each entry's records.

    An aggregate is unpacked, so that native and Kafka readers see its records and their keys.
    """
    records: list[NewRecord] = []
    hashes, bounds, aggregates = [], [0], AggregateReader()
    for entry in entries:
        key, explicit, data = entry.partition_key.encode(), entry.explicit_hash_key, entry.data
        hashes.append(hash_key(key) if explicit is None else int(explicit))
        if hashes[-1] >= HASH_KEYS:
            raise invalid_argument(f"the ExplicitHashKey {explicit} is not below 2**128")
        if data.startswith(MAGIC) and (inner := (yield from aggregates.unpack(data))):
            for each in inner:
                yield _RECORD_US
                records.append(_record(name, *each))
        else:
            records.append(
                _record(name, key, None if explicit is None else explicit.encode(), data)
            )
        bounds.append(len(records))
    return records, hashes, bounds


def _record(name: str, key: bytes, explicit: bytes | None, data: bytes) -> NewRecord:
    return new_record(name, data, key, () if explicit is None else ((HASH_HEADER, explicit),), None)


async def _writable_stream(
    service: KinesisService,
    call: KinesisCall,
    name: str,
    record_bytes: int,
    *,
    is_dry_run: bool | None,
) -> KinesisStream:
    """Return the stream for a put. Only a refusal needs a fresh row, and so a request."""
    stream = service.cached(name)
    if stream is None or is_dry_run or record_bytes > stream.row.record_kib_max * 1024:
        stream, _ = await service.find(name, call.deadline)
    if record_bytes > (limit := stream.row.record_kib_max * 1024):
        raise KinesisError(
            ErrorType.VALIDATION,
            f"a record of {record_bytes:,} bytes exceeds the limit of stream {name}, {limit:,}: "
            "raise it with UpdateMaxRecordSize",
        )
    if (guarded := service.log.directory.guarded.get(name)) and not is_removable(guarded):
        raise invalid_argument(f"stream {name} is a table, so only native clients can write to it")
    return stream


def _split_into_entries(records: list[NewRecord]) -> Iterator[tuple[NewRecord, ...]]:
    for start in range(0, len(records), _PACKED_RECORDS_MAX):
        yield from chunks(tuple(records[start : start + _PACKED_RECORDS_MAX]), ENTRY_BYTES_MAX)


async def _append(
    service: KinesisService, records: list[NewRecord], deadline: float
) -> tuple[list[Position], CorfuError | None]:
    """Append entry by entry, until one fails. Only a record that needs it is a large append.

    One large append would delay all other puts of this gateway, and has lower limits until the
    cluster's upgrade is complete.
    """
    positions: list[Position] = []
    for part in _split_into_entries(records):
        try:
            positions += await service.log.internals.backend.append(part, deadline)
        except (GuardedStreamError, MirrorCopyError) as error:
            raise invalid_argument(str(error)) from error
        except CorfuError as error:
            return positions, error
        service.catalog.on_appended(positions[-1].offset)
    return positions, None

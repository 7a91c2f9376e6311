"""Asks archivers about many partitions in one query, or one by one if none of them is upgraded."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import TypeVar, cast

from msgspec.structs import astuple

from corfu.client.log_client import LogClient
from corfu.errors import CorfuError, UnavailableError
from corfu.formats.archive_results import (
    ArchiveProblem,
    FoundOffset,
    PartitionPage,
    PartitionResult,
    PartitionResults,
)
from corfu.messages import (
    PARTITIONS_PER_QUERY_MAX,
    ArchiveQuery,
    PartitionRead,
    PartitionSeek,
    ReadPartition,
    ReadPartitions,
    SeekPartition,
    SeekPartitions,
)
from corfu.types import RequestId

from .checkpoints import request_deadline

_SINGLE_QUERIES_MAX, _SINGLE_BYTES_MAX = 8, 16 << 20
"""Limits on the queries for single partitions that are in flight, and on all their results."""

_Result = TypeVar("_Result", PartitionPage, FoundOffset)

_Item = PartitionRead | PartitionSeek

Outcome = PartitionResult | CorfuError
"""An `ArchiveProblem` is that of one archiver. An exception means that all have been tried."""


async def query_all(
    log: LogClient, kind: type[_Result], items: Sequence[_Item]
) -> list[_Result | CorfuError]:
    """Repeat `query_once` until each partition has a result or has failed at all archivers."""
    results: dict[int, _Result | CorfuError] = {}
    while left := [number for number in range(len(items)) if number not in results]:
        outcomes = await query_once(log, kind, [items[number] for number in left])
        numbered = zip(left, outcomes, strict=True)
        results |= {n: each for n, each in numbered if isinstance(each, (kind, CorfuError))}
    return [results[number] for number in range(len(items))]


async def query_once(log: LogClient, kind: type[_Result], items: Sequence[_Item]) -> list[Outcome]:
    """Return an outcome for each of some distinct partitions. At least one outcome is final."""
    asked = items[:PARTITIONS_PER_QUERY_MAX]
    try:
        results = await _query(log, kind, asked)
    except CorfuError as error:
        if len(items) > 1 and log.archive.old_archivers:
            return await _query_singly(log, kind, items)
        return [error] * len(items)
    return [*results, *[None] * (len(items) - len(asked))]


async def _query(
    log: LogClient, kind: type[_Result], items: Sequence[_Item]
) -> list[PartitionResult]:
    make, deadline = partial(_message, items), request_deadline(log)
    doing = "read the archive" if kind is PartitionPage else "search the archive"
    if len(items) == 1:
        return [await log.archive.expect(kind, make, deadline, doing)]
    reply = await log.archive.query(make, deadline, doing, skips_old=True)
    results = reply.results if isinstance(reply, PartitionResults) else []
    kinds = set(map(type, results)) - {ArchiveProblem, type(None)}
    if len(results) != len(items) or kinds != {kind}:
        raise UnavailableError(f"{doing}: an archiver sent invalid results")
    return results


async def _query_singly(
    log: LogClient, kind: type[_Result], items: Sequence[_Item]
) -> list[Outcome]:
    outcomes: list[Outcome] = [None] * len(items)
    unasked, size = enumerate(items), 0

    async def ask_next() -> None:
        nonlocal size
        for number, item in unasked:
            outcomes[number] = outcome = (await query_once(log, kind, [item]))[0]
            size += len(outcome.batches) if isinstance(outcome, PartitionPage) else 0
            if size >= _SINGLE_BYTES_MAX or isinstance(outcome, CorfuError):
                return

    await asyncio.gather(*[ask_next() for _ in range(_SINGLE_QUERIES_MAX)])
    return outcomes


def _message(items: Sequence[_Item], request: RequestId, burst_bytes: int) -> ArchiveQuery:
    is_read = isinstance(items[0], PartitionRead)
    if len(items) == 1:
        single = ReadPartition if is_read else SeekPartition
        return single(request, burst_bytes, *astuple(items[0]))
    if is_read:
        return ReadPartitions(request, burst_bytes, tuple(cast("Sequence[PartitionRead]", items)))
    return SeekPartitions(request, burst_bytes, tuple(cast("Sequence[PartitionSeek]", items)))

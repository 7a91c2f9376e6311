"""Asks archivers about many partitions in one query."""

from __future__ import annotations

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

_Result = TypeVar("_Result", PartitionPage, FoundOffset)

_Item = PartitionRead | PartitionSeek

Outcome = PartitionResult | CorfuError
"""An `ArchiveProblem` is that of one archiver. An exception means that all have been tried."""


class PartitionQueries:
    """A gateway's queries. The partitions of each call must be distinct."""

    def __init__(self, log: LogClient) -> None:
        self._log = log

    async def ask_all(
        self, kind: type[_Result], items: Sequence[_Item]
    ) -> list[_Result | CorfuError]:
        """Repeat queries until each partition has a result or has failed at all archivers."""
        results: dict[int, _Result | CorfuError] = {}
        groups = [list(range(len(items)))] if items else []
        while groups:
            group, failed, postponed = groups.pop(), list[int](), list[int]()
            outcomes = await self.ask(kind, [items[number] for number in group])
            for number, outcome in zip(group, outcomes, strict=True):
                if isinstance(outcome, (kind, CorfuError)):
                    results[number] = outcome
                else:
                    (postponed if outcome is None else failed).append(number)
            assert max(len(failed), len(postponed)) < len(group)
            groups += filter(None, (failed, postponed))
        return [results[number] for number in range(len(items))]

    async def ask(self, kind: type[_Result], items: Sequence[_Item]) -> list[Outcome]:
        """Send one query. Its outcomes are neither all None nor all an `ArchiveProblem`."""
        asked: Sequence[_Item] = items[:PARTITIONS_PER_QUERY_MAX]
        try:
            results: list[PartitionResult] = await _query(self._log, kind, asked)
        except CorfuError as error:
            return [error] * len(items)
        return [*results, *[None] * (len(items) - len(asked))]


async def _query(
    log: LogClient, kind: type[_Result], items: Sequence[_Item]
) -> list[PartitionResult]:
    make, deadline = partial(_message, items), request_deadline(log)
    doing = "read the archive" if kind is PartitionPage else "search the archive"
    if len(items) == 1:
        return [await log.archive.expect(kind, make, deadline, doing)]
    results = (await log.archive.expect(PartitionResults, make, deadline, doing)).results
    kinds, unfinished = set(map(type, results)), {ArchiveProblem, type(None)}
    if len(results) != len(items) or (kinds != unfinished and kinds - unfinished != {kind}):
        raise UnavailableError(f"{doing}: an archiver sent invalid results")
    return results


def _message(items: Sequence[_Item], request: RequestId, burst_bytes: int) -> ArchiveQuery:
    is_read = isinstance(items[0], PartitionRead)
    if len(items) == 1:
        single = ReadPartition if is_read else SeekPartition
        return single(request, burst_bytes, *astuple(items[0]))
    if is_read:
        return ReadPartitions(request, burst_bytes, tuple(cast("Sequence[PartitionRead]", items)))
    return SeekPartitions(request, burst_bytes, tuple(cast("Sequence[PartitionSeek]", items)))

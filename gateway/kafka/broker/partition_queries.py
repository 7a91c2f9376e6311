"""Asks archivers about many partitions in one query, or one by one before an upgrade."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar, cast

from msgspec.structs import astuple

from corfu.client.log_client import LogClient
from corfu.errors import ArchiveFileError, CorfuError, UnavailableError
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
from corfu.version import precedes_0_6

from .checkpoints import request_deadline

_SINGLE_QUERIES_MAX = 8
"""Limit on one request's queries for single partitions that are in flight."""

_UPGRADE_CHECK_S = 10.0

_Result = TypeVar("_Result", PartitionPage, FoundOffset)

_Item = PartitionRead | PartitionSeek

Outcome = PartitionResult | CorfuError
"""An `ArchiveProblem` is that of one archiver. An exception means that all have been tried."""


class PartitionQueries:
    """A gateway's queries. The partitions of each call must be distinct."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._is_upgraded = False
        self._check_at = -math.inf
        self._checking = asyncio.Lock()

    async def can_combine(self) -> bool:
        """Return True if a query may name several partitions."""
        log = self._log
        async with self._checking:
            if not self._is_supported() and log.endpoint.now() >= self._check_at:
                with suppress(CorfuError):
                    self._is_upgraded |= await log.archive.is_upgraded(request_deadline(log))
                self._check_at = log.endpoint.now() + _UPGRADE_CHECK_S
        return self._is_supported()

    def _is_supported(self) -> bool:
        has_old = any(precedes_0_6(each.version) for each in self._log.archive.archivers)
        return self._is_upgraded and not has_old

    async def ask_all(
        self, kind: type[_Result], items: Sequence[_Item]
    ) -> list[_Result | CorfuError]:
        """Repeat queries until each partition has a result or has failed at all archivers."""
        ask = self.ask if len(items) < 2 or await self.can_combine() else self._ask_singly
        results: dict[int, _Result | CorfuError] = {}
        groups = [list(range(len(items)))] if items else []
        while groups:
            group, failed, postponed = groups.pop(), list[int](), list[int]()
            outcomes = await ask(kind, [items[number] for number in group])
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
        assert len(items) == 1 or self._is_upgraded
        asked: Sequence[_Item] = items[:PARTITIONS_PER_QUERY_MAX]
        try:
            results: list[PartitionResult] = await _query(self._log, kind, asked)
        except CorfuError as error:
            return [error] * len(items)
        return [*results, *[None] * (len(items) - len(asked))]

    async def _ask_singly(self, kind: type[_Result], items: Sequence[_Item]) -> list[Outcome]:
        outcomes: dict[int, Outcome] = {}
        unasked = enumerate(items)

        async def ask_until_outage() -> CorfuError | None:
            for number, item in unasked:
                outcomes[number] = outcome = (await self.ask(kind, [item]))[0]
                if isinstance(outcome, CorfuError) and not isinstance(outcome, ArchiveFileError):
                    return outcome
            return None

        errors = await asyncio.gather(*[ask_until_outage() for _ in range(_SINGLE_QUERIES_MAX)])
        return [outcomes.get(number, errors[0]) for number in range(len(items))]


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

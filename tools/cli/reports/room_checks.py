"""Warnings before a command for which a disk may be too full (rule `space-in-order`).

They refuse nothing, because compression, retention and eviction change how much space is needed.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

from corfu.admin.index_totals import UnitTotals, archive_totals
from corfu.admin.record_counts import RangeTotals
from corfu.client.journal_usage import COUNTERS_TIMEOUT_S, read_journal_usage
from corfu.client.log_client import LogClient
from corfu.cluster.archive_room import RESERVE_BYTES, reserve_size
from corfu.cluster.capacity import (
    COPY_SPACE_COUNTER,
    KEPT_SPACE_COUNTER,
    ROOM_COUNTER,
    kept_from_appends,
)
from corfu.errors import CorfuError
from corfu.ports import UnansweredError, ask_counters
from corfu.text.display import size_text
from corfu.tools.cli.common.options import warn
from corfu.types import Offset

_CHECK_S = 3.0


@asynccontextmanager
async def _best_effort() -> AsyncIterator[None]:
    """Abandon a check that fails or is slow. The command itself reports what prevents its work."""
    with suppress(CorfuError, UnansweredError, TimeoutError):
        async with asyncio.timeout(_CHECK_S):
            yield


async def check_mirror_room(
    source: LogClient, target: LogClient, streams: Sequence[str], cursor: Offset
) -> None:
    """Warn if the target may have no room for the source's records from `cursor` on."""
    async with _best_effort():
        size = await _record_bytes(source, streams, cursor)
        room = await _room_in_units(target) if size else None
        if room is not None and (missing := size + kept_from_appends(room) - room) > 0:
            warn(
                f"the cluster needs room for about {size_text(missing)} more, unless it "
                "compresses, archives or deletes records: add space, or delete records"
            )


async def check_deletion_room(log: LogClient) -> None:
    """Warn of the disks on which an archiver may be unable to write the files of a deletion."""
    async with _best_effort():
        async for server, missing in _missing_for_deletion(log):
            warn(
                f"a deletion may have to wait until the disk of the {server} has "
                f"{size_text(missing)} more free space"
            )


async def _missing_for_deletion(log: LogClient) -> AsyncIterator[tuple[str, int]]:
    report = await log.archive.report(log.internals.deadline(None))
    if report.status is not None and report.status.config.store:
        return
    if not report.archivers:
        # A new archiver cannot even create its folder beside such a unit.
        usage = await read_journal_usage(log.endpoint, log.archive.cluster.layout)
        for unit, counters in usage.counters.items():
            if missing := counters.get(KEPT_SPACE_COUNTER):
                yield f"unit at {unit}", missing
    for archiver in (each for each in report.archivers if each.free_bytes < RESERVE_BYTES):
        counters = await ask_counters(log.endpoint, archiver.address, COUNTERS_TIMEOUT_S) or {}
        reserve = reserve_size(counters.get("disk_bytes", 0))
        if archiver.free_bytes < reserve // 3:
            yield f"archiver at {archiver.address}", reserve - archiver.free_bytes


async def _room_in_units(log: LogClient) -> int | None:
    """Return the bytes that the chains can still take; None if the leader does not know yet."""
    deadline = log.internals.deadline(None)
    room = await log.archive.leader_counter(ROOM_COUNTER, deadline)
    return room if room or await log.archive.leader_counter(COPY_SPACE_COUNTER, deadline) else None


async def _record_bytes(log: LogClient, streams: Sequence[str], start: Offset) -> int:
    """Estimate the size of the values from `start` on, in some streams or else in the whole log."""
    deadline = log.internals.deadline(None)
    first, tail = await log.internals.backend.edges(deadline)
    ids = {await log.directory.find_stream(name, deadline) for name in streams}

    def size_of(found: RangeTotals) -> int:
        sizes = [(id_, size) for id_, _, _, size, _, _ in found.totals.values()]
        return sum(
            size for id_, size in (*sizes, *found.uncounted.items()) if not ids or id_ in ids
        )

    start, archived = max(start, first), 0
    if await log.archive.is_on() and start < (await log.archive.status(deadline)).trim_mark:
        usage = await log.archive.usage(deadline)
        if start < usage.end:
            archived = size_of(archive_totals(usage)) * (usage.end - start) // (usage.end - first)
            start = usage.end
    return archived + size_of(await UnitTotals(log).collect(range(start, tail)))

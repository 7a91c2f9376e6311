"""Reads the state of the archive from the leader and the archivers."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from corfu.archiver_connection import ArchiverConnection, MakeQuery
from corfu.client.settings import ClientSettings
from corfu.cluster.archive_counts import COUNTS_CELL, missing_offsets_warning
from corfu.cluster.layout import join_ranges
from corfu.cluster.stopped_archivers import is_repair_failing
from corfu.formats.archive_results import ArchiveProblem, ArchiveResult, EntryPage
from corfu.formats.archived_entry import Row, decode_rows
from corfu.health.archive_report import ArchiveLoss, ArchiveReport
from corfu.health.status import ClusterStatus
from corfu.messages import (
    ERASURES_COUNTER,
    EVERY_START,
    MOVING_COUNTER,
    REQUIRED_COPIES_COUNTER,
    ArchiveIs,
    CellsAre,
    CountsAre,
    GetArchiveMove,
    GetCells,
    GetCounts,
    GetLayout,
    GetPurge,
    LayoutWithheld,
    PurgeIs,
    ReadArchive,
)
from corfu.messages.overloads import GetArchiveMembers, GetErasures
from corfu.ports import DeniedError, UnansweredError
from corfu.types import OFFSET_MAX, Address, Epoch, Offset, Range, RequestId

from .admin_client import AdminClient

_QUERY_TIMEOUT_S = 2.0
_QUERY_TRIES = 2
_LOSS_PAGE_BYTES = 64 << 10


async def read_archive(client: AdminClient, status: ClusterStatus) -> ArchiveReport | None:
    """Return the archive's state; None if the archive is off, or no replica reports it."""
    replicas = [at for at in status.live_replicas if status.counts.get(at, {}).get("has_archive")]
    if (asked := status.leader_with("has_archive") or next(iter(replicas), None)) is None:
        return None
    counts = status.counts[asked]
    request = GetArchiveMove if counts.get(MOVING_COUNTER) else GetArchiveMembers
    reply = await client.fetch(asked, ArchiveIs, lambda id_: request(id_, confirmed=False))
    if reply is None or (state := reply.status) is None:
        return None
    archivers = reply.archivers if asked == status.leader_address else None
    required = counts.get(REQUIRED_COPIES_COUNTER, 0)
    found = ArchiveReport(state, archivers, members=reply.members, required_copies=required)
    has_uncounted = state.has_gateways and state.uncounted_until > state.log_start
    if has_uncounted and (cells := await client.fetch(asked, CellsAre, GetCells)):
        cell = next((each for each in cells.cells if each.name == COUNTS_CELL), None)
        found = replace(found, kafka_warning=missing_offsets_warning(state, cell))
    if reply.members.placement and is_repair_failing(reply.archivers, state.number):
        found = replace(found, departed=await read_departed(client, asked))
    if counts.get(ERASURES_COUNTER):
        purge = await client.fetch(asked, PurgeIs, GetPurge)
        withheld = await client.fetch(asked, LayoutWithheld, lambda id_: GetLayout(id_, Epoch(0)))
        found = replace(found, purge=purge, is_withheld=withheld is not None)
    return found


async def read_departed(client: AdminClient, leader: Address | None) -> tuple[Address, ...]:
    """Return the archivers that left the placement while they were down, and are not retired."""
    reply = await client.fetch(leader, ArchiveIs, lambda id_: GetErasures(id_, confirmed=False))
    if reply is not None and reply.status is not None and reply.status.erasures:
        return reply.status.erasures[0].departed_archivers
    return ()


async def probe_archivers(
    client: AdminClient, archive: ArchiveReport, budget_s: float
) -> dict[Address, int | None]:
    """Return how many peers each archiver cannot reach, or None if it does not answer."""

    async def probe(archiver: Address) -> int | None:
        try:
            reply = await client.driver.ask(archiver, GetCounts(client.new_request()), budget_s)
        except UnansweredError as error:
            return 0 if isinstance(error, DeniedError) else None
        counts = reply.counts if isinstance(reply, CountsAre) else ()
        return sum(each.value for each in counts if each.name == "archive_broken_links")

    live = list(dict.fromkeys(each.address for each in archive.archivers or ()))
    return dict(zip(live, await asyncio.gather(*map(probe, live)), strict=True))


async def query_archivers(
    client: AdminClient, archive: ArchiveReport, make: MakeQuery
) -> ArchiveResult:
    """Return the result of a query from one of the healthiest archivers, or else their problem."""
    settings, archivers = ClientSettings(), archive.archivers or ()
    connection = ArchiverConnection(client.driver, settings.read_bytes, settings.part_gap_s)
    # The worker is asked last, because it is the busiest.
    ranked = [each for each in archivers if archive.probes.get(each.address, 0) is not None]
    ranked.sort(key=lambda each: (archive.state_of(each) != "up", each is archivers[0]))
    result: ArchiveResult = ArchiveProblem("no archiver responds")
    for archiver in ranked[:_QUERY_TRIES]:
        try:
            result = await connection.query(archiver.address, make, _QUERY_TIMEOUT_S)
        except UnansweredError:
            continue
        if not isinstance(result, ArchiveProblem):
            break
    return result


async def read_loss(
    client: AdminClient, archive: ArchiveReport | None, before: ArchiveReport | None = None
) -> ArchiveReport | None:
    """Return `archive` with its `loss`. That of `before` is reused if nothing has changed."""
    if archive is None:
        return None
    start, end = archive.status.log_start, archive.status.archived
    if start >= end:
        return replace(archive, loss=ArchiveLoss())
    if before is not None and before.loss is not None and _version(before) == _version(archive):
        return replace(archive, loss=before.loss)

    def make(request: RequestId, burst_bytes: int) -> ReadArchive:
        # A read of no stream returns only the lost offsets and the unreadable entries.
        return ReadArchive(request, burst_bytes, start, end, _LOSS_PAGE_BYTES, EVERY_START, ())

    page = await query_archivers(client, archive, make)
    if not isinstance(page, EntryPage):
        return archive
    ranges = [_lost_range(row, start) for row in decode_rows(page.rows) if not row.entry]
    return replace(archive, loss=ArchiveLoss(join_ranges(ranges), page.reached >= end))


def _lost_range(row: Row, log_start: Offset) -> Range:
    return Range(max(row.first_offset, log_start), Offset(row.offset + 1))


async def lost_ranges(client: AdminClient, status: ClusterStatus) -> tuple[Range, ...]:
    """Return the ranges that the units have lost, without the offsets that the archive has."""
    on_units = status.best.lost
    archive = await read_loss(client, await read_archive(client, status)) if on_units else None
    return on_units if archive is None else without_archived(on_units, archive)


def without_archived(lost: tuple[Range, ...], archive: ArchiveReport) -> tuple[Range, ...]:
    """Return the parts of the units' lost ranges that the archive is not known to have."""
    loss = archive.loss
    if loss is None or not loss.is_all:
        return lost
    lacking = (*loss.ranges, Range(archive.status.archived, OFFSET_MAX))
    parts = (Range(max(a.start, b.start), min(a.end, b.end)) for a in lost for b in lacking)
    return tuple(each for each in parts if each.start < each.end)


def _version(archive: ArchiveReport) -> tuple[int, ...]:
    return archive.status.number, archive.status.revision, archive.status.log_start

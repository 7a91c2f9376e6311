"""`corfu holes`: list offsets below the tail that are not fully replicated, and why."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from dataclasses import dataclass

import click
from rich.text import Text

from corfu.admin.admin_client import AdminClient
from corfu.admin.hole_search import HoleRun, HoleSearch, HoleState
from corfu.cluster.addresses import parse_addresses
from corfu.cluster.layout import Layout
from corfu.messages import GetHoles, GetSlowClients, HolesAre, SlowClient, SlowClientsAre
from corfu.tools.cli.common.arguments import OFFSET, range_options
from corfu.tools.cli.common.common_options import CommonOptions, common_options
from corfu.tools.cli.common.connections import connect_admin
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.progress import progress_bar
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import (
    chain_text,
    counted,
    offsets_text,
    plain_table,
    table_console,
)
from corfu.tools.cli.reports.slow_clients import (
    REMEDY,
    client_name,
    slow_client_json,
    slow_client_text,
)
from corfu.types import Address, Offset, Range, UnitId

SEARCH_OFFSETS_MAX = 1 << 18
"""Most offsets that one command searches, which takes a few seconds."""

_TRIES = 3
_RETRY_S = 0.3


@dataclass(frozen=True, slots=True)
class HoleReport:
    """Result of a hole search. `span` was searched, and `rest` was not."""

    closed_until: Offset
    tail: Offset
    span: Range
    rest: Range
    runs: tuple[HoleRun, ...]
    silent: tuple[UnitId, ...]
    slow_clients: tuple[SlowClient, ...] | None = ()
    """None if the leader did not report them."""

    def holder(self, run: HoleRun) -> str | None:
        """Return the name of the client that holds the first offset of a run, if it is known."""
        holders = (each for each in self.slow_clients or () if run.start in each.offsets)
        return next(map(client_name, holders), None)


@click.command(
    epilog="""\
\b
Examples:
  corfu holes
  corfu holes --older-than 5             only holes older than 5 seconds
  corfu holes --from 1000000 -n 20
  corfu holes -o json

States: hole (empty on all units), half-written (the head has it, a later unit does not yet),
damaged (a unit's copy is damaged or in doubt), unknown (the head does not respond). The age is the
time since the offset was granted; "at least" means that an earlier leader granted it. The leader
closes the offsets that it has confirmed as fully replicated. Only the open offsets above those are
searched, at most 262,144 per run. Writes in flight also appear briefly. Readers and the leader
close holes automatically.

The clients that held offsets longest in the last five minutes are listed too, the slowest first.
"""
)
@click.option(
    "--older-than",
    type=click.FloatRange(min=0),
    default=0.0,
    metavar="SECONDS",
    help="List only offsets granted at least this long ago.",
)
@range_options(OFFSET, "the first open offset", "the tail")
@click.option("-n", "count", type=click.IntRange(1), metavar="N", help="Print at most N lines.")
@common_options
def holes(
    older_than: float,
    start: Offset | None,
    end: Offset | None,
    count: int | None,
    opts: CommonOptions,
) -> None:
    """List offsets below the tail that are not fully replicated on their chain."""
    budget_s = opts.status_timeout_s
    found = run(_search(opts.cluster, budget_s, round(older_than * 1000), start, end))
    if opts.as_json:
        click.echo(json.dumps(as_json(found, count)))
    else:
        _print(found, count)


async def _search(
    cluster: str, budget_s: float, older_than_ms: int, start: Offset | None, end: Offset | None
) -> HoleReport:
    async with connect_admin(parse_addresses(cluster)) as client:
        leader, layout, leader_view = await _ask_leader(client, cluster, budget_s)
        wanted = wanted_span(leader_view, start, end)
        span = Range(wanted.start, min(wanted.end, Offset(wanted.start + SEARCH_OFFSETS_MAX)))
        search = HoleSearch(client, layout, leader_view.samples, older_than_ms)
        with progress_bar("querying the units", layout.count_unskipped(*span)) as advance:
            runs = await search.run(span, advance)
        reply = await client.fetch(leader, SlowClientsAre, GetSlowClients, budget_s=budget_s)
    slow = None if reply is None else reply.clients
    rest = Range(span.end, wanted.end)
    silent = tuple(sorted(search.silent))
    return HoleReport(leader_view.closed_until, leader_view.tail, span, rest, runs, silent, slow)


async def _ask_leader(
    client: AdminClient, cluster: str, budget_s: float
) -> tuple[Address, Layout, HolesAre]:
    """Return the leader, the active layout, and the leader's `HolesAre` for the same epoch."""
    for _ in range(_TRIES):
        health = await client.health(cluster, budget_s)
        for replica in health.replicas:
            if replica.answer is None or replica.answer is not health.leader:
                continue
            reply = await client.ask(replica.address, GetHoles(client.new_request()), budget_s)
            # In another epoch, offsets may map to different units than in this layout.
            if isinstance(reply, HolesAre) and reply.epoch == health.best.layout.epoch:
                return replica.address, health.best.layout, reply
        await asyncio.sleep(_RETRY_S)
    raise CommandError("no leader answers, so the tail is unknown", Status.UNAVAILABLE)


def wanted_span(leader_view: HolesAre, start: Offset | None, end: Offset | None) -> Range:
    """Return the requested range, limited to `[closed_until, tail)`."""
    first = leader_view.closed_until if start is None else max(leader_view.closed_until, start)
    last = leader_view.tail if end is None else min(leader_view.tail, end)
    return Range(first, max(first, last))


def as_json(found: HoleReport, count: int | None) -> dict[str, object]:
    """Return what `-o json` prints."""
    shown, slow = found.runs[:count], found.slow_clients
    return {
        "closed_until": found.closed_until,
        "tail": found.tail,
        "looked_at": list(found.span),
        "not_looked_at": list(found.rest) if found.rest.start < found.rest.end else None,
        "silent_units": list(found.silent),
        "holes": [
            {
                "start": each.start,
                "end": each.end,
                "count": each.count,
                "chain": each.chain,
                "units": list(each.units),
                "state": each.diagnosis.state.value,
                "waits_for": each.diagnosis.waits_for,
                "client": found.holder(each),
                "age_ms": each.age.ms,
                "age_is_at_least": each.age.at_least,
            }
            for each in shown
        ],
        "more": len(found.runs) - len(shown),
        "slow_clients": None if slow is None else list(map(slow_client_json, slow)),
    }


def _print(found: HoleReport, count: int | None) -> None:
    console = table_console()
    if found.runs:
        table = plain_table("offsets", "count", "state", "age", "chain", "waits for")
        for each in found.runs[:count]:
            waits, writer = each.diagnosis.waits_for, found.holder(each) or "its writer"
            table.add_row(
                f"{each.start:,}" if each.count == 1 else offsets_text(each.start, each.end),
                f"{each.count:,}",
                each.diagnosis.state.value,
                str(each.age),
                f"{each.chain} ({chain_text(each.units)})",
                Text(f"{writer}, or a fill") if waits is None else f"unit {waits}",
            )
        console.print(table)
        if (more := len(found.runs[count:]) if count is not None else 0) > 0:
            console.print(f"and {counted(more, 'more line')}")
    else:
        console.print(f"no holes: closed below {found.closed_until:,}, the tail is {found.tail:,}")
    for line in advice(found.runs):
        console.print(line, soft_wrap=True)
    if found.slow_clients is None:
        console.print("slow clients are unknown: the leader did not answer")
    elif found.slow_clients:
        for line in (*map(slow_client_text, found.slow_clients), REMEDY):
            console.print(Text(line), soft_wrap=True)
    for id_ in found.silent:
        console.print(f"unit {id_} does not answer: see corfu status", style="red")
    if found.rest.start < found.rest.end:
        console.print(
            f"not searched: {offsets_text(found.rest.start, found.rest.end)} "
            f"(continue with --from {found.rest.start})",
            soft_wrap=True,
        )


STUCK_AGE_MS = 10_000
"""Age at which a hole is considered stuck: the leader would normally have closed it."""


def advice(runs: Sequence[HoleRun]) -> list[str]:
    """Return advice to the operator about these holes."""
    if not runs:
        return []
    old = [run.diagnosis.waits_for for run in runs if run.age.ms >= STUCK_AGE_MS]
    names = ", ".join(map(str, sorted({id_ for id_ in old if id_ is not None})))
    lines = ["nothing to do: readers and the leader close them, mostly within seconds"]
    if old:
        lines = [f"open for too long: see corfu status{names and f', and check unit {names}'}"]
    if any(run.diagnosis.state is HoleState.DAMAGED for run in runs):
        lines.append("damaged: units repair it from their chain; corfu scrub starts that now")
    return lines

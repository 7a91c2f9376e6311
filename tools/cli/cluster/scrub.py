"""`corfu scrub`: make units verify their stored data, and follow the repairs."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Sequence
from dataclasses import replace

import click
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table

from corfu.admin.admin_client import AdminClient
from corfu.admin.scrub_client import ScrubProgress, scrub_text, start_scrub
from corfu.cluster.addresses import parse_addresses
from corfu.messages import ScrubIs
from corfu.tools.cli.common.common_options import CommonOptions, common_options
from corfu.tools.cli.common.connections import connect_admin
from corfu.tools.cli.common.failure import Status
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import new_console, plain_table
from corfu.tools.cli.reports.scrub_result import ALL_INTACT, ScrubResult, scrub_result
from corfu.types import Address

_POLL_S = 0.25
_TEXT_LINE_S = 5.0
"""Interval between progress lines when stderr is not a terminal."""


@click.command(
    epilog="""\
\b
Examples:
  corfu scrub                  scrub all units and wait until they finish
  corfu scrub 2 5              scrub only units 2 and 5
  corfu scrub --no-wait        start the scrub and return
  corfu scrub -o json

Units also scrub continuously in the background, at a slow rate. Damage is repaired from the other
units of the chain. An entry with no intact copy is declared lost. Ctrl-C stops the progress
display, not the scrub. The archive is not checked: each archiver scrubs its own files once a day.

Exit status: 0 all data is intact or was repaired, 1 damage remains, records are lost, or a chain
lacks a copy when the scrub ends, 2 invalid usage, 3 no replica responds, or a unit does not.
"""
)
@click.argument("units", nargs=-1, type=click.IntRange(min=1), metavar="[UNIT]...")
@click.option("--no-wait", is_flag=True, help="Start the scrub without waiting for it.")
@common_options
def scrub(units: tuple[int, ...], no_wait: bool, opts: CommonOptions) -> None:
    """Make the units verify their stored data and repair any damage."""
    asked = parse_addresses(opts.cluster)
    try:
        result = run(_scrub(asked, units, opts.timeout, wait=not no_wait))
    except KeyboardInterrupt:
        click.echo("corfu: the units continue the scrub; `corfu scrub` shows it", err=True)
        raise
    if opts.as_json:
        click.echo(json.dumps(as_json(result), indent=2))
    else:
        _print(result, begun=no_wait)
    sys.exit(result.status)


async def _scrub(
    replicas: tuple[Address, ...], wanted: Sequence[int], timeout_s: float, *, wait: bool
) -> ScrubResult:
    async with connect_admin(replicas) as client:
        trackers = await start_scrub(client, replicas, wanted, timeout_s)
        if wait:
            await _watch(client, trackers)
            return await scrub_result(client, replicas, trackers)
        for tracker in trackers:
            tracker.silent = tracker.reply is None
        # Only the start was requested, and a short chain does not prevent that.
        return replace(await scrub_result(client, replicas, trackers), missing_copies=())


async def _watch(client: AdminClient, trackers: list[ScrubProgress]) -> None:
    """Poll all units until they finish, and show the progress on stderr."""
    console = new_console(stderr=True, highlight=False)
    with Live(console=console, transient=True, auto_refresh=False) as live:
        line_at = time.monotonic() + _TEXT_LINE_S
        while left := [tracker for tracker in trackers if not tracker.is_finished]:
            await asyncio.gather(*(tracker.poll(client) for tracker in left))
            if console.is_terminal:
                live.update(_progress_table(trackers), refresh=True)
            elif time.monotonic() >= line_at:
                line_at += _TEXT_LINE_S
                click.echo(", ".join(map(scrub_text, trackers)), err=True)
            await asyncio.sleep(_POLL_S)


def _progress_table(trackers: Sequence[ScrubProgress]) -> Table:
    table = Table.grid(padding=(0, 2))
    for tracker in trackers:
        reply = tracker.reply
        if reply is None:
            table.add_row(f"unit {tracker.unit.unit}", "", "does not answer", "")
            continue
        total = max(1, reply.bytes_total)
        table.add_row(
            f"unit {tracker.unit.unit}",
            ProgressBar(total=total, completed=total if tracker.checked else reply.bytes_done),
            f"{reply.bytes_done / 1e6:,.1f} MB",
            f"{reply.left:,} damaged" if reply.left else "",
        )
    return table


def as_json(result: ScrubResult) -> dict[str, object]:
    """Return what `-o json` prints."""
    return {
        "sound": result.status is Status.OK,
        "units": [
            {"id": tracker.unit.unit, "address": str(tracker.unit.address), **_counts(tracker)}
            for tracker in result.trackers
        ],
        "lost": [list(each) for each in result.lost],
        "missing_copies": list(result.missing_copies),
    }


def _counts(tracker: ScrubProgress) -> dict[str, object]:
    reply = tracker.reply
    if reply is None or tracker.silent:
        return {"answers": False}
    return {
        "answers": True,
        "checked": tracker.checked,
        "bytes": reply.bytes_done,
        "damaged": reply.damaged,
        "repaired": reply.repaired,
        "left": reply.left,
        "offsets": list(reply.offsets),
        "doubt": reply.doubt,
    }


def _print(result: ScrubResult, *, begun: bool) -> None:
    console = new_console(highlight=False)
    table = plain_table("unit", "checked", "damaged", "repaired", "still damaged")
    for tracker in result.trackers:
        reply, number = tracker.reply, str(tracker.unit.unit)
        if reply is None or tracker.silent:
            table.add_row(number, "does not answer", "", "", "")
            continue
        size = f"{reply.bytes_done / 1e6:,.1f} MB"
        checked = size if tracker.checked else "started" if begun else f"{size}, incomplete"
        left = f"{reply.left:,}{_listed(reply)}" + (" and damage at unknown offsets" * reply.doubt)
        table.add_row(number, checked, f"{reply.damaged:,}", f"{reply.repaired:,}", left)
    console.print(table)
    for problem in result.cluster_problems:
        console.print(problem, style="red")
    if not begun and result.status is Status.OK:
        console.print(ALL_INTACT, style="green")


def _listed(reply: ScrubIs) -> str:
    if not reply.left:
        return ""
    shown = ", ".join(map(str, reply.offsets[:5]))
    return f" (offsets {shown}{', ...' if reply.left > 5 else ''})"

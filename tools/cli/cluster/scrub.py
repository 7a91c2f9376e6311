"""`corfu scrub`: make units verify their stored data, and follow the repairs."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass

import click
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table

from corfu.addresses import parse_addresses
from corfu.health import assess, leader_of
from corfu.messages import Scrub, ScrubIs, StatusIs, UnitStatus
from corfu.tools.cli.clients.admin_client import AdminClient, connect_admin
from corfu.tools.cli.common.common_options import CommonOptions, common_options
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import new_console, offset_range_text, plain_table
from corfu.tools.cli.reports.status_archive import lost_ranges
from corfu.types import Address, Range

_POLL_S = 0.25
_REQUEST_TIMEOUT_S = 2.0
_TEXT_LINE_S = 5.0
"""Interval between progress lines when stderr is not a terminal."""

_REPAIR_TIMEOUT_S = 20.0
"""How long to wait for a unit's damage to decrease before giving up on its repair."""


@dataclass(slots=True)
class ScrubProgress:
    """Tracks the scrub of one unit by polling it."""

    unit: UnitStatus
    timeout_s: float
    reply: ScrubIs | None = None
    passes_before: int = -1
    heard_at: float = 0.0
    progress_at: float = 0.0
    silent: bool = False

    @property
    def checked(self) -> bool:
        """Whether the requested scrub pass has finished."""
        reply = self.reply
        return reply is not None and not reply.running and reply.passes > self.passes_before

    @property
    def intact(self) -> bool:
        """Whether the unit currently reports no damage."""
        return self.reply is not None and not self.reply.left and not self.reply.doubt

    def is_finished(self, now: float) -> bool:
        """Return True if the unit is unresponsive, or its pass and repair have ended."""
        repaired = self.intact or now - self.progress_at >= _REPAIR_TIMEOUT_S
        return self.silent or (self.checked and repaired)

    async def poll(self, client: AdminClient) -> None:
        """Poll the unit. Start a pass if none was started, or if the unit has restarted since."""
        reply = self.reply
        start = reply is None or (not reply.running and reply.passes <= self.passes_before)
        request = Scrub(client.new_request(), self.unit.unit, self.unit.incarnation, start)
        answer = await client.ask(
            self.unit.address, request, min(_REQUEST_TIMEOUT_S, self.timeout_s)
        )
        now = time.monotonic()
        if not isinstance(answer, ScrubIs):
            # The unit is down, or has a new incarnation.
            self.silent = now - self.heard_at >= self.timeout_s
            return
        if start:
            self.passes_before = answer.passes if answer.running else answer.passes - 1
        if reply is None or (answer.left, answer.repaired) != (reply.left, reply.repaired):
            self.progress_at = now
        self.reply, self.heard_at, self.silent = answer, now, False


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

Exit status: 0 all data is intact or was repaired, 1 damage remains or records are lost, 2 invalid
usage, 3 no replica responds, or a unit does not.
"""
)
@click.argument("units", nargs=-1, type=click.IntRange(min=1), metavar="[UNIT]...")
@click.option("--no-wait", is_flag=True, help="Start the scrub without waiting for it.")
@common_options
def scrub(units: tuple[int, ...], no_wait: bool, opts: CommonOptions) -> None:
    """Make the units verify their stored data and repair any damage."""
    asked = parse_addresses(opts.cluster)
    try:
        trackers, lost = run(_scrub(asked, units, opts.timeout, wait=not no_wait))
    except KeyboardInterrupt:
        click.echo("corfu: the units continue the scrub; `corfu scrub` shows it", err=True)
        raise
    if opts.as_json:
        click.echo(json.dumps(as_json(trackers, lost), indent=2))
    else:
        _print(trackers, lost, begun=no_wait)
    sys.exit(_status(trackers, lost))


async def _scrub(
    replicas: tuple[Address, ...], wanted: Sequence[int], timeout_s: float, *, wait: bool
) -> tuple[list[ScrubProgress], tuple[Range, ...]]:
    async with connect_admin(replicas) as client:
        trackers = await start_scrub(client, replicas, wanted, timeout_s)
        if wait:
            await _watch(client, trackers)
        else:
            for tracker in trackers:
                tracker.silent = tracker.reply is None
        health = assess(replicas, [await _best_status(client, replicas)])
        return trackers, await lost_ranges(client, health)


async def start_scrub(
    client: AdminClient, replicas: tuple[Address, ...], wanted: Sequence[int], timeout_s: float
) -> list[ScrubProgress]:
    """Start a scrub on the `wanted` units, or on all if it is empty. Return a tracker for each.

    Raises:
        CommandError: A unit is not in the cluster, or no replica responds.
    """
    known = {unit.unit: unit for unit in (await _best_status(client, replicas)).units}
    for number in wanted:
        if number not in known:
            raise CommandError(f"the cluster has no unit {number}", Status.USAGE)
    chosen = [unit for id_, unit in sorted(known.items()) if not wanted or id_ in wanted]
    begun = time.monotonic()
    trackers = [ScrubProgress(unit, timeout_s, heard_at=begun) for unit in chosen]
    await asyncio.gather(*(tracker.poll(client) for tracker in trackers))
    return trackers


async def _best_status(client: AdminClient, replicas: tuple[Address, ...]) -> StatusIs:
    answers = await client.statuses(replicas, _REQUEST_TIMEOUT_S)
    if not answers:
        raise CommandError(
            f"no replica answers at {', '.join(map(str, replicas))}", Status.UNAVAILABLE
        )
    return leader_of(answers) or max(answers, key=lambda answer: answer.applied)


async def _watch(client: AdminClient, trackers: list[ScrubProgress]) -> None:
    """Poll all units until they finish, and show the progress on stderr."""
    console = new_console(stderr=True, highlight=False)
    with Live(console=console, transient=True, auto_refresh=False) as live:
        line_at = time.monotonic() + _TEXT_LINE_S
        while left := [
            tracker for tracker in trackers if not tracker.is_finished(time.monotonic())
        ]:
            await asyncio.gather(*(tracker.poll(client) for tracker in left))
            if console.is_terminal:
                live.update(_progress_table(trackers), refresh=True)
            elif time.monotonic() >= line_at:
                line_at += _TEXT_LINE_S
                click.echo(", ".join(map(scrub_text, trackers)), err=True)
            await asyncio.sleep(_POLL_S)


def scrub_text(tracker: ScrubProgress) -> str:
    """Describe the scrub progress of one unit."""
    reply = tracker.reply
    if reply is None:
        return f"unit {tracker.unit.unit} does not answer"
    percent = 100 if tracker.checked else 100 * reply.bytes_done // max(1, reply.bytes_total)
    return f"unit {tracker.unit.unit} {percent} %, {reply.left} damaged"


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


def as_json(trackers: Sequence[ScrubProgress], lost: Sequence[Range]) -> dict[str, object]:
    """Return what `-o json` prints."""
    return {
        "sound": _status(trackers, lost) is Status.OK,
        "units": [
            {"id": tracker.unit.unit, "address": str(tracker.unit.address), **_counts(tracker)}
            for tracker in trackers
        ],
        "lost": [list(each) for each in lost],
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


def _print(trackers: Sequence[ScrubProgress], lost: Sequence[Range], *, begun: bool) -> None:
    console = new_console(highlight=False)
    table = plain_table("unit", "checked", "damaged", "repaired", "still damaged")
    for tracker in trackers:
        reply, number = tracker.reply, str(tracker.unit.unit)
        if reply is None or tracker.silent:
            table.add_row(number, "does not answer", "", "", "")
            continue
        size = f"{reply.bytes_done / 1e6:,.1f} MB"
        checked = size if tracker.checked else "started" if begun else f"{size}, incomplete"
        left = f"{reply.left:,}{_listed(reply)}" + (" and damage at unknown offsets" * reply.doubt)
        table.add_row(number, checked, f"{reply.damaged:,}", f"{reply.repaired:,}", left)
    console.print(table)
    for each in lost:
        console.print(f"lost: {offset_range_text(each.start, each.end)}", style="red")
    if not begun and _status(trackers, lost) is Status.OK:
        console.print("all data is intact", style="green")


def _listed(reply: ScrubIs) -> str:
    if not reply.left:
        return ""
    shown = ", ".join(map(str, reply.offsets[:5]))
    return f" (offsets {shown}{', ...' if reply.left > 5 else ''})"


def _status(trackers: Sequence[ScrubProgress], lost: Sequence[Range]) -> Status:
    if any(tracker.silent for tracker in trackers):
        return Status.UNAVAILABLE
    damaged = any(not tracker.intact for tracker in trackers)
    return Status.NO if damaged or lost else Status.OK

"""`corfu retention`: delete old entries automatically, by age and by size."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from decimal import Decimal

import click

import corfu
from corfu.client.trim_holds import read_trim_holds
from corfu.display import duration_text, retention_text, size_text
from corfu.errors import UnavailableError
from corfu.messages import Retention, RetentionIs

from .failure import CommandError, Status
from .options import cluster_option, output_option, timeout_option
from .prompts import on_terminal, prompt
from .runner import run
from .tables import offset_range_text


class Amount(click.ParamType[int]):
    """Parameter type for a number with a unit, converted to an integer in the smallest unit."""

    def __init__(self, name: str, units: Mapping[str, int], examples: str) -> None:
        self.name = name
        self._units = units
        self._examples = examples

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> int:
        """Parse the argument."""
        found = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?) ?([A-Za-z]*)", str(value))
        if found is None or found[2] not in self._units:
            self.fail(
                f"{value!r} is not a {self.name}: use a value like {self._examples}", param, ctx
            )
        amount = math.ceil(Decimal(found[1]) * self._units[found[2]])
        if not 0 < amount < 1 << 63:
            self.fail(f"{value!r} is out of range: for no limit, omit the option", param, ctx)
        return amount


# Bare numbers and capitals are rejected as ambiguous: 7 might mean days, and 6M months.
TIME = Amount("time", {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800}, "30m, 12h, 7d or 4w")
SIZE = Amount(
    "size",
    {"": 1, "B": 1}
    | {
        f"{letter}{ending}": base**power
        for power, letters in enumerate(("Kk", "Mm", "Gg", "Tt"), 1)
        for letter in letters
        for ending, base in (("", 1000), ("B", 1000), ("b", 1000), ("i", 1024), ("iB", 1024))
    },
    "500M, 100G or 2TiB",
)


@click.group(
    epilog="""\
\b
Examples:
  corfu retention set --time 7d --bytes 100G --dry-run
  corfu retention set --time 7d --bytes 100G
  corfu retention show
  corfu retention off
"""
)
def retention() -> None:
    """Delete old entries automatically, by age and by size.

    Retention applies to the whole log. Streams have no retention of their own, and deletion does
    not wait for consumer groups. A retention that keeps less than a Kafka topic is configured to
    keep is refused.
    """


@retention.command(
    "set",
    epilog="""\
\b
Examples:
  corfu retention set --time 7d
  corfu retention set --time 7d --bytes 100G      whichever comes first
  corfu retention set --bytes 100G --dry-run      show what would be deleted

This replaces the whole setting: an omitted option means no limit. The leader checks once a minute,
and keeps entries when in doubt. Age counts only while the cluster runs, starting at the first use
of streams or retention. Sizes are rounded down, so about a quarter more than --bytes may remain.
""",
)
@click.option(
    "--time", "time_s", type=TIME, help="Delete entries older than this: 30m, 12h, 7d, 4w."
)
@click.option(
    "--bytes",
    "size_bytes",
    type=SIZE,
    help="Keep only this much of the newest entries (one copy, all chains): 500M, 100G, 2TiB.",
)
@click.option("--dry-run", is_flag=True, help="Print what would be deleted, and change nothing.")
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
@cluster_option
@timeout_option
@output_option
def set_(
    time_s: int | None,
    size_bytes: int | None,
    dry_run: bool,
    yes: bool,
    cluster: str,
    timeout: float,
    output: str,
) -> None:
    """Set how long and how much the log keeps. The rest is deleted permanently."""
    if time_s is None and size_bytes is None:
        raise click.UsageError("give --time, --bytes or both")
    bounds = time_s or 0, size_bytes or 0
    if dry_run:
        _print(*run(_measure(cluster, timeout, Retention(0, *bounds))), output, dry_run=True)
        return
    if not yes and on_terminal():
        plan, _ = run(_measure(cluster, timeout, Retention(0, *bounds)))
        if plan.mark > plan.trim_mark:
            typed = prompt(f"This permanently deletes: {_expiring_text(plan)}.\nDelete them? [y/N]")
            if typed.lower() not in ("y", "yes"):
                raise CommandError("not confirmed: the retention is unchanged", Status.NO)
    run(_change(cluster, timeout, *bounds, output))


@retention.command(epilog="\b\nExamples:\n  corfu retention show\n  corfu retention show -o json")
@cluster_option
@timeout_option
@output_option
def show(cluster: str, timeout: float, output: str) -> None:
    """Show the retention, the size and age of the log, and what is deleted next."""
    _print(*run(_measure(cluster, timeout, None)), output, dry_run=False)


@retention.command(epilog="\b\nExamples:\n  corfu retention off")
@cluster_option
@timeout_option
@output_option
def off(cluster: str, timeout: float, output: str) -> None:
    """Turn retention off, and keep all entries from now on."""
    run(_change(cluster, timeout, 0, 0, output))


async def _measure(
    cluster: str, timeout_s: float, trial: Retention | None
) -> tuple[RetentionIs, list[str]]:
    """Return the effect of the current retention or of `trial`, and what holds it back."""
    async with corfu.connect(cluster, timeout=timeout_s) as log:
        # Start with a request that any leader answers at once, so that a later timeout can only
        # come from measuring the units.
        await log.directory.retention(log.endpoint.now() + timeout_s)
        holds = await read_trim_holds(log, log.endpoint.now() + timeout_s)
        if trial is not None and (refusal := holds.topics.refusal(trial)):
            raise corfu.UsageError(refusal)
        try:
            plan = await log.directory.retention(
                log.endpoint.now() + timeout_s, trial, measure=True
            )
        except UnavailableError as error:
            why = f"the log was not measured in {timeout_s:g} s: the leader continues, so try again"
            raise CommandError(why, Status.UNAVAILABLE) from error
    return plan, holds.descriptions(plan.retention)


async def _change(
    cluster: str, timeout_s: float, time_s: int, size_bytes: int, output: str
) -> None:
    async with corfu.connect(cluster, timeout=timeout_s) as log:
        await log.directory.set_retention(time_s, size_bytes, log.endpoint.now() + timeout_s)
    if output == "json":
        click.echo(json.dumps({"time_s": time_s or None, "bytes": size_bytes or None}))
    else:
        click.echo(f"the log keeps {retention_text(time_s, size_bytes)}")


def _expiring_text(plan: RetentionIs) -> str:
    if plan.mark <= plan.trim_mark:
        return "nothing"
    return (
        f"{offset_range_text(plan.trim_mark, plan.mark)}, "
        f"at least {size_text(plan.trimmable_bytes)}"
    )


def _print(plan: RetentionIs, held_back: list[str], output: str, *, dry_run: bool) -> None:
    time_s, size_bytes = plan.retention.time_s, plan.retention.size_bytes
    if output == "json":
        report = {
            "dry_run": dry_run,
            "time_s": time_s or None,
            "bytes": size_bytes or None,
            "mark_before": plan.trim_mark,
            "mark": plan.mark,
            "held_bytes": plan.held_bytes,
            "going_bytes": plan.trimmable_bytes,
            "oldest_s": plan.oldest_s,
            "unmeasured_units": plan.unmeasured,
            "held_back": held_back,
        }
        click.echo(json.dumps(report))
        return
    keeps, deletes = ("would keep", "would delete now") if dry_run else ("keeps", "deletes now")
    click.echo(f"the log {keeps} {retention_text(time_s, size_bytes)}")
    holds = f"at least {size_text(plan.held_bytes)} from offset {plan.trim_mark:,} on"
    if plan.oldest_s:
        holds += f"; the oldest entry counts as {duration_text(plan.oldest_s)} old"
    click.echo(f"it holds {holds if plan.held_bytes or plan.unmeasured else 'no entries'}")
    if time_s or size_bytes:
        click.echo(f"{deletes}: {_expiring_text(plan)}")
    for text in held_back:
        click.echo(f"note: {text}")
    if time_s and plan.held_bytes and not plan.oldest_s:
        click.echo("note: the age of these entries counts from now; corfu trim deletes them sooner")
    if plan.unmeasured:
        click.echo(
            "note: the size excludes these units, which must be started or upgraded: "
            f"{', '.join(map(str, plan.unmeasured))}"
        )

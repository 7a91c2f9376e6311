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
from corfu.messages import Retention, RetentionIs, StreamPolicy
from corfu.policy_arguments import checked_policy

from .completion import complete_stream
from .failure import CommandError, Status
from .options import cluster_option, output_option, timeout_option
from .prompts import confirm_or_fail, on_terminal
from .retention_archived import LogPlan, change_stream, plan_log, show_stream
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
  corfu retention set --stream clicks --time 7d
  corfu retention set --stream prices --compact
"""
)
def retention() -> None:
    """Delete old entries automatically, by age and by size.

    Deletion does not wait for consumer groups. While the archive is off, one retention applies to
    the whole log, and it may not keep less than a Kafka topic is configured to keep. With the
    archive on (see corfu archive), each stream can have its own policy, and the log's retention
    covers all other streams together.
    """


_stream_option = click.option(
    "--stream",
    metavar="NAME",
    shell_complete=complete_stream,
    help="Apply to this stream's own policy. The archive must be on.",
)


@retention.command(
    "set",
    epilog="""\
\b
Examples:
  corfu retention set --time 7d
  corfu retention set --time 7d --bytes 100G      whichever comes first
  corfu retention set --bytes 100G --dry-run      show what would be deleted
  corfu retention set --stream clicks --time 7d --bytes 100G
  corfu retention set --stream orders --forever
  corfu retention set --stream prices --compact --tombstones 1d

This replaces the whole setting: an omitted option means no limit. The leader checks once a minute,
and keeps entries when in doubt. Age counts only while the cluster runs, starting at the first use
of streams or retention. Sizes are rounded down, so about a quarter more than --bytes may remain.

With the archive on, records are deleted only after the storage units have evicted them, so up to
the --hot of `corfu archive on` later. --compact can be combined with --time and --bytes.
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
@_stream_option
@click.option("--forever", is_flag=True, help="Keep the stream's records whatever the log keeps.")
@click.option(
    "--compact", is_flag=True, help="Keep only the last record of each key in the stream."
)
@click.option(
    "--tombstones",
    "tombstones_s",
    type=TIME,
    help="Keep a tombstone this long after its key's earlier records are deleted.  [default: 1d]",
)
@click.option("--dry-run", is_flag=True, help="Print what would be deleted, and change nothing.")
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
@cluster_option
@timeout_option
@output_option
def set_(
    time_s: int | None,
    size_bytes: int | None,
    stream: str | None,
    forever: bool,
    compact: bool,
    tombstones_s: int | None,
    dry_run: bool,
    yes: bool,
    cluster: str,
    timeout: float,
    output: str,
) -> None:
    """Set how long and how much the log or a stream keeps. The rest is deleted permanently."""
    asks = not yes and on_terminal()
    if stream is not None:
        policy = _policy(time_s, size_bytes, tombstones_s, forever=forever, compact=compact)
        change_stream(stream, policy, cluster, timeout, output, dry_run=dry_run, asks=asks)
        return
    if forever or compact or tombstones_s is not None:
        raise click.UsageError("--forever, --compact and --tombstones need --stream NAME")
    if time_s is None and size_bytes is None:
        raise click.UsageError("give --time, --bytes or both")
    bounds = time_s or 0, size_bytes or 0
    if dry_run:
        _report(cluster, timeout, Retention(0, *bounds), output)
        return
    if asks:
        _confirm(run(_measure(cluster, timeout, Retention(0, *bounds))))
    run(_change(cluster, timeout, *bounds, output))


def _policy(
    time_s: int | None,
    size_bytes: int | None,
    tombstones_s: int | None,
    *,
    forever: bool,
    compact: bool,
) -> StreamPolicy:
    has_limit = time_s is not None or size_bytes is not None
    if forever and has_limit:
        raise click.UsageError("--forever cannot be combined with --time or --bytes")
    if tombstones_s is not None and not compact:
        raise click.UsageError("--tombstones needs --compact")
    if not (has_limit or forever or compact):
        raise click.UsageError("give --time, --bytes, --forever or --compact")
    return checked_policy(time_s, size_bytes, tombstones_s, forever=forever, compact=compact)


@retention.command(
    epilog="""\
\b
Examples:
  corfu retention show
  corfu retention show --stream clicks
  corfu retention show -o json
"""
)
@_stream_option
@cluster_option
@timeout_option
@output_option
def show(stream: str | None, cluster: str, timeout: float, output: str) -> None:
    """Show the retention, the size and age of the log, and what is deleted next."""
    if stream is None:
        _report(cluster, timeout, None, output)
    else:
        show_stream(stream, cluster, timeout, output)


@retention.command(
    epilog="""\
\b
Examples:
  corfu retention off
  corfu retention off --stream clicks --dry-run

With --stream, this removes the stream's own policy. The log's retention then applies to it, and
may delete records. To keep them all, use `corfu retention set --stream NAME --forever`.
"""
)
@_stream_option
@click.option("--dry-run", is_flag=True, help="Print what would be deleted, and change nothing.")
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
@cluster_option
@timeout_option
@output_option
def off(
    stream: str | None, dry_run: bool, yes: bool, cluster: str, timeout: float, output: str
) -> None:
    """Turn the log's retention off, or remove a stream's own policy."""
    if stream is not None:
        asks = not yes and on_terminal()
        change_stream(stream, None, cluster, timeout, output, dry_run=dry_run, asks=asks)
    elif dry_run:
        _report(cluster, timeout, Retention(0, 0, 0), output)
    else:
        run(_change(cluster, timeout, 0, 0, output))


_TrimPlan = tuple[RetentionIs, list[str]]
"""The effect of a retention in a cluster without an archive, and what holds it back."""


def _report(cluster: str, timeout_s: float, trial: Retention | None, output: str) -> None:
    plan = run(_measure(cluster, timeout_s, trial))
    if isinstance(plan, LogPlan):
        plan.print(output, dry_run=trial is not None)
    else:
        _print(*plan, output, dry_run=trial is not None)


def _confirm(plan: _TrimPlan | LogPlan) -> None:
    unchanged = "the retention is unchanged"
    if isinstance(plan, LogPlan):
        if plan.may_delete:
            deleted = f"This permanently deletes from the archive: {plan.size.due_text}."
            confirm_or_fail(f"{deleted}\nChange the retention?", unchanged)
    elif plan[0].mark > plan[0].trim_mark:
        deleted = f"This permanently deletes: {_expiring_text(plan[0])}."
        confirm_or_fail(f"{deleted}\nDelete them?", unchanged)


async def _measure(cluster: str, timeout_s: float, trial: Retention | None) -> _TrimPlan | LogPlan:
    """Return the effect of the current retention or of `trial`."""
    async with corfu.connect(cluster, timeout=timeout_s) as log:
        # Start with a request that any leader answers at once, so that a later timeout can only
        # come from measuring the units.
        await log.directory.retention(log.endpoint.now() + timeout_s)
        holds = await read_trim_holds(log, log.endpoint.now() + timeout_s)
        if trial is not None and (refusal := holds.topics.refusal(trial)):
            raise corfu.UsageError(refusal)
        if await log.archive.is_on():
            return await plan_log(log, trial)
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

"""`corfu retention`: delete old entries automatically, by age and by size."""

from __future__ import annotations

import json

import click

import corfu
from corfu.admin.holds import release_holds
from corfu.api.policy_arguments import checked_policy
from corfu.client.directory.trim_holds import read_trim_holds
from corfu.client.log_client import LogClient
from corfu.cluster.holds import CONSUMER_KINDS
from corfu.errors import UnavailableError
from corfu.messages import Retention, RetentionIs
from corfu.text.display import duration_text, retention_text, size_text
from corfu.tools.cli.common.arguments import SIZE, TIME
from corfu.tools.cli.common.common_options import (
    CommonOptions,
    common_options,
    yes_option,
)
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.common.tables import offset_range_text
from corfu.tools.cli.completion import complete_stream
from corfu.tools.cli.reports.trim_text import hold_notes

from .retention_archived import LogPlan, change_stream, plan_log, show_stream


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

    Retention keeps unfinished jobs, unacknowledged Pulsar messages and what a mirror has not
    copied, but does not wait for consumer groups. Each stream can have its own policy, and the
    log's retention covers all other streams together.
    Policies need a running archiver (see corfu archive). So does the log's retention if there are
    tables, or Kafka topics that keep their records longer.
    """


_stream_option = click.option(
    "--stream",
    metavar="NAME",
    shell_complete=complete_stream,
    help="Apply to this stream's own policy.",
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
  corfu retention set --stream sessions --time 30m      in a table, old rows expire
  corfu retention set --stream orders --forever
  corfu retention set --stream jobs --until-finished
  corfu retention set --stream prices --compact --tombstones 1d
  corfu retention set --stream users --compact --max-compaction-lag 7d

This replaces the whole setting: an omitted option means no limit. The leader checks once a minute,
and keeps entries when in doubt. Age counts only while the cluster runs, starting at the first use
of streams or retention. Sizes are rounded down, so about a quarter more than --bytes may remain.

Records are deleted within about a minute after they exceed a limit.
--compact or --until-finished can be combined with --time and --bytes.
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
    "--until-finished",
    is_flag=True,
    help="Delete the records that all of the stream's queues and groups have finished.",
)
@click.option(
    "--compact", is_flag=True, help="Keep only the last record of each key in the stream."
)
@click.option(
    "--tombstones",
    "tombstones_s",
    type=TIME,
    help="Keep a tombstone this long after its key's earlier records are deleted.  [default: 1d]",
)
@click.option(
    "--max-compaction-lag",
    "lag_s",
    type=TIME,
    help="Compact the stream or table at the latest this long after a record was replaced.",
)
@click.option("--dry-run", is_flag=True, help="Print what would be deleted, and change nothing.")
@yes_option
@common_options
def set_(
    time_s: int | None,
    size_bytes: int | None,
    stream: str | None,
    forever: bool,
    until_finished: bool,
    compact: bool,
    tombstones_s: int | None,
    lag_s: int | None,
    opts: CommonOptions,
) -> None:
    """Set how long and how much the log or a stream keeps. The rest is deleted permanently."""
    if lag_s is not None and not compact:
        raise click.UsageError("--max-compaction-lag needs --stream NAME and --compact")
    if until_finished and (stream is None or forever or compact):
        raise click.UsageError(
            "--until-finished needs --stream NAME, and excludes --forever and --compact"
        )
    if stream is not None:
        has_limit = time_s is not None or size_bytes is not None
        if forever and has_limit:
            raise click.UsageError("--forever cannot be combined with --time or --bytes")
        if tombstones_s is not None and not compact:
            raise click.UsageError("--tombstones needs --compact")
        if not (has_limit or forever or until_finished or compact):
            raise click.UsageError("give --time, --bytes, --until-finished, --forever or --compact")
        policy = checked_policy(
            time_s,
            size_bytes,
            tombstones_s,
            forever=forever,
            until_finished=until_finished,
            compact=compact,
            max_compaction_lag=lag_s,
        )
        change_stream(stream, policy, opts)
        return
    if forever or compact or tombstones_s is not None:
        raise click.UsageError("--forever, --compact and --tombstones need --stream NAME")
    if time_s is None and size_bytes is None:
        raise click.UsageError("give --time, --bytes or both")
    wanted = Retention(0, time_s or 0, size_bytes or 0)
    if opts.must_confirm:
        _confirm(opts.run(lambda log: _measure(log, wanted)))
    _change(wanted, opts)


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
@common_options
def show(stream: str | None, opts: CommonOptions) -> None:
    """Show the retention, the size and age of the log, and what is deleted next."""
    if stream is None:
        _report(None, opts)
    else:
        show_stream(stream, opts)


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
@yes_option
@common_options
def off(stream: str | None, opts: CommonOptions) -> None:
    """Turn the log's retention off, or remove a stream's own policy."""
    if stream is not None:
        change_stream(stream, None, opts)
    else:
        _change(Retention(0, 0, 0), opts)


@retention.command(
    epilog="""\
\b
Examples:
  corfu retention release --mirror east.1a2b3c4d
  corfu retention release --stream orders

`corfu status` names the holders. A mirror holds its streams again when it next runs, and a Pulsar
topic when a gateway next loads it. To end a queue's hold, use `corfu queue drop`.
"""
)
@click.option("--mirror", metavar="NAME", help="Release the hold of this mirror, in its source.")
@click.option(
    "--stream",
    metavar="NAME",
    shell_complete=complete_stream,
    help="Release the hold of this stream's Pulsar subscriptions.",
)
@yes_option
@common_options
def release(mirror: str | None, stream: str | None, opts: CommonOptions) -> None:
    """Let trims and retention delete what an abandoned mirror or Pulsar subscription holds."""
    if (mirror is None) == (stream is None):
        raise click.UsageError("give either --mirror or --stream")
    holder = f"the mirror {mirror}" if stream is None else f"the Pulsar topic {stream}"
    if opts.must_confirm:
        question = f"The records that {holder} still needs may then be deleted.\nRelease them?"
        confirm_or_fail(question, "nothing was released")
    if not opts.run(lambda log: release_holds(log, mirror, stream)):
        raise CommandError(f"{holder} has no hold: see corfu status", Status.NO)
    opts.report({"mirror": mirror, "stream": stream}, f"released the hold of {holder}")


_TrimPlan = tuple[RetentionIs, list[str]]
"""The effect of a retention in a cluster without an archive, and what holds it back."""


def _report(trial: Retention | None, opts: CommonOptions) -> None:
    plan = opts.run(lambda log: _measure(log, trial))
    if isinstance(plan, LogPlan):
        plan.print(opts.output, dry_run=opts.dry_run)
    else:
        _print(*plan, opts.output, dry_run=opts.dry_run)


def _confirm(plan: _TrimPlan | LogPlan) -> None:
    unchanged = "the retention is unchanged"
    if isinstance(plan, LogPlan):
        if plan.may_delete:
            deleted = f"This permanently deletes from the archive: {plan.size.due_text}."
            confirm_or_fail(f"{deleted}\nChange the retention?", unchanged)
    elif plan[0].mark > plan[0].trim_mark:
        deleted = f"This permanently deletes: {_expiring_text(plan[0])}."
        confirm_or_fail(f"{deleted}\nDelete them?", unchanged)


async def _measure(log: LogClient, trial: Retention | None) -> _TrimPlan | LogPlan:
    """Return the effect of the current retention or of `trial`."""
    # Start with a request that any leader answers at once, so that a later timeout can only
    # come from measuring the units.
    await log.directory.retention(log.internals.deadline(None))
    holds = await read_trim_holds(log, log.internals.deadline(None))
    refusal = None if trial is None else holds.topics.refusal(trial)
    if refusal and not await log.archive.has_policies():
        raise corfu.UsageError(refusal)
    if await log.archive.is_on():
        return await plan_log(log, trial)
    try:
        plan = await log.directory.retention(log.internals.deadline(None), trial, measure=True)
    except UnavailableError as error:
        timeout_s = log.settings.timeout_s
        why = f"the log was not measured in {timeout_s:g} s: the leader continues, so try again"
        raise CommandError(why, Status.UNAVAILABLE) from error
    held = await hold_notes(log, plan.mark, kinds=CONSUMER_KINDS)
    return plan, holds.descriptions(plan.retention) + held


def _change(wanted: Retention, opts: CommonOptions) -> None:
    if opts.dry_run:
        _report(wanted, opts)
        return
    time_s, size_bytes = wanted.time_s, wanted.size_bytes
    opts.run(
        lambda log: log.directory.set_retention(time_s, size_bytes, log.internals.deadline(None))
    )
    opts.report(
        {"time_s": time_s or None, "bytes": size_bytes or None},
        f"the log keeps {retention_text(time_s, size_bytes)}",
    )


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

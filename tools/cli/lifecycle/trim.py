"""`corfu trim`: delete a prefix of the log and report the space freed."""

from __future__ import annotations

import json

import click

import corfu
from corfu.client.log_client import LogClient, Prefix
from corfu.messages import StatusIs, TrimReached
from corfu.places import trim_end
from corfu.tools.cli.common.arguments import OFFSET, OffsetCommand
from corfu.tools.cli.common.common_options import CommonOptions, change_options
from corfu.tools.cli.common.connections import cluster_health
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import warn
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.reports.trim_text import (
    hold_notes,
    plan_sentence,
    prefix_sentence,
    reached_sentence,
    trim_warnings,
)
from corfu.types import Offset

from .deletion_progress import command_waiter


@click.command(
    cls=OffsetCommand,
    epilog="""\
\b
Examples:
  corfu trim 1000                  delete entries 0 to 999; asks first on a terminal
  corfu trim 1000 --yes            do not ask for confirmation
  corfu trim 1000 --dry-run        show the effect without applying it
  corfu trim $(corfu tail) --yes   delete everything in the log now
  corfu trim 1000 --force          delete held records too
  corfu trim 1000 -o json

Units free a journal file (32 MiB) only when all its entries are trimmed, so a small trim may free
nothing. The result says "at least" if a unit is still freeing files or did not respond.

Kafka gateways store their state in the log, so a trim stops at their newest checkpoint and at open
transactions, with exit status 1. A running gateway writes a checkpoint when a trim needs one.

Held records stay: those of tables and of streams that are compacted or kept forever, unfinished
jobs, unacknowledged Pulsar messages, and what a mirror has not copied. Skipping them needs a
running archiver. Without one, the trim goes no further than the oldest hold, and exits with status
1. If it times out while those records are being archived, it continues in the background.

A trim also deletes archived entries, and ignores the limits by time and size of their streams. The
archivers free that space afterwards. `corfu stream trim` deletes from one stream only.
""",
)
@click.argument("offset", type=OFFSET)
@click.option(
    "--force",
    is_flag=True,
    help="Also delete held records. Tables then fail to load.",
)
@change_options
def trim(offset: Offset, force: bool, opts: CommonOptions) -> None:
    """Permanently delete the records below OFFSET, except those that are held.

    An OFFSET above the tail is rejected. An OFFSET that is already trimmed changes nothing.
    """
    if opts.dry_run:
        status = cluster_health(opts).best
        before, mark = planned(status, offset)
        result: dict[str, object] = {"dry_run": True, "mark_before": before, "mark": mark}
        sentence = plan_sentence(before, mark)
        _warn(offset, opts, force=force)
    else:
        if opts.must_confirm:
            _warn(offset, opts, force=force)
            confirm(opts.run(lambda log: log.prefix(offset)))
        try:
            reached = opts.run(lambda log: _apply(log, offset, force=force))
        except corfu.TrimHeldError as error:
            if opts.as_json:
                held = {"dry_run": False, "mark": error.trim_mark, "held_back": str(error)}
                click.echo(json.dumps(held))
            raise CommandError(str(error), Status.NO) from error
        kept = [] if force else opts.run(lambda log: hold_notes(log, offset))
        result = as_json(reached) | {"kept": kept}
        sentence = "\n".join([reached_sentence(reached), *(f"kept: {each}" for each in kept)])
    opts.report(result, sentence)


async def _apply(log: LogClient, offset: Offset, *, force: bool) -> TrimReached:
    with command_waiter(log) as waiter:
        return await log.trim_counting(offset, waiter, force=force)


def _warn(offset: Offset, opts: CommonOptions, *, force: bool) -> None:
    for warning in opts.run(lambda log: trim_warnings(log, offset, force=force)):
        warn(warning)


def confirm(prefix: Prefix) -> None:
    """Ask the user to confirm a trim, unless it would delete nothing.

    Raises:
        CommandError: The user did not confirm.
    """
    if prefix.start != prefix.end:
        confirm_or_fail(f"{prefix_sentence(prefix)}\nDelete them?", "nothing was trimmed")


def planned(status: StatusIs, offset: Offset) -> tuple[Offset, Offset]:
    """Return the current trim mark and the mark after a trim, using the leader's unconfirmed tail.

    Raises:
        CommandError: No leader responded, so the tail is unknown.
        UsageError: The offset is above the tail.
    """
    if status.tail is None:
        raise CommandError("no leader answers, so the tail is unknown", Status.UNAVAILABLE)
    return status.trim_mark, max(status.trim_mark, trim_end(offset, status.trim_mark, status.tail))


def as_json(reached: TrimReached) -> dict[str, object]:
    """Return what `-o json` prints."""
    return {
        "dry_run": False,
        "mark_before": reached.mark_before,
        "mark": reached.mark,
        "freed_files": reached.freed_files,
        "freed_bytes": reached.freed_bytes,
        "units": reached.units,
        "at_least": reached.at_least,
    }

"""`corfu trim`: delete a prefix of the log and report the space freed."""

from __future__ import annotations

import json

import click

import corfu
from corfu.client.log_client import LogClient, Prefix
from corfu.client.trim_holds import read_trim_holds
from corfu.display import timestamp_text
from corfu.gateway.core.membership import live_gateways
from corfu.messages import GuardedKind, StatusIs, TrimReached
from corfu.places import trim_end
from corfu.tools.cli.clients.admin_client import cluster_health
from corfu.tools.cli.clients.stream_policy import read_states
from corfu.tools.cli.common.arguments import OFFSET, OffsetCommand
from corfu.tools.cli.common.common_options import CommonOptions, change_options, request_deadline
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import warn
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.common.tables import counted, first_names, mebibytes
from corfu.types import Offset


@click.command(
    cls=OffsetCommand,
    epilog="""\
\b
Examples:
  corfu trim 1000                  delete entries 0 to 999; asks first on a terminal
  corfu trim 1000 --yes            do not ask for confirmation
  corfu trim 1000 --dry-run        show the effect without applying it
  corfu trim $(corfu tail) --yes   delete everything in the log now
  corfu trim 1000 -o json

Units free a journal file (32 MiB) only when all its entries are trimmed, so a small trim may free
nothing. The result says "at least" if a unit is still freeing files or did not respond.

Kafka gateways store their state in the log, so a trim stops at their newest checkpoint and at open
transactions, with exit status 1. A running gateway writes a checkpoint when a trim needs one.

With the archive on, a trim also deletes archived entries, whatever the policies of their streams
say. The archivers free that space afterwards. `corfu stream trim` deletes from one stream only.
""",
)
@click.argument("offset", type=OFFSET)
@change_options
def trim(offset: Offset, opts: CommonOptions) -> None:
    """Permanently delete every entry below OFFSET, and report the space freed.

    An OFFSET above the tail is rejected. The trim mark never moves backwards.
    """
    if opts.dry_run:
        status = cluster_health(opts).best
        before, mark = planned(status, offset)
        result: dict[str, object] = {"dry_run": True, "mark_before": before, "mark": mark}
        sentence = plan_sentence(before, mark)
        _warn(offset, opts)
    else:
        if opts.must_confirm:
            _warn(offset, opts)
            confirm(opts.run(lambda log: log.prefix(offset)))
        try:
            reached = opts.run(lambda log: log.trim_counting(offset))
        except corfu.TrimHeldError as error:
            if opts.as_json:
                held = {"dry_run": False, "mark": error.trim_mark, "held_back": str(error)}
                click.echo(json.dumps(held))
            raise CommandError(str(error), Status.NO) from error
        result, sentence = as_json(reached), reached_sentence(reached)
    opts.report(result, sentence)


def _warn(offset: Offset, opts: CommonOptions) -> None:
    for warning in opts.run(lambda log: trim_warnings(log, offset, opts.timeout)):
        warn(warning)


async def trim_warnings(log: LogClient, offset: Offset, timeout_s: float) -> list[str]:
    """Return warnings about a trim's effect on Kafka clients and on the archive."""
    warnings = await _kafka_warnings(log, offset, timeout_s) + await _archive_warnings(log, offset)
    return warnings + await _table_warnings(log, offset)


async def _table_warnings(log: LogClient, offset: Offset) -> list[str]:
    try:
        streams = await log.guarded.list_all(request_deadline(log))
    except corfu.OldReplicaError:
        # A cluster too old for streams has no tables.
        return []
    names = sorted(s.name for s in streams if s.kind is GuardedKind.TABLE and s.start < offset)
    return (
        [f"a trim cuts tables ({first_names(names)}), which then refuse to load"] if names else []
    )


async def _archive_warnings(log: LogClient, offset: Offset) -> list[str]:
    if not await log.archive.is_on():
        return []
    if offset <= (await log.archive.status(request_deadline(log))).log_start:
        return []
    states, warnings = await read_states(log), ["a trim also deletes the entries in the archive"]
    ids = await log.stream_ids(request_deadline(log))
    own = (each for each in states.values() if not each.policy.inherits and each.start < offset)
    keeping = {each.stream for each in own}
    if names := sorted(name for name, id_ in ids.items() if id_ in keeping):
        warnings.append(
            f"a trim ignores the policies of streams ({first_names(names)}): corfu stream trim "
            "affects only one stream"
        )
    return warnings


async def _kafka_warnings(log: LogClient, offset: Offset, timeout_s: float) -> list[str]:
    """Return warnings about a trim's effect on Kafka clients; none if there are no gateways."""
    directory, deadline = log.directory, log.endpoint.now() + timeout_s
    try:
        if not await directory.has_gateways(deadline):
            return []
    except corfu.OldReplicaError:
        # A cluster too old for streams has no gateways.
        return []
    await directory.refresh_shapes(deadline)
    await directory.streams(deadline)
    holds, warnings = await read_trim_holds(log, deadline), []
    if holds.allowed(offset) < offset and not await live_gateways(log, deadline):
        warnings.append(f"the trim will be {holds.limit_text(offset)}")
    if keeping := [str(each) for each in holds.topics.topics if not each.compacted]:
        warnings.append(f"a trim ignores the retention of Kafka topics, such as {keeping[0]}")
    if names := sorted(name for name, shape in directory.shapes.items() if shape.compacted):
        warnings.append(
            f"a trim also cuts compacted Kafka topics ({first_names(names)}), "
            "in which programs keep their state"
        )
    return warnings


def confirm(prefix: Prefix) -> None:
    """Ask the user to confirm a trim, unless it would delete nothing.

    Raises:
        CommandError: The user did not confirm.
    """
    if prefix.start != prefix.end:
        confirm_or_fail(f"{prefix_sentence(prefix)}\nDelete them?", "nothing was trimmed")


def prefix_sentence(prefix: Prefix) -> str:
    """Describe what a trim would delete, with times in the local zone."""
    count, last = prefix.end - prefix.start, prefix.end - 1
    entries = f"up to {count:,} entries ({prefix.start} to {last})"
    if count == 1:
        entries = f"the entry at {last}"
    times = ""
    if prefix.times is not None:
        first, newest = (timestamp_text(time // 10**6) for time in prefix.times)
        times = f"appended {first} to {newest}, "
    return f"This permanently deletes: {entries}, {times}on {counted(prefix.units, 'unit')}."


def planned(status: StatusIs, offset: Offset) -> tuple[Offset, Offset]:
    """Return the current trim mark and the mark after a trim, using the leader's unconfirmed tail.

    Raises:
        CommandError: No leader responded, so the tail is unknown.
        UsageError: The offset is above the tail.
    """
    if status.tail is None:
        raise CommandError("no replica leads, so the tail is unknown", Status.UNAVAILABLE)
    return status.trim_mark, max(status.trim_mark, trim_end(offset, status.trim_mark, status.tail))


def plan_sentence(before: Offset, mark: Offset) -> str:
    """Describe what a trim would do."""
    if mark == before:
        return f"would change nothing: trimmed below {before:,} already"
    return (
        f"would trim below {mark:,} (now below {before:,}): {counted(mark - before, 'offset')}, "
        "holes and junk included"
    )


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


def reached_sentence(reached: TrimReached) -> str:
    """Describe the result of a trim."""
    least = "at least " if reached.at_least else ""
    return (
        f"trimmed below {reached.mark:,}: freed {least}"
        f"{counted(reached.freed_files, 'journal file')} ({mebibytes(reached.freed_bytes)}) "
        f"on {counted(reached.units, 'unit')}"
    )

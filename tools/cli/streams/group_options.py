"""The options and the confirmation that `corfu group` and `corfu queue` share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import click

from corfu.admin.group_client import GroupClient
from corfu.backlog.counter import CountProblem
from corfu.client.log_client import LogClient
from corfu.messages import GroupIs
from corfu.text.display import duration_text
from corfu.tools.cli.common.arguments import log_time, parse_place, parse_time, position_of
from corfu.tools.cli.common.common_options import CommonOptions
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import warn
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.common.runner import Result
from corfu.tools.cli.common.tables import counted
from corfu.types import Position


def run_with_groups(
    opts: CommonOptions, work: Callable[[GroupClient], Awaitable[Result]]
) -> Result:
    """Connect to the cluster, and return the result of `work`."""
    return opts.run(lambda log: work(GroupClient(log)))


def execute_change(
    opts: CommonOptions,
    work: Callable[[GroupClient], Awaitable[None]],
    verbs: tuple[str, str],
    what: str,
    result: dict[str, object],
) -> None:
    """Confirm, run `work` and print the result. `verbs` are the infinitive and past tense."""
    plan = f"would {verbs[0]} {what}"
    if opts.must_confirm:
        confirm_or_fail(f"This {plan}.\nContinue?", "nothing was changed")
    if not opts.dry_run:
        run_with_groups(opts, work)
    opts.report({"dry_run": opts.dry_run, **result}, plan if opts.dry_run else f"{verbs[1]} {what}")


def lag_text(offsets: int, lag_ms: int) -> str:
    """Describe a lag in offsets and in time."""
    return f"{counted(offsets, 'offset')}, {duration_text(lag_ms / 1000)}" if offsets else "none"


count_option = click.option(
    "--count-for",
    "count_s",
    type=click.IntRange(0, 86_400),
    default=5,
    show_default=True,
    metavar="SECONDS",
    help="Read backlogs for at most this long. Unfinished counts are marked with +.",
)


def warn_if_incomplete(subject: str, problem: str) -> None:
    """Explain why the counts of a group or a queue are lower bounds, if they are."""
    if problem:
        why = "raise --count-for to finish it" if problem is CountProblem.UNFINISHED else problem
        warn(f"the count of {subject} is a lower bound: {why}")


ResetTarget = str | Position | float
"""Target of a reset: "beginning" or "end", a position, or a Unix time."""


def _parse_target(_context: click.Context, _option: click.Parameter, text: str) -> ResetTarget:
    if text in ("beginning", "end"):
        return text
    with suppress(ValueError):
        return position_of(parse_place(text))
    with suppress(ValueError):
        return parse_time(text)
    raise click.BadParameter(
        f"{text!r} is not beginning, end, a position (17, 17.3) or a time (-5m, 2026-05-01T12:00)"
    )


async def cursor_for(log: LogClient, info: GroupIs, target: ResetTarget) -> Position:
    """Return the cursor to which a reset moves. Raises CommandError if it is outside the log."""
    if isinstance(target, str):
        return Position(info.trim_mark if target == "beginning" else await log.tail(), 0)
    if not isinstance(target, Position):
        return Position(await log.seek(log_time(target, log.internals.wall_time)), 0)
    if not Position(info.trim_mark, 0) <= target <= Position(info.tail, 0):
        text = f"{target} is outside the log, which spans {info.trim_mark} to its tail {info.tail}"
        raise CommandError(text, Status.USAGE)
    return target


reset_target_option = click.option(
    "--to",
    required=True,
    callback=_parse_target,
    metavar="WHERE",
    help="Deliver records from here on: beginning, end, a position or a time.",
)

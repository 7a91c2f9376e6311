"""`corfu chain copies`: show or change the number of copies and `min_copies`."""

from __future__ import annotations

import json

import click

from corfu.cluster.goals import CopiesChange, GoalKind, GoalRecord, GoalStatus
from corfu.config import CHAIN_UNITS_MAX, MIN_REPLICAS_DEFAULT
from corfu.messages import StatusIs
from corfu.tools.cli.common.common_options import CommonOptions
from corfu.tools.cli.common.connections import new_goal
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.reports.goal_text import goal_as_json, goal_progress

from .goals import GOAL_HELP, current_status, goal_options, run_goals

_COUNT = click.IntRange(1, CHAIN_UNITS_MAX)


@click.command(
    short_help="Show or change the number of copies.",
    epilog=f"""\
\b
Examples:
  corfu chain copies                       show the current values
  corfu chain copies 3 --dry-run
  corfu chain copies 3                     keep every entry on three units
  corfu chain copies 3 --min-copies 3      never append to fewer units

{GOAL_HELP}
""",
)
@click.argument("count", type=_COUNT, required=False, metavar="[N]")
@click.option(
    "--min-copies",
    type=_COUNT,
    metavar="M",
    help="Require M units in a chain that takes appends.  "
    "[default: the current value, but at least 2 and at most N]",
)
@click.option("--undo", is_flag=True, help="Return to the values before the change to N copies.")
@goal_options
def copies(
    count: int | None, min_copies: int | None, undo: bool, no_wait: bool, opts: CommonOptions
) -> None:
    """Set the number of units in every chain to N, for new and stored entries.

    More copies need spares. For fewer copies, the units first scrub their entries. Each chain then
    keeps its best-placed units, and the others become spares. A new change replaces one that is in
    progress. Without N, show the current values.
    """
    if count is None and (undo or min_copies is not None):
        raise click.UsageError("--min-copies and --undo need the number of copies, N")
    if count and min_copies and min_copies > count:
        raise click.UsageError(f"--min-copies is {min_copies}, but must not exceed N ({count})")
    status = current_status(opts)
    if count is None:
        _show(status, opts)
        return
    values = (count, min_copies or default_min_copies(status, count))
    if undo:
        values = previous_values(status, values)
    run_goals([new_goal(GoalKind.SET_COPIES, parameters=values)], opts, no_wait=no_wait)


def default_min_copies(status: StatusIs, count: int) -> int:
    """Return `min_copies` for `count` copies. It falls only as far as that number requires."""
    active = (each.goal for each in _records(status) if each.status is GoalStatus.ACTIVE)
    wanted = [CopiesChange(*goal.parameters).min_replicas for goal in active]
    return min(count, max(MIN_REPLICAS_DEFAULT, status.layout.min_replicas, *wanted))


def _records(status: StatusIs) -> list[GoalRecord]:
    return [each for each in status.goal_records if each.goal.kind is GoalKind.SET_COPIES]


def previous_values(status: StatusIs, values: tuple[int, int]) -> tuple[int, int]:
    """Return the values before the change to `values`, which must be the last one or be undone."""
    changes = [CopiesChange(*each.goal.parameters) for each in _records(status)]
    for change in reversed(changes):
        previous = (change.previous_copies, change.previous_min_replicas)
        if change[:2] == values and changes[-1][:2] in (values, previous):
            return previous
    raise CommandError(
        f"refused: the last change did not set copies {values[0]} and min_copies {values[1]}: "
        "give the values that you want, without --undo",
        Status.NO,
    )


def _show(status: StatusIs, opts: CommonOptions) -> None:
    active = next((each for each in _records(status) if each.status is GoalStatus.ACTIVE), None)
    values = {"copies": status.wanted_replicas, "min_replicas": status.layout.min_replicas}
    if opts.as_json:
        goal = None if active is None else goal_as_json(active)
        click.echo(json.dumps({**values, "goal": goal}, indent=2))
        return
    click.echo(f"copies: {status.wanted_replicas}\nmin_copies: {status.layout.min_replicas}")
    if active is not None:
        click.echo(f"in progress: {active.goal}: {goal_progress(status, active.goal)}")

"""Shared flow of the commands that submit a goal: print the plan, submit it, and wait."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence

import click

from corfu.admin.goal_client import WATCH_TIMEOUT_S, newest_status, set_goal, watch
from corfu.client.cluster import Cluster
from corfu.cluster.goals import Goal, GoalRecord, GoalStatus
from corfu.messages import GoalIs, StatusIs
from corfu.tools.cli.common.common_options import CommonOptions, common_options, dry_run_option
from corfu.tools.cli.common.connections import open_leader_client
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.progress import spinner
from corfu.tools.cli.common.runner import Result, run
from corfu.tools.cli.common.tables import numbered_steps
from corfu.tools.cli.reports.goal_text import goal_as_json, goal_progress, outcome_text

GOAL_HELP = """\
Exit status: 0 done (for a dry run: possible), 1 refused or cancelled, 2 invalid usage, 3 no leader
responded and nothing was done, 4 no leader responded and the request may have been accepted."""


def goal_options(command: Callable[..., None]) -> Callable[..., None]:
    """Like `common_options`, with `--dry-run` and `--no-wait`."""
    text = "Return as soon as the cluster accepts the request."
    no_wait_option = click.option("--no-wait", is_flag=True, help=text)
    return dry_run_option(no_wait_option(common_options(command)))


def run_goals(
    goals: Sequence[Goal],
    opts: CommonOptions,
    *,
    no_wait: bool,
    undo: bool = False,
    confirm: Callable[[], None] = lambda: None,
    json_fields: Mapping[str, object] | None = None,
) -> None:
    """Print the plans of all goals, then submit all, and then wait for all.

    With `json_fields`, the JSON output has them too, and lists all goals. Raises CommandError if a
    goal is rejected.
    """

    def submit(goal: Goal, *, dry_run: bool) -> GoalIs:
        reply = run_at_leader(
            opts, lambda cluster: set_goal(cluster, goal, opts.timeout, dry_run=dry_run, undo=undo)
        )
        if not reply.accepted:
            _report([reply], [], opts, None)
            raise CommandError(f"refused: {reply.reason}", Status.NO)
        return reply

    plans = [submit(goal, dry_run=True) for goal in goals]
    if not opts.as_json:
        for goal, plan in zip(goals, plans, strict=True):
            _print_plan(goal, plan, undo=undo)
    if opts.dry_run:
        _report(plans, [], opts, json_fields)
        return
    known = [None if undo else plan.record for plan in plans]
    if None in known:
        confirm()
    try:
        for index in [index for index, record in enumerate(known) if record is None]:
            plans[index] = submit(goals[index], dry_run=False)
            known[index] = plans[index].record
        records = [each if no_wait or undo else _wait(each, opts) for each in known if each]
    except KeyboardInterrupt:
        click.echo("\n".join(map(_interruption_text, goals, known)), err=True)
        raise
    assert len(records) == len(goals)
    _report(plans, records, opts, json_fields)
    for record in records:
        if record.status is GoalStatus.CANCELLED and not undo:
            raise CommandError(f"{record.goal}: cancelled: {record.detail}", Status.NO)


def run_at_leader(opts: CommonOptions, work: Callable[[Cluster], Awaitable[Result]]) -> Result:
    """Open a leader client, and return the result of `work`."""

    async def connected() -> Result:
        async with open_leader_client(opts) as cluster:
            return await work(cluster)

    return run(connected())


def current_status(opts: CommonOptions) -> StatusIs:
    """Return the newest status. Raises CommandError if no replica answers."""
    if (status := run_at_leader(opts, newest_status)) is None:
        raise CommandError("no replica answers", Status.UNAVAILABLE)
    return status


def _interruption_text(goal: Goal, record: GoalRecord | None) -> str:
    if record is None:
        return (
            f"the {goal} may have been accepted; `corfu status` shows whether it was, "
            "and the same command waits for it"
        )
    return (
        f"the cluster continues with the {record.goal}; `corfu status` shows the progress, "
        "the same command waits again, and --undo cancels it where possible"
    )


def _wait(record: GoalRecord, opts: CommonOptions) -> GoalRecord:
    if record.status is not GoalStatus.ACTIVE:
        return record
    with spinner("...") as show:

        def on_status(status: StatusIs) -> None:
            show(f"{record.goal}: {goal_progress(status, record.goal)}")

        return run_at_leader(
            opts, lambda cluster: watch(cluster, record.goal.id, on_status, WATCH_TIMEOUT_S)
        )


def _print_plan(goal: Goal, plan: GoalIs, *, undo: bool) -> None:
    record = plan.record
    if undo:
        click.echo("plan:")
    elif record is None:
        click.echo(f"plan for the {goal}:")
    elif record.status is GoalStatus.ACTIVE:
        click.echo(f"the {record.goal} is in progress; remaining steps:")
    else:
        return
    if plan.steps:
        click.echo(numbered_steps(plan.steps))


def _report(
    plans: list[GoalIs],
    records: list[GoalRecord],
    opts: CommonOptions,
    json_fields: Mapping[str, object] | None,
) -> None:
    if not opts.as_json:
        for record in records:
            click.echo(outcome_text(record))
        return
    result: dict[str, object] = {
        "accepted": plans[-1].accepted,
        "reason": plans[-1].reason or None,
        "steps": [step for plan in plans for step in plan.steps],
        "goal": goal_as_json(records[-1]) if records else None,
    }
    if json_fields is not None:
        result |= {"goals": list(map(goal_as_json, records)), **json_fields}
    click.echo(json.dumps(result, indent=2))

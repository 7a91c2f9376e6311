"""Shared flow of the commands that submit a goal: print the plan, submit it, and wait."""

from __future__ import annotations

import contextlib
import json
import os
import random
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import TypeVar

import click

from corfu.addresses import parse_addresses
from corfu.client.cluster import Cluster
from corfu.client.settings import ClientSettings
from corfu.goals import Goal, GoalKind, GoalRecord, GoalStatus
from corfu.messages import GoalIs, StatusIs
from corfu.types import ClusterId, GoalId, UnitId

from .admin_client import connect_admin
from .failure import CommandError, Status
from .goal_client import newest_status, set_goal, watch
from .goal_text import goal_as_json, outcome_text, progress
from .options import cluster_option, output_option, timeout_option
from .runner import run
from .tables import new_console

Command = TypeVar("Command", bound=Callable[..., object])

WATCH_TIMEOUT_S = 30.0
"""How long to keep waiting for a goal while no replica responds. Elections take less."""

GOAL_HELP = """\
Exit status: 0 done (for a dry run: possible), 1 refused or cancelled, 2 invalid usage, 3 no leader
responded and nothing was done, 4 no leader responded and the request may have been accepted."""


@dataclass(frozen=True, slots=True)
class GoalOptions:
    """Options of a command that submits a goal."""

    cluster: str
    timeout: float
    dry_run: bool
    undo: bool
    no_wait: bool
    output: str

    @property
    def json(self) -> bool:
        """Whether to print one JSON object and nothing else."""
        return self.output == "json"


def goal_options(command: Command) -> Command:
    """Add the options common to all commands that submit a goal."""
    options = (
        cluster_option,
        timeout_option,
        click.option("--dry-run", is_flag=True, help="Print the plan without applying it."),
        click.option(
            "--no-wait", is_flag=True, help="Return as soon as the cluster accepts the request."
        ),
        output_option,
    )
    for option in reversed(options):
        command = option(command)
    return command


def new_goal(kind: GoalKind, *units: int) -> Goal:
    """Return a goal with a new random id."""
    return Goal(GoalId(os.urandom(16)), kind, tuple(UnitId(id_) for id_ in units))


def run_goal(goal: Goal, options: GoalOptions, confirm: Callable[[], None] = lambda: None) -> None:
    """Print a goal's plan, submit the goal and wait for it. Raises CommandError if rejected."""
    plan = run(_ask(goal, options, dry_run=True))
    if not plan.accepted:
        _refuse(plan, options)
    if not options.json:
        _print_plan(goal, plan, options)
    if options.dry_run:
        _report(plan, options)
        return
    record = None if options.undo else plan.record
    if record is None:
        confirm()
    try:
        if record is None:
            plan = run(_ask(goal, options, dry_run=False))
            if not plan.accepted:
                _refuse(plan, options)
            record = plan.record
        assert record is not None
        if record.status is GoalStatus.ACTIVE and not (options.no_wait or options.undo):
            record = _wait(record, options)
    except KeyboardInterrupt:
        click.echo(_interruption_text(goal, record), err=True)
        raise
    _report(plan, options, record)
    if record.status is GoalStatus.CANCELLED and not options.undo:
        raise CommandError(f"{record.goal}: cancelled: {record.detail}", Status.NO)


@contextlib.asynccontextmanager
async def open_leader_client(options: GoalOptions) -> AsyncIterator[Cluster]:
    """Yield a `Cluster` that is connected to the replicas and has fetched a layout."""
    replicas = parse_addresses(options.cluster)
    async with connect_admin(replicas) as client:

        def learn(cluster: ClusterId) -> None:
            client.driver.link.cluster = cluster

        rng = random.Random()  # noqa: S311 - jitter
        cluster = Cluster(client.driver, ClientSettings(), rng, replicas, learn)
        try:
            await cluster.open(options.timeout)
            yield cluster
        finally:
            cluster.close()


async def _ask(goal: Goal, options: GoalOptions, *, dry_run: bool) -> GoalIs:
    async with open_leader_client(options) as cluster:
        return await set_goal(cluster, goal, options.timeout, dry_run=dry_run, undo=options.undo)


def wanted_replicas(options: GoalOptions) -> int:
    """Return the configured number of units per chain."""

    async def ask() -> int:
        async with open_leader_client(options) as cluster:
            status = await newest_status(cluster)
            if status is None:
                raise CommandError("no replica answers", Status.UNAVAILABLE)
            return status.wanted_replicas

    return run(ask())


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


def _wait(record: GoalRecord, options: GoalOptions) -> GoalRecord:
    console = new_console(stderr=True)
    spinner = console.status("...") if console.is_terminal and not options.json else None

    def on_status(status: StatusIs) -> None:
        if spinner is not None:
            spinner.update(f"{record.goal}: {progress(status)}")

    async def wait() -> GoalRecord:
        async with open_leader_client(options) as cluster:
            return await watch(cluster, record.goal.id, on_status, WATCH_TIMEOUT_S)

    with spinner or contextlib.nullcontext():
        return run(wait())


def _print_plan(goal: Goal, plan: GoalIs, options: GoalOptions) -> None:
    record = plan.record
    if options.undo:
        click.echo("plan:")
    elif record is None:
        click.echo(f"plan for the {goal}:")
    elif record.status is GoalStatus.ACTIVE:
        click.echo(f"the {record.goal} is in progress; remaining steps:")
    else:
        return
    for number, step in enumerate(plan.steps, 1):
        click.echo(f"  {number}. {step}")


def _refuse(plan: GoalIs, options: GoalOptions) -> None:
    if options.json:
        click.echo(json.dumps(_as_json(plan, None), indent=2))
    raise CommandError(f"refused: {plan.reason}", Status.NO)


def _report(plan: GoalIs, options: GoalOptions, record: GoalRecord | None = None) -> None:
    if options.json:
        click.echo(json.dumps(_as_json(plan, record), indent=2))
    elif record is not None:
        click.echo(outcome_text(record))


def _as_json(plan: GoalIs, record: GoalRecord | None) -> dict[str, object]:
    return {
        "accepted": plan.accepted,
        "reason": plan.reason or None,
        "steps": list(plan.steps),
        "goal": None if record is None else goal_as_json(record),
    }

"""Sends the requests of the `corfu key` commands to the leader, and reports their failures."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import click

from corfu.client.keys import KeyAdmin
from corfu.errors import AccessError, UnavailableError, UsageError

from .failure import CommandError, Status
from .goals import GoalOptions, open_leader_client
from .options import Command, cluster_option, output_option, own_key, timeout_option
from .runner import Result, run

REPEAT_ADVICE = "it may have been done; run the same command again to be sure"

dry_run_option = click.option("--dry-run", is_flag=True, help="Print the plan without applying it.")


def change_options(command: Command) -> Command:
    """Add the options that all commands which change keys or rights have."""
    return dry_run_option(cluster_option(timeout_option(output_option(command))))


def ask_as_admin(opts: GoalOptions, call: Callable[[KeyAdmin, float], Awaitable[Result]]) -> Result:
    """Return the result of `call`, given a connected client and the deadline."""
    if own_key() is None:
        raise CommandError(
            "this command requires an admin's key: give --key FILE, or set CORFU_KEY "
            "(corfu key init creates the first one)",
            Status.USAGE,
        )

    async def ask() -> Result:
        async with open_leader_client(opts) as cluster:
            try:
                return await call(KeyAdmin(cluster), cluster.endpoint.now() + opts.timeout)
            except AccessError:
                raise
            except UsageError as error:
                raise CommandError(f"refused: {error}", Status.NO) from error

    return run(ask())


def apply_as_admin(
    opts: GoalOptions, change: Callable[[KeyAdmin, float], Awaitable[Result]], advice: str
) -> Result:
    """Like `ask_as_admin`, for a change. `advice` is shown if the outcome is unknown."""
    try:
        return ask_as_admin(opts, change)
    except KeyboardInterrupt:
        click.echo(advice, err=True)
        raise
    except UnavailableError as error:
        if error.outcome != "unknown":
            raise
        raise CommandError(f"{error}; {advice}", Status.UNKNOWN) from error


def numbered_steps(steps: Sequence[str]) -> str:
    """Return one indented, numbered line for each step."""
    return "\n".join(f"  {number}. {step}" for number, step in enumerate(steps, 1))


def plan_text(steps: Sequence[str], warnings: Sequence[str]) -> str:
    """Return the steps of a plan, followed by its warnings."""
    plan = f"plan:\n{numbered_steps(steps)}" if steps else "nothing to change"
    return "\n".join([plan, *(f"warning: {each}" for each in warnings)])

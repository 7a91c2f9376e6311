"""Sends the requests of the `corfu key` commands to the leader, and reports their failures."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import click

from corfu.client.cluster import Cluster
from corfu.client.directory.keys import KeyAdmin
from corfu.errors import AccessError, UnavailableError, UsageError
from corfu.tools.cli.cluster.goals import run_at_leader
from corfu.tools.cli.common.common_options import CommonOptions
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import own_key
from corfu.tools.cli.common.runner import Result
from corfu.tools.cli.common.tables import numbered_steps

REPEAT_ADVICE = "it may have been done; run the same command again to be sure"


def ask_as_admin(
    opts: CommonOptions, call: Callable[[KeyAdmin, float], Awaitable[Result]]
) -> Result:
    """Return the result of `call`, given a connected client and the deadline."""
    if own_key() is None:
        raise CommandError(
            "this command requires an admin's key: give --key FILE, or set CORFU_KEY "
            "(corfu key init creates the first one)",
            Status.USAGE,
        )

    async def ask(cluster: Cluster) -> Result:
        try:
            return await call(KeyAdmin(cluster), cluster.endpoint.now() + opts.timeout)
        except AccessError:
            raise
        except UsageError as error:
            raise CommandError(f"refused: {error}", Status.NO) from error

    return run_at_leader(opts, ask)


def apply_as_admin(
    opts: CommonOptions, change: Callable[[KeyAdmin, float], Awaitable[Result]], advice: str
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


def plan_text(steps: Sequence[str], warnings: Sequence[str]) -> str:
    """Return the steps of a plan, followed by its warnings."""
    plan = f"plan:\n{numbered_steps(steps)}" if steps else "nothing to change"
    return "\n".join([plan, *(f"warning: {each}" for each in warnings)])

"""`corfu gateway release`: let trims and retention delete the state of the Kafka gateways."""

from __future__ import annotations

import json

import click

from corfu.client.directory.trim_holds import release_compacted_topics, release_trim_limit
from corfu.client.log_client import LogClient
from corfu.gateway.core.membership import live_gateways
from corfu.keys import Role
from corfu.tools.cli.common.common_options import (
    CommonOptions,
    common_options,
    yes_option,
)
from corfu.tools.cli.common.options import require_role
from corfu.tools.cli.common.prompts import confirm_or_fail

_CONFIRMATION = (
    "Trims and retention may then permanently delete Kafka's committed offsets, topic configs and "
    "transactions, and the records of compacted topics.\nRelease them?"
)


@click.command(
    epilog="""\
\b
Examples:
  corfu gateway release          asks first on a terminal
  corfu gateway release --yes

Use this if the cluster runs neither gateways nor archivers, or to trim a disk that is too full for
a checkpoint. The command itself deletes nothing. The next checkpoint of a gateway or an archiver
protects what is left. An archiver first aborts the open transactions.
"""
)
@yes_option
@common_options
def release(opts: CommonOptions) -> None:
    """Let trims and retention delete the gateways' state."""
    require_role(Role.ADMIN, "releasing the gateways' state")
    if opts.must_confirm:
        confirm_or_fail(_CONFIRMATION, "nothing was released")
    running = opts.run(_release)
    if opts.as_json:
        click.echo(json.dumps({"released": running is not None, "running_gateways": running or 0}))
    elif running is None:
        click.echo("nothing to release: no gateway has run in this cluster")
    else:
        until = (
            "a running gateway writes its next checkpoint"
            if running
            else "a gateway starts, or the archive needs a checkpoint"
        )
        click.echo(f"released: trims and retention ignore the gateways' state until {until}")


async def _release(log: LogClient) -> int | None:
    """Release the holds. Return the number of running gateways; None if none has ever run."""
    deadline = log.internals.deadline(None)
    if not await log.directory.has_gateways(deadline):
        return None
    running = len(await live_gateways(log, deadline))
    await release_trim_limit(log, deadline)
    if not running:
        await release_compacted_topics(log, deadline)
    return running

"""`corfu mirror`: copy streams and groups from another cluster, and take them over."""

from __future__ import annotations

import asyncio
import json
import os
import time
from contextlib import AsyncExitStack

import click

import corfu
from corfu.errors import AccessError
from corfu.gateway.core.tasks import run_until_first
from corfu.keys import Role
from corfu.runtime.key_files import CREDENTIALS_VARIABLE, KEY_VARIABLE, find_credential_key
from corfu.tools.cli.common.common_options import CommonOptions, common_options, yes_option
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.failure import CommandError, SilentExit, Status
from corfu.tools.cli.common.options import cluster_option, require_role, timeout_option, warn
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.common.runner import run
from corfu.tools.mirror.copier import SOURCE_SETTINGS, Mirror
from corfu.tools.mirror.promotion import Promotion
from corfu.tools.mirror.state import MirrorSpec, MirrorStoppedError, checked_mirror_name
from corfu.tools.mirror.status import MirrorMonitor, MirrorStatus

SOURCE_CREDENTIAL = "source.key"

_PROGRESS_S = 5.0


@click.group(
    epilog="""\
\b
Examples:
  corfu mirror run east --from 10.1.0.1:9700 --streams carts,sold --groups seller
  corfu mirror show
  corfu mirror promote east
"""
)
def mirror() -> None:
    """Copy streams and groups from another cluster into this one."""


def _names(text: str | None) -> tuple[str, ...]:
    return tuple(sorted({name.strip() for name in (text or "").split(",")} - {""}))


@mirror.command(
    "run",
    epilog="""\
\b
Examples:
  corfu mirror run east --from 10.1.0.1:9700 --streams carts     copies to east.carts
  corfu mirror run east --from 10.1.0.1:9700 --streams carts --prefix ""
  corfu mirror run east --from 10.1.0.1:9700                     continues the mirror
""",
)
@click.argument("name")
@click.option(
    "--from", "source", required=True, metavar="HOST:PORT,...", help="The source's replicas."
)
@click.option(
    "--from-key",
    metavar="FILE",
    help=f"A reader key of the source.  [default: the systemd credential {SOURCE_CREDENTIAL}]",
)
@click.option("--streams", metavar="NAME,...", help="The streams and tables to copy.")
@click.option("--groups", metavar="NAME,...", help="The groups whose cursors to copy.")
@click.option("--prefix", help="The prefix of the names in this cluster.  [default: NAME.]")
@click.option("--skip", is_flag=True, help="Skip the trimmed, lost and oversized records so far.")
@dictionary_option
@cluster_option
@timeout_option
def run_mirror(
    name: str,
    source: str,
    from_key: str | None,
    streams: str | None,
    groups: str | None,
    prefix: str | None,
    skip: bool,
    dictionaries: tuple[bytes, ...],
    cluster: str,
    timeout: float,
) -> None:
    """Copy records exactly once and in order, until Ctrl-C. Run it near this cluster.

    It waits while a cluster is down. It exits with 1 at a gap in the source, or once promoted.
    """
    if not _names(streams) and (streams, groups, prefix) != (None, None, None):
        raise click.UsageError("--streams must name at least one stream")
    own_prefix = f"{checked_mirror_name(name)}." if prefix is None else prefix
    spec = MirrorSpec(_names(streams), _names(groups), own_prefix) if streams else None

    require_role(Role.WRITER, "running a mirror")

    async def copy() -> None:
        async with AsyncExitStack() as logs:
            target = await logs.enter_async_context(corfu.connect(cluster, timeout=timeout))
            key = from_key or find_credential_key(SOURCE_CREDENTIAL)
            # This cluster's key is not valid in the source.
            for variable in (KEY_VARIABLE, CREDENTIALS_VARIABLE):
                os.environ.pop(variable, None)
            opening = corfu.connect(
                source, key=key, timeout=timeout, dictionary=dictionaries, settings=SOURCE_SETTINGS
            )
            try:
                other = await logs.enter_async_context(opening)
            except AccessError as error:
                why = str(error).rpartition(": ")[0] or error
                advice = (
                    "give --from-key a reader key of the source, or omit it if that has no keys"
                )
                raise CommandError(f"the source: {why}: {advice}", Status.USAGE) from error
            own = Mirror(checked_mirror_name(name), other, target, wall=time.time, warn=warn)
            state = await own.open(spec)
            click.echo(_status_text(MirrorStatus(name, state, time.time())), err=True)
            await run_until_first(own.run(skips=skip), _report_progress(own))

    try:
        run(copy())
    except MirrorStoppedError as error:
        raise CommandError(str(error), Status.NO) from None


async def _report_progress(own: Mirror) -> None:
    """Print the progress until the mirror has caught up, and then wait until cancelled."""
    while not own.caught_up.is_set():
        try:
            await asyncio.wait_for(own.caught_up.wait(), _PROGRESS_S)
        except TimeoutError:
            click.echo("copied {:,} of {:,} offsets".format(*own.progress), err=True)
    click.echo("caught up; following the source until Ctrl-C", err=True)
    await asyncio.Event().wait()


@mirror.command(epilog="\b\nExamples:\n  corfu mirror show\n  corfu mirror show east -o json")
@click.argument("name", required=False)
@common_options
def show(name: str | None, opts: CommonOptions) -> None:
    """Show what each mirror copies, and how far behind it is."""
    statuses = opts.run(lambda log: MirrorMonitor(log, time.time).poll())
    found = [each for each in statuses if name in (None, each.name)]
    if name is not None and not found:
        raise CommandError(f"there is no mirror {name}", Status.NO)
    if opts.as_json:
        click.echo(json.dumps([each.as_json() for each in found]))
    else:
        lines = "\n".join(map(_status_text, found))
        click.echo(lines or "there is no mirror: see corfu mirror run", err=not found)


@mirror.command(epilog="\b\nExamples:\n  corfu mirror promote east")
@click.argument("name")
@yes_option
@common_options
def promote(name: str, opts: CommonOptions) -> None:
    """End a mirror permanently, and create its groups here, at their copied cursors.

    This needs an admin key, but not the source. Records that were not copied yet are missing
    here. Start the groups' members afterwards. It exits with 1 if a group could not be created.
    """
    require_role(Role.ADMIN, "a promotion")
    if opts.must_confirm:
        confirm_or_fail(f"End the mirror {name} permanently?", "nothing was changed")
    try:
        state, groups = opts.run(lambda log: Promotion(log, checked_mirror_name(name)).run())
    except MirrorStoppedError as error:
        raise CommandError(str(error), Status.NO) from None
    status = MirrorStatus(name, state, time.time())
    if opts.as_json:
        click.echo(json.dumps(status.as_json() | {"promoted": [g._asdict() for g in groups]}))
    else:
        click.echo(_status_text(status))
        for group in groups:
            outcome = "is ready" if group.is_created else "was not created"
            click.echo(
                f"group {group.name} {outcome}{': ' if group.problem else ''}{group.problem}"
            )
    if not all(group.is_created for group in groups):
        raise SilentExit(Status.NO)


def _status_text(status: MirrorStatus) -> str:
    if (state := status.state) is None:
        return f"mirror {status.name}: {status.progress}"
    spec = state.spec
    streams = ", ".join(f"{each} -> {spec.prefix}{each}" for each in spec.streams)
    groups = f"; groups {', '.join(spec.groups)}" if spec.groups else ""
    return (
        f"mirror {status.name}: {streams}{groups}; copied below {state.cursor}; {status.progress}"
    )

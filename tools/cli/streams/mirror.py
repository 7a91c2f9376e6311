"""`corfu mirror`: copy streams and groups from another cluster, and take them over."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial

import click

import corfu
from corfu.api.retries import LASTING_ERRORS, retry
from corfu.client.log_client import LogClient
from corfu.errors import AccessError, AppendError, CorfuError, UnavailableError
from corfu.gateway.core.tasks import run_until_first
from corfu.keys import Role
from corfu.refusals import without_remedy
from corfu.runtime.key_files import CREDENTIALS_VARIABLE, KEY_VARIABLE, find_credential_key
from corfu.tools.cli.common.aliases import AliasedGroup
from corfu.tools.cli.common.common_options import CommonOptions, common_options, yes_option
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.failure import CommandError, SilentExit, Status
from corfu.tools.cli.common.options import (
    cluster_option,
    own_key,
    require_role,
    timeout_option,
    warn,
)
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.single_option import SingleOption
from corfu.tools.cli.lifecycle.deletion_progress import command_waiter
from corfu.tools.cli.reports.room_checks import check_mirror_room
from corfu.tools.mirror.copier import SOURCE_SETTINGS, Mirror
from corfu.tools.mirror.history import Predecessor
from corfu.tools.mirror.promoted import PromotedGroup
from corfu.tools.mirror.promotion import Promotion
from corfu.tools.mirror.state import (
    STATE_KEY,
    MirrorSpec,
    MirrorStoppedError,
    checked_mirror_name,
    decode_state,
    state_table,
)
from corfu.tools.mirror.status import MirrorMonitor, MirrorStatus, read_differences

SOURCE_CREDENTIAL = "source.key"

_PROGRESS_S, _LAST_COMMIT_S, _RETRY_S = 5.0, 1.0, 1.0


@click.group(
    cls=AliasedGroup,
    aliases={"run": "start"},
    epilog="""\
\b
Examples:
  corfu mirror start east --from 10.1.0.1:9700 --streams carts,sold --groups seller
  corfu mirror show
  corfu mirror promote east
""",
)
def mirror() -> None:
    """Copy streams and groups from another cluster into this one."""


def _names(text: str | None) -> tuple[str, ...]:
    return tuple(sorted({name.strip() for name in (text or "").split(",")} - {""}))


@mirror.command(
    "start",
    epilog="""\
\b
Examples:
  corfu mirror start east --from 10.1.0.1:9700 --streams carts   copies to east.carts
  corfu mirror start east --from 10.1.0.1:9700 --streams carts --prefix ""
  corfu mirror start east --from 10.1.0.1:9700                   continues the mirror
  corfu mirror start west --from 10.2.0.1:9700 --failback east   reverses mirror east
""",
)
@click.argument("name")
@click.option(
    "--from",
    "source",
    required=True,
    metavar="HOST:PORT,...",
    help="Copy from the cluster that has these replicas.",
)
@click.option(
    "--from-key",
    cls=SingleOption,
    metavar="FILE",
    help=f"Read the source with this key.  [default: the systemd credential {SOURCE_CREDENTIAL}]",
)
@click.option("--streams", metavar="NAME,...", help="Copy these streams and tables.")
@click.option(
    "--groups",
    metavar="NAME,...",
    help="Copy these groups. A queue's group is QUEUE.queue.",
)
@click.option("--prefix", help="Put this prefix before the copied names.  [default: NAME.]")
@click.option(
    "--skip-lost",
    "skip",
    is_flag=True,
    help="Skip the records that the source has trimmed or lost so far, and oversized ones.",
)
@click.option(
    "--failback",
    metavar="MIRROR",
    help="Copy back what was written to the source after it promoted MIRROR.",
)
@click.option(
    "--resume",
    metavar="MIRROR",
    help="Continue after this cluster's promoted MIRROR, also from a restored source.",
)
@click.option(
    "--policies/--no-policies",
    default=None,
    help="Copy the streams' policies and Kafka configs.  [default: unchanged; on for a new mirror]",
)
@click.option(
    "--deletions/--no-deletions",
    default=None,
    help="Delete what the source trims or deletes.  [default: unchanged; off for a new mirror]",
)
@click.option(
    "--kafka-groups/--no-kafka-groups",
    default=None,
    help="Copy the offsets of Kafka groups.  [default: unchanged; on for a new mirror]",
)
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
    failback: str | None,
    resume: str | None,
    dictionaries: tuple[bytes, ...],
    cluster: str,
    timeout: float,
    **choices: bool | None,
) -> None:
    """Run a mirror, which copies records exactly once and in order, until Ctrl-C.

    --cluster names the destination; run the mirror near it. The mirror waits while either cluster
    is down, and a new one until the source has its streams. It exits with 1 if the source lacks
    records that are not copied yet, or once it is promoted.

    The mirror repeats the source's erasures in the copies, which needs an archiver here. It is
    created with an admin key. With a writer key, it leaves erasures and shorter policies to the
    promotion, and refuses --deletions.
    """
    if not _names(streams) and (streams, groups, prefix) != (None, None, None):
        raise click.UsageError("--streams must name at least one stream")
    own_prefix = f"{checked_mirror_name(name)}." if prefix is None else prefix
    spec = MirrorSpec(_names(streams), _names(groups), own_prefix) if streams else None
    predecessor = _predecessor(failback, resume, spec)
    require_role(Role.WRITER, "running a mirror")
    is_admin = (access := own_key()) is None or access.role >= Role.ADMIN

    async def copy() -> None:
        async with AsyncExitStack() as logs:
            target = await _when_available(
                "this cluster",
                lambda: logs.enter_async_context(corfu.connect(cluster, timeout=timeout)),
            )
            if not is_admin and await state_table(target, name).get(STATE_KEY) is None:
                require_role(Role.ADMIN, "creating a mirror, which repeats its source's erasures,")
            key = from_key or find_credential_key(SOURCE_CREDENTIAL)
            # This cluster's key is not valid in the source.
            for variable in (KEY_VARIABLE, CREDENTIALS_VARIABLE):
                os.environ.pop(variable, None)
            connect = partial(
                corfu.connect,
                source,
                key=key,
                timeout=timeout,
                dictionary=dictionaries,
                settings=SOURCE_SETTINGS,
            )
            try:
                other = await _when_available(
                    "its source", lambda: logs.enter_async_context(connect())
                )
            except AccessError as error:
                why = without_remedy(error)
                advice = (
                    "give --from-key a reader key of the source, or omit it if that has no keys"
                )
                raise CommandError(f"the source: {why}: {advice}", Status.USAGE) from error
            own = Mirror(
                checked_mirror_name(name),
                other,
                target,
                warn=warn,
                is_admin=is_admin,
            )
            if predecessor is not None:
                click.echo(f"comparing the clusters' copies of mirror {predecessor.name}", err=True)
            if spec is not None:
                await own.wait_for_streams(spec)
            chosen = {option: each for option, each in choices.items() if each is not None}
            with command_waiter(target) as waiter:
                state = await own.open(spec, predecessor, waiter, **chosen)
            logs.push_async_callback(_store_cursor, own)
            status = MirrorStatus(name, state, target.internals.wall_time())
            click.echo(_status_text(status), err=True)
            await check_mirror_room(other, target, state.spec.streams, state.cursor.offset)
            await run_until_first(own.run(skips=skip), _report_progress(own))

    try:
        run(copy())
    except MirrorStoppedError as error:
        raise CommandError(str(error), Status.NO) from None


async def _when_available(cluster: str, connect: Callable[[], Awaitable[LogClient]]) -> LogClient:
    async def pause(error: CorfuError) -> None:
        warn(f"the mirror waits for {cluster}: {error}")
        await asyncio.sleep(_RETRY_S)

    return await retry(connect, pause, ends_on=LASTING_ERRORS)


def _predecessor(
    failback: str | None, resume: str | None, spec: MirrorSpec | None
) -> Predecessor | None:
    if [failback, resume, spec].count(None) < 2:
        raise click.UsageError(
            "pass only one of --streams, --failback and --resume: the last two take the streams, "
            "groups and names from the earlier mirror"
        )
    name = resume if failback is None else failback
    return None if name is None else Predecessor(checked_mirror_name(name), failback is not None)


async def _store_cursor(own: Mirror) -> None:
    try:
        await asyncio.wait_for(own.store_cursor(), _LAST_COMMIT_S)
    except (TimeoutError, AppendError, UnavailableError):
        warn("the cluster did not answer, so the next run starts at the last stored cursor")


async def _read_mirrors(log: LogClient, name: str | None) -> list[tuple[MirrorStatus, list[str]]]:
    """Return one mirror or all, each with its differences."""
    return [
        (each, [] if each.state is None else await read_differences(log, each.name, each.state))
        for each in await MirrorMonitor(log).poll()
        if name in (None, each.name)
    ]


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
    """Show what each mirror copies, its lag, and how its copies differ."""
    found = opts.run(lambda log: _read_mirrors(log, name))
    if name is not None and not found:
        raise CommandError(f"there is no mirror {name}", Status.NO)
    if opts.as_json:
        click.echo(json.dumps([each.as_json() | {"differences": texts} for each, texts in found]))
    else:
        lines = "\n".join(_status_text(*each) for each in found)
        click.echo(lines or "there is no mirror: see corfu mirror start", err=not found)


@mirror.command(epilog="\b\nExamples:\n  corfu mirror promote east")
@click.argument("name")
@click.option(
    "--accept-gap",
    is_flag=True,
    help="Promote a mirror that has stopped at a gap, and so lacks all later records.",
)
@yes_option
@common_options
def promote(name: str, accept_gap: bool, opts: CommonOptions) -> None:
    """End a mirror permanently, and create its consumers here.

    Groups, queues, Kafka groups and Pulsar subscriptions continue at their copied positions: start
    their clients afterwards. This needs an admin key, but not the source. Records that were not
    copied yet are missing here. The command first finishes the erasures that the mirror has seen,
    and can be repeated if that fails. The copies then accept other writers, whose records get
    positions above the source's. It exits with 1 if a consumer could not be created.
    """
    require_role(Role.ADMIN, "a promotion")
    if opts.must_confirm:
        for each in opts.run(lambda log: _read_mirrors(log, name)):
            click.echo(_status_text(*each), err=True)
        confirm_or_fail(f"End the mirror {name} permanently?", "nothing was changed")

    async def take_over(log: LogClient) -> tuple[list[PromotedGroup], MirrorStatus, list[str]]:
        with command_waiter(log) as waiter:
            promotion = Promotion(log, checked_mirror_name(name), accepts_gap=accept_gap)
            _, groups = await promotion.run(waiter)
        if not await log.directory.is_upgraded(log.internals.deadline(None)):
            warn(
                "new records may get positions that the source has given out: before clients "
                "write here, run corfu sequencer upgrade, and then repeat the promotion"
            )
        state = decode_state(await state_table(log, name).get(STATE_KEY, b""))
        return (
            groups,
            MirrorStatus(name, state, log.internals.wall_time()),
            await read_differences(log, name, state),
        )

    try:
        groups, status, differences = opts.run(take_over)
    except MirrorStoppedError as error:
        raise CommandError(str(error), Status.NO) from None
    if opts.as_json:
        click.echo(
            json.dumps(
                status.as_json()
                | {"promoted": [g._asdict() for g in groups], "differences": differences}
            )
        )
    else:
        click.echo(_status_text(status, differences))
        for group in groups:
            outcome = "is ready" if group.is_created else "was not created"
            click.echo(
                f"group {group.name} {outcome}{': ' if group.problem else ''}{group.problem}"
            )
    if not all(group.is_created for group in groups):
        raise SilentExit(Status.NO)


def _status_text(status: MirrorStatus, differences: Sequence[str] = ()) -> str:
    if (state := status.state) is None:
        return f"mirror {status.name}: {status.progress}"
    spec = state.spec
    streams = ", ".join(f"{each} -> {spec.target_name(each)}" for each in spec.streams)
    groups = f"; groups {', '.join(spec.groups)}" if spec.groups else ""
    return (
        f"mirror {status.name}: {streams}{groups}; copied below {state.cursor}; {status.progress}"
    ) + "".join(f"\n  differs: {each}" for each in differences)

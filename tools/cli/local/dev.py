"""`corfu dev`: run a whole cluster as local processes until the command exits."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

import corfu
from corfu.admin.archive_settings import (
    COPIES_DEFAULT_MAX,
    ArchiveChange,
    HotLimits,
    apply_plan,
    plan_change,
)
from corfu.admin.services import read_services, remove_service
from corfu.client.log_client import LogClient
from corfu.cluster.addresses import parse_addresses
from corfu.errors import UsageError
from corfu.messages import ARCHIVERS_MAX, ServiceKind, ServiceState, StatusIs
from corfu.runtime.fast_path_notice import warn_if_fast_path_is_missing
from corfu.text.display import timestamp_text
from corfu.tools.cli.common.connections import ask_replicas
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import copies_option, option, output_option, use_key
from corfu.tools.cli.common.tables import counted
from corfu.tools.cli.gateways.gateway import KAFKA_PORT, require_extra
from corfu.tools.cli.gateways.gateway_kinesis import KINESIS_PORT, require_kinesis_extra
from corfu.tools.cli.gateways.gateway_pulsar import (
    PULSAR_HTTP_PORT,
    PULSAR_PORT,
    require_pulsar_extra,
)
from corfu.tools.cli.lifecycle.archive_settings import archive_options
from corfu.types import SyncMode

from .local_cluster import SERVING_S_MAX, LocalCluster, Shape, open_cluster, set_option
from .processes import exit_text, last_line
from .restoring import RestoreEnd, local_restore, requested_end, restore_options

DEFAULT_FOLDER = Path("corfu-dev")
KAFKA_VARIABLE = "KAFKA_BOOTSTRAP_SERVERS"
KINESIS_VARIABLE = "AWS_ENDPOINT_URL_KINESIS"
PULSAR_VARIABLE = "PULSAR_SERVICE_URL"
PULSAR_ADMIN_VARIABLE = "PULSAR_ADMIN_URL"
COMMAND_INTERRUPT_S = 3.0
"""Time for COMMAND to exit by itself after Ctrl-C, which it also gets from the terminal."""
COMMAND_TERMINATE_S = 5.0

EPILOG = """\
\b
Examples:
  corfu dev                               3 replicas, 2 chains of 3 units, data in ./corfu-dev
  corfu dev --data /tmp/log --sync os     faster: acknowledged from the page cache
  corfu dev --spares 2                    replace failed units automatically
  corfu dev --require-keys                require access keys; yours is DIR/admin.key
  corfu dev --kafka                       Kafka clients connect to 127.0.0.1:9092
  corfu dev --gateways 3                  the same with three gateways, on consecutive ports
  corfu dev --kinesis                     Kinesis clients use http://127.0.0.1:4567
  corfu dev --pulsar                      Pulsar clients use pulsar://127.0.0.1:6650
  corfu dev --hot 10m                     keep only the last 10 minutes on the units
  corfu dev --no-archive                  run no archiver, so streams can have no policies
  corfu dev --data drill --restore URL    create the cluster from a backup (see corfu backup)
  corfu dev --sequencers 1 --chains 1 --copies 1
  corfu dev -- python my_program.py       run a program with CORFU_CLUSTER set, then stop
  corfu dev -o json                       print one line of JSON once the cluster is ready

Ctrl-C or SIGTERM stops every process cleanly and exits with 0. With a COMMAND, the exit status is
the command's, or 128 plus the signal that ended it. A second run on the same folder continues with
its data. DIR/cluster.json lists each process's id, address, folder, pid and command line, and each
process logs to DIR/<role>-<id>.log. With -o json, the contents of cluster.json are printed, with
DIR as `folder`; with a COMMAND they go to stderr. Later events always go to stderr.

A new folder gets one archiver, which copies nothing until retention, compaction or a deletion needs
it. Later runs start the folder's archivers, if it has any.
"""


@click.command(epilog=EPILOG)
@click.option(
    "--data",
    "folder",
    type=click.Path(path_type=Path, file_okay=True),
    default=DEFAULT_FOLDER,
    show_default=True,
    metavar="DIR",
    help="Keep the cluster in this folder, which is created if necessary.",
)
@option(
    "--base-port",
    type=click.IntRange(1, 65535),
    help="Use UDP ports from N upwards, for replicas and then units.  [default: 9700]",
)
@option("--sequencers", type=int, help="Run N sequencer replicas: 1, 3 or 5.  [default: 3]")
@option("--chains", type=int, help="Create N chains.  [default: 2]")
@copies_option(type=int, help="Put N storage units in each chain.  [default: 3]")
@option("--spares", type=int, help="Run N spare units to replace failed ones.  [default: 0]")
@click.option(
    "--sync",
    type=click.Choice(SyncMode, case_sensitive=False),
    help="Acknowledge appends after fsync (always), or from the page cache (os).  "
    "[default: always]",
)
@click.option(
    "--journal-mb",
    type=int,
    metavar="MB",
    help="Set the size of journal files in MiB. An empty unit uses three files.  [default: 8]",
)
@click.option(
    "--require-keys",
    "keys",
    is_flag=True,
    help="Create a cluster that requires keys (see corfu key).",
)
@click.option("--kafka", is_flag=True, help=f"Run a Kafka gateway too; sets {KAFKA_VARIABLE}.")
@option(
    "--gateways",
    type=click.IntRange(1, 16),
    help="Run N Kafka gateways; implies --kafka.  [default: 1]",
)
@option(
    "--kafka-port",
    type=click.IntRange(0, 65520),
    help=f"Use gateway ports from N upwards, 0 for any; implies --kafka.  [default: {KAFKA_PORT}]",
)
@click.option(
    "--kinesis", is_flag=True, help=f"Run a Kinesis gateway too; sets {KINESIS_VARIABLE}."
)
@option(
    "--kinesis-port",
    type=click.IntRange(0, 65535),
    help=f"Use this Kinesis port, 0 for any; implies --kinesis.  [default: {KINESIS_PORT}]",
)
@click.option(
    "--pulsar",
    is_flag=True,
    help=f"Run a Pulsar gateway too; sets {PULSAR_VARIABLE} and {PULSAR_ADMIN_VARIABLE}.",
)
@option(
    "--pulsar-port",
    type=click.IntRange(0, 65535),
    help=f"Use this Pulsar port, 0 for any; implies --pulsar.  [default: {PULSAR_PORT}]",
)
@option(
    "--pulsar-http-port",
    type=click.IntRange(0, 65535),
    help="Use this port for Pulsar's admin API, 0 for any; implies --pulsar.  "
    f"[default: {PULSAR_HTTP_PORT}, or any with --pulsar-port 0]",
)
@click.option(
    "--archive/--no-archive",
    default=None,
    help="Activate the archive now, or run without one.  [default: activate it when needed]",
)
@option(
    "--archivers",
    type=click.IntRange(1, ARCHIVERS_MAX),
    help="Run N archivers; implies --archive.  [default: 1]",
)
@archive_options("; implies --archive")
@restore_options
@set_option
@output_option
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
def dev(
    folder: Path,
    kafka: bool,
    gateways: int | None,
    kafka_port: int | None,
    kinesis: bool,
    kinesis_port: int | None,
    pulsar: bool,
    pulsar_port: int | None,
    pulsar_http_port: int | None,
    archive: bool | None,
    archivers: int | None,
    hot: HotLimits | None,
    store: str | None,
    restore_url: str | None,
    restore_end: RestoreEnd | None,
    skip_lost: bool,
    settings: tuple[str, ...],
    output: str,
    command: tuple[str, ...],
    **shape_options: Any,
) -> None:
    """Run a cluster on this machine until Ctrl-C, or until COMMAND exits."""
    if command and shutil.which(command[0]) is None:
        raise CommandError(f"cannot run {command[0]}: there is no such command", Status.USAGE)
    kafka = kafka or gateways is not None or kafka_port is not None
    kinesis = kinesis or kinesis_port is not None
    pulsar = pulsar or pulsar_port is not None or pulsar_http_port is not None
    require_gateway_extras(kafka=kafka, kinesis=kinesis, pulsar=pulsar)
    requested = ArchiveChange(hot, store, archivers)
    if archive is False and requested != ArchiveChange():
        text = "--no-archive cannot be combined with --archivers, --hot or --store"
        raise CommandError(text, Status.USAGE)
    end = requested_end(restore_url, restore_end, skip_lost=skip_lost)
    restore = local_restore(restore_url, end, store, archivers or 1)
    cluster = open_cluster(
        folder.absolute(), lambda known: _shape(folder, known, shape_options), settings, restore,
        archive=archive is not False,
    )  # fmt: skip
    use_key(cluster.key)
    try:
        if kafka:
            cluster.add_gateways(gateways or 1, KAFKA_PORT if kafka_port is None else kafka_port)
        if kinesis:
            cluster.add_kinesis_gateway(KINESIS_PORT if kinesis_port is None else kinesis_port)
        if pulsar:
            cluster.add_pulsar_gateway(*_pulsar_ports(pulsar_port, pulsar_http_port))
        change = _add_archivers(cluster, requested, is_wanted=archive)
        status = asyncio.run(_run(cluster, change, command, as_json=output == "json"))
    finally:
        cluster.close()
    sys.exit(status)


def require_gateway_extras(*, kafka: bool, kinesis: bool, pulsar: bool) -> None:
    """Raise CommandError if a package of a requested gateway is missing."""
    if kafka:
        require_extra()
    if kinesis:
        require_kinesis_extra()
    if pulsar:
        require_pulsar_extra()


def _pulsar_ports(port: int | None, http_port: int | None) -> tuple[int, int]:
    default_http_port = 0 if port == 0 else PULSAR_HTTP_PORT
    return (
        PULSAR_PORT if port is None else port,
        default_http_port if http_port is None else http_port,
    )


def _add_archivers(
    cluster: LocalCluster, change: ArchiveChange, *, is_wanted: bool | None
) -> ArchiveChange | None:
    """Add the requested archivers, or else the folder's. Return the archive's change, if any."""
    if is_wanted is False and cluster.stored_archivers():
        raise CommandError(
            f"{cluster.folder} holds a cluster with an archive: omit --no-archive, or use "
            "another --data",
            Status.USAGE,
        )
    is_wanted = is_wanted or change != ArchiveChange()
    count = change.copies or cluster.stored_archivers() or int(is_wanted)
    if count:
        cluster.store_archivers(count)
        cluster.add_archivers(count)
    if cluster.has_default_archive() and not change.store:
        count = min(count, COPIES_DEFAULT_MAX)
    return replace(change, copies=count) if is_wanted else None


def _shape(folder: Path, known: Shape | None, options: dict[str, Any]) -> Shape:
    """Return the cluster shape. An existing folder's shape wins, and the options must match it."""
    # An option that is not given is None, or False for --require-keys.
    given = {name: each for name, each in options.items() if each is not None and each is not False}
    if known is None:
        return Shape(**given)
    if "keys" in given and not known.keys:
        raise CommandError(
            f"{folder} holds a cluster made without keys: --require-keys needs another --data",
            Status.USAGE,
        )
    for name, value in given.items():
        existing = getattr(known, name)
        if existing != value:
            flag = "--copies" if name == "replicas" else "--" + name.replace("_", "-")
            hint = "; corfu chain copies changes a running cluster" if name == "replicas" else ""
            raise CommandError(
                f"{folder} holds a cluster made with {flag} {existing}: "
                f"{flag} {value} needs another --data{hint}",
                Status.USAGE,
            )
    return known


async def _run(
    cluster: LocalCluster, change: ArchiveChange | None, command: tuple[str, ...], *, as_json: bool
) -> int:
    """Run the cluster until a signal arrives or `command` exits. Return the exit status."""
    stopped: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, _stop_once, stopped, number)
    watching = asyncio.create_task(_watch(cluster))
    try:
        return await _start_and_run(cluster, change, command, stopped, as_json=as_json)
    finally:
        watching.cancel()
        for process in await cluster.stop():
            click.echo(f"{process.program.name} did not stop and was killed", err=True)


def _stop_once(stopped: asyncio.Future[int], number: signal.Signals) -> None:
    if not stopped.done():
        stopped.set_result(number)


async def _start_and_run(
    cluster: LocalCluster,
    change: ArchiveChange | None,
    command: tuple[str, ...],
    stopped: asyncio.Future[int],
    *,
    as_json: bool,
) -> int:
    # A signal during startup cancels the startup.
    starting = asyncio.create_task(_start(cluster, change))
    either: set[asyncio.Future[Any]] = {starting, stopped}
    await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
    if not starting.done():
        starting.cancel()
        await asyncio.wait({starting})
        return 128 + stopped.result() if command else 0
    status = starting.result()
    # With a COMMAND, stdout is reserved for that command's output.
    if as_json:
        description = {"folder": str(cluster.folder), **cluster.description()}
        click.echo(json.dumps(description), err=bool(command))
    else:
        _announce(cluster, status, quiet=bool(command))
    if command:
        return await _run_command(cluster, command, stopped)
    await stopped
    return Status.OK


async def _start(cluster: LocalCluster, change: ArchiveChange | None) -> StatusIs | None:
    """Start the cluster, and return its status, since commands may have changed its chains."""
    await cluster.start()
    await cluster.serving()
    settings = corfu.ClientSettings(waits_for_erasures=False)
    async with corfu.connect(cluster.cluster, timeout=SERVING_S_MAX, settings=settings) as log:
        await _remove_earlier_services(log)
        if change is not None:
            plan = await plan_change(log, change, SERVING_S_MAX)
            if plan.new_move != plan.old_move:
                text = "the archive is in another store: omit --store, or use corfu archive on"
                raise CommandError(text, Status.USAGE)
            await apply_plan(log, plan, SERVING_S_MAX)
    statuses = await ask_replicas(parse_addresses(cluster.cluster), 1.0)
    return max(statuses, key=lambda each: each.applied, default=None)


async def _remove_earlier_services(log: LogClient) -> None:
    """Stop expecting the gateways and archivers of an earlier run, which had its own options."""
    for each in await read_services(log):
        is_own = each.report.kind.is_gateway or each.report.kind is ServiceKind.ARCHIVER
        if is_own and each.state is not ServiceState.RUNNING:
            # It may have sent its first heartbeat since.
            with suppress(UsageError):
                await remove_service(log, each.report.kind, each.report.name)


def _announce(cluster: LocalCluster, status: StatusIs | None, *, quiet: bool) -> None:
    shape = cluster.shape
    chains = shape.chains if status is None else status.wanted_chains
    copies = shape.replicas if status is None else status.wanted_replicas
    unused = shape.chains * shape.replicas + shape.spares - chains * copies
    spares = f" and {counted(unused, 'spare')}" if unused > 0 else ""
    count = sum(program.role == "archiver" for program in cluster.programs())
    archivers = f"{counted(count, 'archiver')}, " if count else ""
    click.echo(
        f"cluster {cluster.cluster}: {counted(shape.sequencers, 'replica')}, "
        f"{counted(chains, 'chain')} of {counted(copies, 'unit')}{spares}, "
        f"{archivers}sync {shape.sync}, data in {cluster.folder}",
        err=quiet,
    )
    warn_if_fast_path_is_missing(lambda text: click.echo(f"note: {text}", err=True))
    if not quiet:
        click.echo(f"export CORFU_CLUSTER={cluster.cluster}")
        if cluster.key is not None:
            click.echo(f"export CORFU_KEY={shlex.quote(str(cluster.key))}")
        for name, value in _gateway_variables(cluster).items():
            click.echo(f"export {name}={value}")
        click.echo("Ctrl-C stops it")


def _gateway_variables(cluster: LocalCluster) -> dict[str, str]:
    variables = {
        KAFKA_VARIABLE: cluster.kafka,
        KINESIS_VARIABLE: cluster.kinesis,
        PULSAR_VARIABLE: cluster.pulsar,
        PULSAR_ADMIN_VARIABLE: cluster.pulsar_admin,
    }
    return {name: value for name, value in variables.items() if value}


async def _watch(cluster: LocalCluster) -> None:
    """Report each process that exits unexpectedly. Nothing is restarted."""
    ended = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGCHLD, ended.set)
    while True:
        ended.clear()
        for process in cluster.deaths():
            status = process.status
            assert status is not None
            reason = f": {last_line(process.output())}" if status > 0 else ""
            name = f"{process.program.name} (pid {process.pid})"
            click.echo(
                f"{timestamp_text(time.time())} {name} {exit_text(status)}{reason}", err=True
            )
        await ended.wait()


async def _run_command(
    cluster: LocalCluster, command: tuple[str, ...], stopped: asyncio.Future[int]
) -> int:
    """Run the command until it exits or a stop signal arrives. Return its exit status."""
    try:
        popen = _spawn(command, _environment(cluster.cluster) | _gateway_variables(cluster))
    except OSError as error:
        raise CommandError(f"cannot run {command[0]}: {error.strerror}", Status.USAGE) from error
    # Wait in a thread, because the wait for a child process blocks.
    exited = asyncio.create_task(asyncio.to_thread(popen.wait))
    try:
        await asyncio.wait({exited, stopped}, return_when=asyncio.FIRST_COMPLETED)
        if not exited.done() and stopped.result() == signal.SIGINT:
            await asyncio.wait({exited}, timeout=COMMAND_INTERRUPT_S)
        if not exited.done():
            popen.terminate()
            await asyncio.wait({exited}, timeout=COMMAND_TERMINATE_S)
    finally:
        if popen.poll() is None:
            popen.kill()
    status = await exited
    return status if status >= 0 else 128 - status


def _environment(cluster: str) -> dict[str, str]:
    """Return the command's environment: CORFU_CLUSTER, and a PATH that includes `corfu`."""
    path = os.pathsep.join((os.environ.get("PATH", os.defpath), sysconfig.get_path("scripts")))
    return {**os.environ, "CORFU_CLUSTER": cluster, "PATH": path}


def _spawn(command: tuple[str, ...], environment: dict[str, str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(command, env=environment)  # noqa: S603 - the user's own command

"""`corfu bench network`: this log and NATS over links with emulated delay and loss."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import click

from corfu.tools.cli.failure import STATUS_HELP, CommandError, SilentExit, Status
from corfu.tools.cli.options import output_option
from corfu.tools.cli.runner import run
from corfu.tools.cli.tables import plain_table, table_console
from corfu.tools.lab.bench.bench_command import (
    compared_sync_option,
    parse_names,
    parse_record_sizes,
)
from corfu.tools.lab.bench.emulated_hosts import EmulatedHosts, emulated_hosts, unavailable_reason
from corfu.tools.lab.bench.network_emulator import LinkProperties
from corfu.tools.lab.bench.peers.base import (
    PeerError,
    PeerJob,
    PeerServers,
    PeerUnavailableError,
    Setup,
    Workload,
)
from corfu.tools.lab.bench.peers.processes import keep_logs
from corfu.tools.lab.bench.peers.registry import CONTENDERS
from corfu.tools.lab.bench.peers.runner import run_client
from corfu.tools.lab.bench.stats.formatting import count_text, duration_text
from corfu.tools.lab.bench.stats.machine import machine
from corfu.types import SyncMode

HOSTS = 3
NETWORK_CONTENDERS = ("corfu", "nats")

_SETTLE_S = 3.0
"""Wait after a cluster starts, so that its startup traffic is not measured."""

_DISCONNECT_RUN_S = 6.0
"""Duration of the append run during which a host is disconnected."""

_POLL_S = 0.5
_IDLE_PACKETS_MAX = 35
"""Idle hosts send fewer packets than this in `_POLL_S`."""

EPILOG = f"""\
\b
Examples:
  corfu bench network                                 1.4, 10 and 50 ms, compared with NATS
  corfu bench network --round-trip 10 --loss 0,1      cost of packet loss
  corfu bench network --serial --size 1024,32768      serial appends only
  corfu bench network --round-trip 10 --rate 100      links of 100 Mbit/s
  corfu bench network --round-trip 1.4 --cut 5        pause in appends when a host is disconnected
  corfu bench network --with corfu -o json

Creates three hosts on this machine as network namespaces, each with one server of each kind, and
runs the clients on a fourth. Packets take half of --round-trip in each direction. `trips` is the
median latency of a serial append, in round trips. `idle` is packets per second without appends.

`pause` is the longest serial append while a host was disconnected, as if its cable were pulled.
Each such run uses a new corfu cluster and disconnects a different host.

Requires root, iproute2 and /dev/net/tun. All hosts share this machine's CPUs.

{STATUS_HELP}"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """Results of one contender for one link and record size. The field names are JSON keys."""

    contender: str
    size: int
    round_trip_ms: float
    loss_percent: float
    serial_p50_ms: float
    trips: float
    serial_p99_ms: float
    producer_records_s: float | None
    idle_packets_s: float | None
    pauses_ms: list[float]
    """The longest append latency in each run in which a host was disconnected."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkPlan:
    """Measurements to take for each set of link properties. The field names are JSON keys."""

    sizes: tuple[int, ...]
    serial: bool
    sync: SyncMode
    seconds: float
    warm_s: float
    cuts: int


@click.command("network", epilog=EPILOG)
@click.option(
    "--round-trip",
    "round_trips",
    default="1.4,10,50",
    show_default=True,
    metavar="MS,...",
    help="Emulate these round-trip times between hosts, in milliseconds.",
)
@click.option(
    "--loss",
    "losses",
    default="0",
    show_default=True,
    metavar="%,...",
    help="Drop these percentages of packets.",
)
@click.option(
    "--rate",
    type=click.FloatRange(min=0),
    default=0.0,
    show_default=True,
    metavar="MBIT",
    help="Limit each host's receive bandwidth, in Mbit/s. 0 means unlimited.",
)
@click.option(
    "--with",
    "contenders",
    metavar="NAME,...",
    help=f"Measure these systems ({', '.join(NETWORK_CONTENDERS)}).  [default: all available]",
)
@click.option(
    "--size",
    "sizes",
    default="1024",
    show_default=True,
    metavar="BYTES,...",
    help="Use records of these sizes.",
)
@click.option("--serial", is_flag=True, help="Measure only serial appends.")
@compared_sync_option
@click.option(
    "--seconds",
    type=click.FloatRange(min=0, min_open=True),
    default=5.0,
    show_default=True,
    metavar="S",
    help="Run each measurement for S seconds.",
)
@click.option(
    "--cut",
    "cuts",
    type=click.IntRange(min=0),
    default=0,
    show_default=True,
    metavar="TIMES",
    help="Also disconnect a host this many times, a different one each time.",
)
@output_option
def network(
    round_trips: str,
    losses: str,
    rate: float,
    contenders: str | None,
    sizes: str,
    serial: bool,
    sync: str,
    seconds: float,
    cuts: int,
    output: str,
) -> None:
    """Measure appends over an emulated wide-area network."""
    links = [
        LinkProperties(round_trip_s=trip / 1000, loss=loss / 100, bytes_s=rate * 125_000)
        for trip in _parse_numbers("--round-trip", round_trips)
        for loss in _parse_numbers("--loss", losses)
    ]
    if any(link.loss >= 1 or not link.round_trip_s for link in links):
        raise CommandError(
            "--loss must be below 100, and --round-trip must be above 0", Status.USAGE
        )
    if (reason := unavailable_reason()) is not None:
        raise CommandError(reason, Status.LOCAL)
    names = _select_contenders(contenders)
    plan = NetworkPlan(
        sizes=parse_record_sizes(sizes),
        serial=serial,
        sync=SyncMode(sync),
        seconds=seconds,
        warm_s=1.0,
        cuts=cuts,
    )
    rows: list[Row] = []
    failed: list[str] = []

    async def measure_all() -> None:
        for link in links:
            for name in names:
                try:
                    rows.extend(await _measure_contender(name, link, plan, _print_status))
                except (PeerError, PeerUnavailableError) as error:
                    failed.append(f"{name} at {1000 * link.round_trip_s:g} ms: {error}")

    try:
        run(measure_all())
    finally:
        _print(rows, plan, output)
    for text in failed:
        click.echo(text, err=True)
    if failed:
        raise SilentExit(Status.NO)


def _print_status(text: str) -> None:
    click.echo(text, err=True)


async def _measure_contender(
    name: str, link: LinkProperties, plan: NetworkPlan, show_status: Callable[[str], None]
) -> list[Row]:
    """Measure one contender with the given link properties, for each record size."""
    show_status(f"{name}, {1000 * link.round_trip_s:g} ms, {100 * link.loss:g} % lost")
    async with _serving(name, link, plan) as (hosts, servers):
        idle = None if plan.serial else await _idle_packet_rate(hosts, plan.seconds)
        rows = [await _measure_size(name, servers, link, plan, size, idle) for size in plan.sizes]
    # Other systems' clients connect to one server, which might be the one disconnected.
    cuts = plan.cuts if name == "corfu" else 0
    pauses = [
        await _measure_pause(name, link, plan, number % HOSTS, show_status)
        for number in range(cuts)
    ]
    rows[0].pauses_ms.extend(1000 * pause_s for pause_s in pauses)
    return rows


async def _measure_size(
    name: str,
    servers: PeerServers,
    link: LinkProperties,
    plan: NetworkPlan,
    size: int,
    idle: float | None,
) -> Row:
    """Measure a running contender with one record size."""
    serial = await run_client(_job(name, servers, "serial", link, plan, size))
    producer = None
    if not plan.serial:
        producer = await run_client(_job(name, servers, "producer", link, plan, size))
    p50_s, p99_s = (serial.latency.percentile(share) / 1e9 for share in (50, 99))
    return Row(
        contender=name,
        size=size,
        round_trip_ms=1000 * link.round_trip_s,
        loss_percent=100 * link.loss,
        serial_p50_ms=1000 * p50_s,
        trips=p50_s / link.round_trip_s,
        serial_p99_ms=1000 * p99_s,
        producer_records_s=None if producer is None else producer.rate,
        idle_packets_s=idle,
        pauses_ms=[],
    )


@contextlib.asynccontextmanager
async def _serving(
    name: str, link: LinkProperties, plan: NetworkPlan
) -> AsyncIterator[tuple[EmulatedHosts, PeerServers]]:
    """Run a contender's servers on new emulated hosts, and remove their data afterwards."""
    folder = Path(tempfile.mkdtemp(prefix=f"corfu-bench-{name}-"))
    try:
        async with emulated_hosts(HOSTS, link) as hosts:
            setup = Setup(folder=folder, sync=plan.sync, hosts=hosts.hosts)
            async with CONTENDERS[name].make(setup) as servers:
                yield hosts, servers
    except PeerError as error:
        raise PeerError(f"{error} (logs: {folder})" if keep_logs(folder) else str(error)) from error
    shutil.rmtree(folder, ignore_errors=True)


def _job(
    name: str,
    servers: PeerServers,
    work: Workload,
    link: LinkProperties,
    plan: NetworkPlan,
    size: int,
) -> PeerJob:
    return PeerJob(
        peer=name,
        target=servers.target(),
        work=work,
        size=size,
        seconds=plan.seconds,
        warm_s=plan.warm_s + 4 * link.round_trip_s,
        inflight=None,
    )


async def _measure_pause(
    name: str,
    link: LinkProperties,
    plan: NetworkPlan,
    number: int,
    show_status: Callable[[str], None],
) -> float:
    """Disconnect a host during serial appends, and return the longest latency in seconds."""
    plan = replace(plan, seconds=_DISCONNECT_RUN_S)
    async with _serving(name, link, plan) as (hosts, servers):
        await asyncio.sleep(_SETTLE_S)
        job = _job(name, servers, "serial", link, plan, plan.sizes[0])
        async with asyncio.TaskGroup() as group:
            appending = group.create_task(run_client(job))
            await _wait_for_traffic(hosts)
            await asyncio.sleep(job.warm_s + 1.0)
            await hosts.disconnect(hosts.hosts[number])
        pause_s = appending.result().latency.percentile(100) / 1e9
    show_status(f"  host {number + 1} disconnected: longest append {duration_text(pause_s * 1e9)}")
    return pause_s


async def _wait_for_traffic(hosts: EmulatedHosts) -> None:
    """Wait until the client is appending, since its process takes a while to start."""
    packets, more = await hosts.packets(), 0
    while more < _IDLE_PACKETS_MAX:
        await asyncio.sleep(_POLL_S)
        before, packets = packets, await hosts.packets()
        more = packets - before


async def _idle_packet_rate(hosts: EmulatedHosts, seconds: float) -> float:
    await asyncio.sleep(_SETTLE_S)
    before = await hosts.packets()
    await asyncio.sleep(seconds)
    return (await hosts.packets() - before) / seconds


def _print(rows: list[Row], plan: NetworkPlan, output: str) -> None:
    settings = {**asdict(plan), "sync": plan.sync.value}
    if output == "json":
        header = {"command": "network", "settings": settings, "machine": machine()}
        click.echo(json.dumps({**header, "rows": [asdict(row) for row in rows]}, indent=2))
        return
    console = table_console()
    for section in (settings, machine()):
        console.print(", ".join(f"{name} {value}" for name, value in section.items()))
    heads = ["", "bytes", "round trip", "loss", "serial p50", "trips", "p99"]
    table = plain_table(*heads, *([] if plan.serial else ["records/s", "idle: packets/s"]), "pause")
    for row in rows:
        more = (row.producer_records_s, row.idle_packets_s)
        table.add_row(
            row.contender,
            count_text(row.size),
            f"{row.round_trip_ms:g} ms",
            f"{row.loss_percent:g} %",
            duration_text(row.serial_p50_ms * 1e6),
            f"{row.trips:.1f}",
            duration_text(row.serial_p99_ms * 1e6),
            *(count_text(figure) for figure in more if figure is not None),
            duration_text(max(row.pauses_ms) * 1e6) if row.pauses_ms else "",
        )
    console.print(table)


def _select_contenders(text: str | None) -> list[str]:
    """Return the contenders named by `--with`, or by default all that are available."""
    if text is None:
        return [
            name for name in NETWORK_CONTENDERS if CONTENDERS[name].unavailable_reason() is None
        ]
    names = parse_names("--with", text, NETWORK_CONTENDERS)
    for name in names:
        if (reason := CONTENDERS[name].unavailable_reason()) is not None:
            raise CommandError(f"cannot measure {name}: {reason}", Status.LOCAL)
    return names


def _parse_numbers(option: str, text: str) -> list[float]:
    try:
        numbers = [float(part) for part in text.split(",")]
    except ValueError:
        raise CommandError(
            f"invalid {option} {text!r}: expected numbers separated by commas", Status.USAGE
        ) from None
    if not all(0 <= number < 1e6 for number in numbers):
        raise CommandError(
            f"{option} {text} is out of range: expected at least 0 and below 1,000,000",
            Status.USAGE,
        )
    return numbers

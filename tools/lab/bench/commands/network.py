"""`corfu bench network`: this log and NATS over links with emulated delay and loss."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import POSITIVE, option, output_option
from corfu.tools.cli.common.tables import plain_table
from corfu.tools.lab.bench.comparison import ComparisonPlan, ComparisonResults, Side
from corfu.tools.lab.bench.comparison_command import parse_numbers, run_comparison, unavailable
from corfu.tools.lab.bench.emulated_hosts import Network, unavailable_reason
from corfu.tools.lab.bench.network_emulator import LinkProperties
from corfu.tools.lab.bench.options import compared_sync_option, parse_integers, parse_names
from corfu.tools.lab.bench.peers.base import PeerJob, Setup
from corfu.tools.lab.bench.report import print_report
from corfu.tools.lab.bench.stats.formatting import count_text, duration_text
from corfu.tools.lab.bench.trials import Case, Trial
from corfu.types import SyncMode

HOSTS = 3
NETWORK_CONTENDERS = ("corfu", "nats")

_CUT_S = 6.0
"""Duration of the append run during which a host is disconnected."""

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


@click.command("network", epilog=EPILOG)
@option(
    "--round-trip",
    type=str,
    default="1.4,10,50",
    metavar="MS,...",
    help="Emulate these round-trip times between hosts, in milliseconds.",
)
@option("--loss", type=str, default="0", metavar="%,...", help="Drop these percentages of packets.")
@option(
    "--rate",
    type=click.FloatRange(min=0),
    default=0.0,
    metavar="MBIT",
    help="Limit each host's receive bandwidth, in Mbit/s. 0 means unlimited.",
)
@click.option(
    "--with",
    "contenders",
    metavar="NAME,...",
    help=f"Measure these systems ({', '.join(NETWORK_CONTENDERS)}).  [default: all available]",
)
@option(
    "--size", "sizes", type=str, default="1024", metavar="BYTES,...", help="Use these record sizes."
)
@click.option("--serial", is_flag=True, help="Measure only serial appends.")
@compared_sync_option
@option("--seconds", type=POSITIVE, default=5.0, help="Run each measurement for N seconds.")
@option(
    "--cut",
    "cuts",
    type=click.IntRange(min=0),
    default=0,
    help="Also disconnect a host N times, a different one each time.",
)
@output_option
def network(
    round_trip: str, loss: str, rate: float, contenders: str | None, output: str, **settings: Any
) -> None:
    """Measure appends over an emulated wide-area network."""
    links = [
        LinkProperties(round_trip_s=trip / 1000, loss=percent / 100, bytes_s=rate * 125_000)
        for trip in parse_numbers("--round-trip", round_trip)
        for percent in parse_numbers("--loss", loss)
    ]
    if any(link.loss >= 1 or not link.round_trip_s for link in links):
        raise CommandError(
            "--loss must be below 100, and --round-trip must be above 0", Status.USAGE
        )
    if (reason := unavailable_reason()) is not None:
        raise CommandError(reason, Status.LOCAL)
    names = parse_names("--with", contenders or ",".join(NETWORK_CONTENDERS), NETWORK_CONTENDERS)
    left_out = unavailable(names, is_required=contenders is not None)
    pairs = list(itertools.product(links, (name for name in names if name not in left_out)))
    settings["sizes"] = parse_integers("--size", settings["sizes"])
    settings["warm_s"] = 1.0 + 4 * max(link.round_trip_s for link in links)
    sides = tuple(side for link, name in pairs for side in _sides(link, name, settings))
    results = ComparisonResults()

    def report() -> None:
        settings.update({f"{name}_version": each for name, each in results.versions.items()})
        _print([row for pair in pairs for row in _rows(*pair, results.trials)], settings, output)

    plan = ComparisonPlan(sides=sides, job=PeerJob(warm_s=settings["warm_s"]))
    run_comparison(plan, results, report)


def _side_name(link: LinkProperties, name: str) -> str:
    return f"{name} at {1000 * link.round_trip_s:g} ms and {100 * link.loss:g} % loss"


def _sides(link: LinkProperties, name: str, settings: dict[str, Any]) -> Iterator[Side]:
    """Yield the side that measures a contender, and one with new servers for each cut."""
    sizes, seconds = settings["sizes"], settings["seconds"]
    cases = [Case("serial", size, seconds) for size in sizes]
    if not settings["serial"]:
        producers = [Case("producer", size, seconds) for size in sizes]
        cases = [Case("idle", sizes[0], seconds), *cases, *producers]
    # Other systems' clients connect to one server, which might be the one disconnected.
    cuts = range(settings["cuts"] if name == "corfu" else 0)
    for turn in (cases, *([Case("cut", sizes[0], _CUT_S, cut % HOSTS)] for cut in cuts)):
        setup = Setup(sync=SyncMode(settings["sync"]))
        yield Side(_side_name(link, name), name, setup, tuple(turn), Network(HOSTS, link))


def _rows(link: LinkProperties, name: str, trials: Sequence[Trial]) -> Iterator[Row]:
    own = [trial for trial in trials if trial.contender == _side_name(link, name)]
    rates = {trial.size: trial.records_per_s for trial in own if trial.work == "producer"}
    for serial in (trial for trial in own if trial.work == "serial"):
        yield Row(
            contender=name,
            size=serial.size,
            round_trip_ms=1000 * link.round_trip_s,
            loss_percent=100 * link.loss,
            serial_p50_ms=serial.value("p50") / 1e3,
            trips=serial.value("p50") / 1e6 / link.round_trip_s,
            serial_p99_ms=serial.value("p99") / 1e3,
            producer_records_s=rates.get(serial.size),
            idle_packets_s=own[0].idle_packets_s,
            pauses_ms=[
                t.value("max") / 1e3 for t in own if (t.work, t.size) == ("cut", serial.size)
            ],
        )


def _print(rows: list[Row], settings: dict[str, Any], output: str) -> None:
    heads = ["", "bytes", "round trip", "loss", "serial p50", "trips", "p99"]
    heads += [] if settings["serial"] else ["records/s", "idle: packets/s"]
    table = plain_table(*heads, "pause")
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
    print_report("network", settings, table, output, rows=rows)

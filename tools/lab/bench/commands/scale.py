"""`corfu bench scale`: throughput by number of chains, when each unit's link is the limit."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import POSITIVE, option, output_option
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import counted, plain_table
from corfu.tools.lab.bench.comparison import ComparisonPlan, ComparisonResults, Side
from corfu.tools.lab.bench.comparison_command import run_comparison
from corfu.tools.lab.bench.comparison_report import summarize
from corfu.tools.lab.bench.emulated_hosts import Network, can_shape_traffic, unavailable_reason
from corfu.tools.lab.bench.network_emulator import LinkProperties
from corfu.tools.lab.bench.options import (
    compared_sync_option,
    data_option,
    parse_names,
    seconds_option,
    size_option,
)
from corfu.tools.lab.bench.peers.base import PeerJob, Setup
from corfu.tools.lab.bench.peers.corfu import REPLICAS
from corfu.tools.lab.bench.report import print_report
from corfu.tools.lab.bench.trials import Case, Trial
from corfu.types import SyncMode

CHAINS_MAX = 32

_INFLIGHT = 16_384
"""Records in flight, of all producers together."""

EPILOG = f"""\
\b
Examples:
  corfu bench scale                          2, 4 and 8 chains, with links of 2 MB/s
  corfu bench scale --chains 1,2 --link 10 -o json

Runs each storage unit in its own network namespace, with a link that is limited in both directions.
The sequencer and one client process have no limit. It appends, and then reads a backlog. A log
object writes to one chain at a time, so the process opens one for each chain of the largest
cluster. `linear` is the throughput per chain, relative to the first number of chains.

The kernel limits the links (tc tbf). Where it cannot, the network emulator does. Requires root,
iproute2 and /dev/net/tun. All hosts share this machine's CPUs, so keep --link low.

{STATUS_HELP}"""


@dataclass(frozen=True, slots=True)
class Point:
    """Median throughput of one workload and number of chains. The field names are JSON keys."""

    work: str
    chains: int
    mb_per_s: float
    link_share: float
    """Throughput as a fraction of one link's bandwidth per chain."""

    linear: float


@click.command(epilog=EPILOG)
@option("--chains", type=str, default="2,4,8", metavar="N,...", help="Start this many chains.")
@option("--link", type=POSITIVE, default=2.0, metavar="MB", help="Limit each link to this MB/s.")
@option("--queue", default=400, metavar="MS", help="Drop packets that would wait this long.")
@click.option("--emulate", is_flag=True, help="Use the network emulator even if tc works.")
@size_option()
@option("--rounds", default=1, help="Run N rounds.")
@option("--seconds", type=POSITIVE, default=10.0, help="Submit appends for N seconds.")
@seconds_option("--warmup", 2.0, "Append for N seconds before that.", minimum=0)
@compared_sync_option
@data_option
@output_option
def scale(chains: str, emulate: bool, data: Path | None, output: str, **settings: Any) -> None:
    """Measure how throughput grows with the number of chains."""
    known = tuple(str(count) for count in range(1, CHAINS_MAX + 1))
    counts = [int(text) for text in parse_names("--chains", chains, known)]
    if (reason := unavailable_reason()) is not None:
        raise CommandError(reason, Status.LOCAL)
    uses_tc = not emulate and run(can_shape_traffic())
    settings["limited_by"] = "tc" if uses_tc else "emulator"
    bytes_s, queue_s = settings["link"] * 1e6, settings["queue"] / 1e3
    link = LinkProperties(round_trip_s=0.0, host_bytes_s=bytes_s, queue_s=queue_s)
    size, seconds = settings["size"], settings["seconds"]
    sides = tuple(
        Side(
            counted(count, "chain"),
            "corfu",
            Setup(sync=SyncMode(settings["sync"]), chains=count),
            (Case("producer", size, seconds), Case("backlog", size, seconds / 2)),
            Network(count * REPLICAS, link, uses_tc),
        )
        for count in counts
    )
    job = PeerJob(
        warm_s=settings["warmup"], inflight=_INFLIGHT, producers=max(counts), counts_whole_run=True
    )
    results = ComparisonResults()
    plan = ComparisonPlan(sides=sides, job=job, rounds=settings["rounds"], folder=data)
    run_comparison(plan, results, lambda: _print(settings, results, output))


def points(trials: Sequence[Trial], link_mb_s: float) -> list[Point]:
    """Return the points of each workload. A contender's name begins with its number of chains."""
    found = []
    for row in summarize(trials):
        rates = {
            int(name.split()[0]): each.median * row.size / 1e6 for name, each in row.values.items()
        }
        first = next(rate / chains for chains, rate in rates.items())
        found += [
            Point(row.work, chains, rate, rate / chains / link_mb_s, rate / chains / first)
            for chains, rate in rates.items()
        ]
    return found


def _print(settings: dict[str, Any], results: ComparisonResults, output: str) -> None:
    found = points(results.trials, settings["link"])
    table = plain_table("workload", "chains", "MB/s", "of the links", "linear")
    for each in found:
        figures = f"{each.mb_per_s:.1f}", f"{each.link_share:.0%}", f"{each.linear:.2f}"
        table.add_row(each.work, str(each.chains), *figures)
    print_report("scale", settings, table, output, points=found, results=results)

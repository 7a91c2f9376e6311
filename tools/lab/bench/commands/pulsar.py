"""`corfu bench pulsar`: a Pulsar gateway beside Apache Pulsar, against its goals."""

from __future__ import annotations

import itertools
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.common.extras import require_packages
from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.common.options import number_option, option, output_option
from corfu.tools.cli.gateways.gateway_pulsar import require_pulsar_extra
from corfu.tools.lab.bench.goals import Figures, median_figures, side_by_side
from corfu.tools.lab.bench.options import FOLDER, temporary_cluster_options, work_option
from corfu.tools.lab.bench.peers.pulsar import pulsar_command
from corfu.tools.lab.bench.pulsar_workloads import (
    COMPARED,
    GOALS,
    PulsarClient,
    PulsarServer,
    PulsarSizes,
    in_thread,
    measure_failover,
    pulsar_servers,
    warm_up,
)
from corfu.tools.lab.bench.report import print_goals, run_with_status
from corfu.tools.lab.bench.target import ClusterSpec, StatusCallback, target

EPILOG = f"""\
\b
Examples:
  corfu bench pulsar --sync os
  corfu bench pulsar --sync os --pulsar-libs apache-pulsar-4.2.4/lib

\b
Workloads:
  1kb, 100b  one producer with batching, and then one consumer that acknowledges each message
  send       latency of send with 1 KB, one call at a time
  failover   longest pause of a producer and its consumer after one of two gateways is killed

They run against a new temporary cluster, with the client pulsar-client. Apache Pulsar runs
standalone, with one copy and no fsync. The servers take turns, and each figure is the median of
the rounds. CPU times are per record, or per send. A missed goal does not change the exit status.
Requires `pip install 'corfu-log[bench,pulsar]'`.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@work_option((*COMPARED, "failover"))
@option(
    "--pulsar-libs",
    type=FOLDER,
    metavar="DIR",
    help="Also measure Apache Pulsar, from this folder of its jars.",
)
@number_option("--records", None, 200_000, "1kb, 100b: Move N records in each round.", 1000)
@number_option("--sends", None, 3000, "send: Time N calls in each round.", minimum=10)
@number_option("--rounds", None, 3, "Repeat the compared workloads N times.")
@option(
    "--warmup",
    "warm_up",
    type=click.IntRange(0),
    default=180,
    help="Warm Apache Pulsar up for N seconds.",
)
@temporary_cluster_options
@output_option
def pulsar(
    spec: ClusterSpec, wanted: list[str], pulsar_libs: Path | None, output: str, **options: Any
) -> None:
    """Measure a Pulsar gateway, optionally beside Apache Pulsar."""
    require_pulsar_extra()
    require_packages("bench", ["pulsar"])
    sizes = PulsarSizes(**options)

    async def measure_all(show_status: StatusCallback) -> dict[str, Figures]:
        command = None if pulsar_libs is None else pulsar_command(pulsar_libs)
        async with (
            target(spec, show_status) as running,
            pulsar_servers(running, command) as servers,
        ):
            compared = [name for name in wanted if name in COMPARED]
            results = await _compare(servers, compared, sizes, show_status) if compared else {}
            if "failover" in wanted:
                show_status("failover")
                results["failover"] = await measure_failover(running, servers[0])
            return results

    results = run_with_status(measure_all, refreshes_per_s=2)
    print_goals("pulsar", asdict(sizes), spec, results, GOALS, output)


async def _compare(
    servers: list[PulsarServer], names: list[str], sizes: PulsarSizes, show_status: StatusCallback
) -> dict[str, Figures]:
    for server in servers:
        show_status(f"warming up: {server.name}")
        seconds = sizes.warm_up if server.name == "pulsar" else min(sizes.warm_up, 1)
        await in_thread(server, partial(warm_up, seconds=seconds))
    rounds: dict[str, dict[str, list[Figures]]] = {}
    for number, name, server in itertools.product(range(1, sizes.rounds + 1), names, servers):
        show_status(f"round {number} of {sizes.rounds}, {name}: {server.name}")
        found = await in_thread(server, partial(_run, name=name, sizes=sizes))
        for row, figures in found.items():
            rounds.setdefault(row, {}).setdefault(server.name, []).append(figures)
    return {
        row: side_by_side({name: median_figures(own) for name, own in by_server.items()}, "pulsar")
        for row, by_server in rounds.items()
    }


def _run(client: PulsarClient, name: str, sizes: PulsarSizes) -> dict[str, Figures]:
    return COMPARED[name](client, sizes)

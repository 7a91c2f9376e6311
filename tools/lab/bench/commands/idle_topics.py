"""`corfu bench idle-topics`: what consumers of idle topics add to the cost of other messages."""

from __future__ import annotations

import asyncio
import math
import statistics
from dataclasses import dataclass
from functools import partial
from typing import Any

import click

from corfu.client.reads.followers import IDLE_S
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option, option, output_option
from corfu.tools.cli.common.tables import plain_table
from corfu.tools.lab.bench.goals import Figures, median_figures
from corfu.tools.lab.bench.neighbours.kinds import GATEWAYS
from corfu.tools.lab.bench.neighbours.probe_processes import (
    address_of,
    measure_probes,
    read_line,
    run_probes,
)
from corfu.tools.lab.bench.options import parse_names, temporary_cluster_options
from corfu.tools.lab.bench.report import on_cluster, print_report, run_with_status
from corfu.tools.lab.bench.stats.usage import cpu_s
from corfu.tools.lab.bench.target import ClusterSpec, Target
from corfu.tools.lab.children import Child, run_module
from corfu.tools.lab.nemesis.services import require_extras

EPILOG = f"""\
\b
Examples:
  corfu bench idle-topics --sync os          all gateways, in about six minutes
  corfu bench idle-topics --gateways kafka --clients 10 -o json

One topic has a producer and a consumer. Each round measures it alone, and then beside consumers of
idle topics. The CPU time is all that the gateway uses, including heartbeats and empty fetches,
divided by the messages. The figures are medians of the rounds. Requires Linux, and `pip install
'corfu-log[bench,kafka,pulsar]'`.

{STATUS_HELP}"""

_IDLE_CONSUMERS = "corfu.tools.lab.bench.neighbours.idle_consumers"
_COLUMNS = {
    "alone_cpu_ms": "alone CPU ms>",
    "beside_cpu_ms": "beside CPU ms>",
    "cpu_ratio": "ratio>",
    "alone_p50_ms": "alone p50 ms>",
    "beside_p50_ms": "beside p50 ms>",
    "p50_ratio": "ratio>",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class _Plan:
    topics: int
    clients: int
    rounds: int
    seconds: float
    rate: int

    async def measure(self, gateway: str, target: Target) -> Figures:
        target.show_status(f"starting the {gateway} gateway")
        pid, rounds = (await target.start_gateway(gateway)).pid, []
        idle = gateway, address_of(target, gateway), self.topics, self.clients
        async with run_probes(target, {gateway: "busy"}) as probes:
            for number in range(1, self.rounds + 1):
                target.show_status(f"{gateway}, round {number} of {self.rounds}")
                alone = await self._run_turn(gateway, pid, probes)
                async with run_module(_IDLE_CONSUMERS, *idle) as consumers:
                    await read_line(consumers, "process of idle consumers")
                    beside = await self._run_turn(gateway, pid, probes)
                values = [x for a, b in zip(alone, beside, strict=True) for x in (a, b, b / a)]
                rounds.append(dict(zip(_COLUMNS, values, strict=True)))
        return median_figures(rounds)

    async def _run_turn(
        self, gateway: str, pid: int, probes: dict[str, Child]
    ) -> tuple[float, float]:
        """Return the gateway's CPU time per message, and the median delivery time, in ms."""
        # Consumers have just joined or left.
        await asyncio.sleep(min(self.seconds, 2 * IDLE_S))
        count, before = math.ceil(self.rate * self.seconds), cpu_s(pid)
        latencies = await measure_probes(probes, count, self.seconds)
        if before is None or (after := cpu_s(pid)) is None:
            raise CommandError("this system does not report a process's CPU time", Status.LOCAL)
        delivery_s = statistics.median(latencies[f"{gateway}-consumer"])
        return 1000 * (after - before) / count, 1000 * delivery_s


@click.command("idle-topics", epilog=EPILOG)
@click.option(
    "--gateways",
    metavar="NAME,...",
    default=",".join(GATEWAYS),
    help=f"Measure these gateways.  [default: {', '.join(GATEWAYS)}]",
)
@number_option("--topics", 4000, 1000, "Keep a consumer waiting on each of N idle topics.")
@number_option("--clients", 1000, 1, "Divide the idle topics among N clients.")
@number_option("--rounds", None, 3, "Alternate the two sides N times.")
@option("--seconds", type=click.FloatRange(1, 60), default=9.0, help="Measure N s per turn.")
@number_option("--rate", 1000, 50, "Send N messages per second.", minimum=2)
@temporary_cluster_options
@output_option
def idle_topics(spec: ClusterSpec, gateways: str, output: str, **sizes: Any) -> None:
    """Measure the cost of a message at a gateway with many idle consumers."""
    names, plan = parse_names("--gateways", gateways, GATEWAYS), _Plan(**sizes)
    require_extras(names)
    results = {
        name: run_with_status(on_cluster(spec, partial(plan.measure, name)), refreshes_per_s=1)
        for name in names
    }
    table = plain_table("gateway", *_COLUMNS.values())
    for name, figures in results.items():
        table.add_row(name, *(f"{figures[column]:.2f}" for column in _COLUMNS))
    print_report("idle-topics", {**sizes, "sync": spec.sync.value}, table, output, results=results)

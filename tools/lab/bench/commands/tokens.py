"""`corfu bench tokens`: tokens granted per second by one leader."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.failure import STATUS_HELP
from corfu.tools.lab.bench.bench_command import (
    clients_option,
    duration_options,
    inflight_option,
    option,
    pop_cluster_spec,
    run_on_cluster,
    target_options,
)
from corfu.tools.lab.bench.benchmark import StatusCallback, make_plan, measure
from corfu.tools.lab.bench.jobs.base import JobKind, JobSpec
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.target import Target

TOKENS_EPILOG = f"""\
\b
Examples:
  corfu bench tokens                                64 clients, each with one request in flight
  corfu bench tokens --clients 200 --processes 4
  corfu bench tokens --clients 8 --inflight 32      fewer clients, each with many requests

Each client has its own socket and requests one token at a time, with the same messages as an
appending client, but never writes an entry. The granted offsets are therefore holes. A temporary
cluster leaves them unfilled. An existing cluster fills them, as it does when clients crash, so the
result then includes the units' work. Do not run this against a production cluster.

{STATUS_HELP}"""

NO_HOLE_FILLING = "hole_sweep_s=86400"
"""Sequencer setting that disables hole filling.

Filling an unwritten offset costs the units several times what a grant costs the leader.
"""


@click.command(epilog=TOKENS_EPILOG)
@clients_option("Run N clients, each with its own socket.", 64)
@option(
    "--processes",
    type=click.IntRange(1, 64),
    default=2,
    help="Divide the clients among N processes.",
)
@inflight_option("Keep N requests in flight per client.", 1)
@duration_options
@target_options
def tokens(processes: int, output: str, plot: Path | None, **options: Any) -> None:
    """Measure how many tokens per second the leader grants."""
    cluster_spec = replace(pop_cluster_spec(options), settings=(NO_HOLE_FILLING,))
    settings = {**options, "processes": processes}
    plan = make_plan("tokens", settings)

    async def work(target: Target, show_status: StatusCallback) -> BenchResult:
        clients = [
            (
                "client",
                JobSpec(
                    kind=JobKind.TOKENS,
                    cluster=target.cluster,
                    inflight=options["inflight"],
                    sessions=sessions,
                ),
            )
            for sessions in distribute(options["clients"], processes)
        ]
        return await measure(plan, target, clients, show_status)

    run_on_cluster(cluster_spec, work, output, plot)


def distribute(count: int, processes: int) -> list[int]:
    """Divide `count` clients evenly among at most `processes` processes, at least one each."""
    processes = min(processes, count)
    return [count // processes + (number < count % processes) for number in range(processes)]

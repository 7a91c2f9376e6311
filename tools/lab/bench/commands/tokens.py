"""`corfu bench tokens`: tokens granted per second by one leader."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.common.options import number_option
from corfu.tools.lab.bench.benchmark import make_plan, measure
from corfu.tools.lab.bench.jobs.base import JobKind, JobSpec
from corfu.tools.lab.bench.options import (
    clients_option,
    duration_options,
    inflight_option,
    target_options,
)
from corfu.tools.lab.bench.report import on_cluster, run_and_exit
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.target import ClusterSpec, Target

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
@number_option("--processes", 64, 2, "Divide the clients among N processes.")
@inflight_option("Keep N requests in flight per client.", 1)
@duration_options
@target_options
def tokens(spec: ClusterSpec, output: str, plot: Path | None, **options: Any) -> None:
    """Measure how many tokens per second the leader grants."""
    spec = replace(spec, settings=(NO_HOLE_FILLING,))
    plan = make_plan("tokens", options)

    async def work(target: Target) -> BenchResult:
        job = JobSpec(kind=JobKind.TOKENS, cluster=target.cluster, inflight=options["inflight"])
        counts = distribute(options["clients"], options["processes"])
        clients = [("client", replace(job, sessions=count)) for count in counts]
        return await measure(plan, target, clients)

    run_and_exit(on_cluster(spec, work), output, plot)


def distribute(count: int, processes: int) -> list[int]:
    """Divide `count` clients evenly among at most `processes` processes, at least one each."""
    processes = min(processes, count)
    return [count // processes + (number < count % processes) for number in range(processes)]

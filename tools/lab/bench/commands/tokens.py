"""`corfu bench tokens`: tokens granted per second by one leader."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.common.options import number_option
from corfu.tools.lab.bench.benchmark import measure_cluster
from corfu.tools.lab.bench.jobs.base import JobKind, JobSpec
from corfu.tools.lab.bench.options import (
    clients_option,
    duration_options,
    inflight_option,
    target_options,
)
from corfu.tools.lab.bench.report import run_and_exit
from corfu.tools.lab.bench.target import ClusterSpec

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
def tokens(spec: ClusterSpec, output: str, **options: Any) -> None:
    """Measure how many tokens per second the leader grants."""
    spec = replace(spec, settings=(NO_HOLE_FILLING,))
    jobs = [
        JobSpec(kind=JobKind.TOKENS, inflight=options["inflight"], sessions=count)
        for count in distribute(options["clients"], options["processes"])
    ]
    run_and_exit(partial(measure_cluster, "tokens", options, jobs, spec), output)


def distribute(count: int, processes: int) -> list[int]:
    """Divide `count` clients evenly among at most `processes` processes, at least one each."""
    processes = min(processes, count)
    return [count // processes + (number < count % processes) for number in range(processes)]

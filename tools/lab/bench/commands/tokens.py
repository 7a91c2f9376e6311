"""`corfu bench tokens`: tokens granted per second by one leader."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.failure import STATUS_HELP
from corfu.tools.lab.bench.bench_command import (
    clients_option,
    finish,
    inflight_option,
    span_options,
    target_options,
    wanted_of,
)
from corfu.tools.lab.bench.benchmark import Say, measure, plan_of
from corfu.tools.lab.bench.jobs.base import Assignment, JobKind
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.target import Target

TOKENS_EPILOG = f"""\
\b
Examples:
  corfu bench tokens                                64 clients, one request each at a time
  corfu bench tokens --clients 200 --processes 4
  corfu bench tokens --clients 8 --inflight 32      fewer clients, each with many requests

Each client has a socket of its own and asks for one token with each request, in the words of an
appending client; no entry follows. --processes spreads the clients. The offsets are holes, which a
cluster of its own leaves open. One that runs already closes them meanwhile, as it does when clients
die, and the units' work is measured with the leader's: on a cluster in service, do not.

{STATUS_HELP}"""

HOLES_STAY = "hole_sweep_s=86400"
"""Sequencer setting that disables hole filling.

Filling an unwritten offset costs the units several times what a grant costs the leader.
"""


@click.command(epilog=TOKENS_EPILOG)
@clients_option("Clients, each with a socket of its own.", 64)
@click.option(
    "--processes",
    type=click.IntRange(1, 64),
    default=2,
    show_default=True,
    metavar="N",
    help="Processes over which they are spread.",
)
@inflight_option("Requests that each client keeps under way.", 1)
@span_options
@target_options
def tokens(processes: int, output: str, plot: Path | None, **given: Any) -> None:
    """Measure how many tokens per second the leader grants."""
    wanted = replace(wanted_of(given), settings=(HOLES_STAY,))
    settings = {**given, "processes": processes}
    plan = plan_of("tokens", settings)

    async def work(found: Target, say: Say) -> BenchResult:
        clients = [
            (
                "client",
                Assignment(
                    kind=JobKind.TOKENS,
                    cluster=found.cluster,
                    inflight=given["inflight"],
                    sessions=sessions,
                ),
            )
            for sessions in spread(given["clients"], processes)
        ]
        return await measure(plan, found, clients, say)

    finish(wanted, work, output, plot)


def spread(count: int, processes: int) -> list[int]:
    """Divide `count` clients evenly among at most `processes` processes, at least one each."""
    processes = min(processes, count)
    return [count // processes + (number < count % processes) for number in range(processes)]

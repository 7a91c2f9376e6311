"""`corfu bench mixed`: concurrent producers, followers and readers."""

from __future__ import annotations

import secrets
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.common.options import number_option
from corfu.tools.lab.bench.benchmark import Clients, make_plan, measure, prepare
from corfu.tools.lab.bench.jobs.base import STAMPED_BYTES_MIN, TAG_BYTES, JobKind, JobSpec
from corfu.tools.lab.bench.options import (
    clients_option,
    duration_options,
    inflight_option,
    set_option,
    size_option,
    target_options,
)
from corfu.tools.lab.bench.report import on_cluster, run_and_exit
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.target import ClusterSpec, Target

from .read import fill_spec

MIXED_INFLIGHT = 256
PREPARED_MEGABYTES = 4
"""Data appended before the run, so that readers have entries to read from the start."""

MIXED_EPILOG = f"""\
\b
Examples:
  corfu bench mixed                              one producer, one follower, one reader
  corfu bench mixed --clients 2 --followers 3 --readers 4 --inflight 32

Each producer keeps --inflight appends in flight, each follower receives every record, and each
reader reads one entry at a time at random offsets. All are separate processes. `append` is timed
until the acknowledgement, `follow` from the append call until delivery, and `read` per entry. CPU
is per record appended.

{STATUS_HELP}"""


@click.command(epilog=MIXED_EPILOG)
@size_option(minimum=STAMPED_BYTES_MIN)
@clients_option("Run N producer processes.")
@inflight_option("Keep N appends in flight per producer.", MIXED_INFLIGHT)
@number_option("--followers", 64, 1, "Run N processes that follow the log.", minimum=0)
@number_option("--readers", 64, 1, "Run N processes that read single entries.", minimum=0)
@set_option
@duration_options
@target_options
def mixed(spec: ClusterSpec, output: str, plot: Path | None, **options: Any) -> None:
    """Measure concurrent appends, followers and random reads."""
    plan = make_plan("mixed", options)

    async def work(target: Target) -> BenchResult:
        first = fill_spec(target, options["size"], PREPARED_MEGABYTES)
        await prepare(target, [("producer", first)])
        tag = secrets.token_hex(TAG_BYTES)
        producer = JobSpec(
            kind=JobKind.APPEND,
            cluster=target.cluster,
            size=options["size"],
            inflight=options["inflight"],
            tag=tag,
            settings=options["set"],
        )
        follower = replace(producer, kind=JobKind.FOLLOW)
        reader = replace(producer, kind=JobKind.READ, inflight=1)
        clients: Clients = [
            *[("producer", producer)] * options["clients"],
            *[("follower", follower)] * options["followers"],
            *[("reader", reader)] * options["readers"],
        ]
        return await measure(plan, target, clients)

    run_and_exit(on_cluster(spec, work), output, plot)

"""`corfu bench append`: append throughput and latency."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.failure import STATUS_HELP
from corfu.tools.lab.bench.bench_command import (
    clients_option,
    finish,
    inflight_option,
    keys_option,
    parse_client_settings,
    rate_option,
    set_option,
    size_option,
    span_options,
    stream_of,
    stream_option,
    target_options,
    wanted_of,
)
from corfu.tools.lab.bench.benchmark import Say, measure, plan_of
from corfu.tools.lab.bench.jobs.base import Assignment, JobKind
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.target import Target

APPEND_INFLIGHT = 4096

APPEND_EPILOG = f"""\
\b
Examples:
  corfu bench append                              1 KiB records, one producer, as fast as it goes
  corfu bench append --serial --sync os           how long one append takes
  corfu bench append --size 100 --clients 4       four producers, each a process of its own
  corfu bench append --rate 5000                  how long each takes at 5,000 a second
  corfu bench append --stream s --keys 10000      with keys, on a stream
  corfu bench append --chains 4 --plot append.svg
  corfu bench append --cluster 10.0.0.1:9700,10.0.0.2:9700 -o json

Each client is one Python process with one connection. It keeps --inflight records under way, each
handed in by a call of its own (`log.submit`; `log.append` with --await, --serial or --rate), of
random bytes that were made before the clock started. What ends
within the span counts; CPU is that of all processes of a role in the span, for one record.

{STATUS_HELP}"""


@click.command(epilog=APPEND_EPILOG)
@size_option()
@clients_option("Producers, each a process.")
@inflight_option("Appends that each client keeps under way.", APPEND_INFLIGHT)
@rate_option
@click.option("--serial", is_flag=True, help="One append at a time: as --inflight 1.")
@click.option(
    "--batch",
    type=click.IntRange(1, 100_000),
    default=1,
    show_default=True,
    metavar="N",
    help="Records in each call: above 1 by `append_many`.",
)
@click.option(
    "--await",
    "awaited",
    is_flag=True,
    help="A task awaiting `append` for each record under way, where else `submit` is called.",
)
@stream_option
@keys_option
@set_option
@span_options
@target_options
def append(
    serial: bool,
    batch: int,
    awaited: bool,
    output: str,
    plot: Path | None,
    **given: Any,
) -> None:
    """Measure append throughput and latency."""
    wanted = wanted_of(given)
    chosen = given["set"] = parse_client_settings(given.pop("chosen"))
    stream, keys = stream_of(given)
    if serial:
        given["inflight"] = 1
    submit = batch == 1 and given["inflight"] > 1 and not given["rate"] and not awaited
    plan = plan_of("append", {**given, "batch": batch, "submit": submit})

    async def work(found: Target, say: Say) -> BenchResult:
        assignment = Assignment(
            kind=JobKind.APPEND,
            cluster=found.cluster,
            size=given["size"],
            inflight=given["inflight"],
            batch=batch,
            submit=submit,
            stream=stream,
            keys=keys,
            rate=given["rate"],
            settings=chosen,
        )
        clients = [("client", assignment)] * given["clients"]
        return await measure(plan, found, clients, say)

    finish(wanted, work, output, plot)

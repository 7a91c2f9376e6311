"""`corfu bench append`: append throughput and latency."""

from __future__ import annotations

from functools import partial
from typing import Any

import click

from corfu.formats.large import LARGE_BYTES_MAX
from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.common.options import number_option
from corfu.tools.lab.bench.benchmark import measure_cluster
from corfu.tools.lab.bench.jobs.base import JobKind, JobSpec
from corfu.tools.lab.bench.options import (
    clients_option,
    duration_options,
    inflight_option,
    parse_stream_options,
    rate_option,
    set_option,
    size_option,
    stream_options,
    target_options,
)
from corfu.tools.lab.bench.report import run_and_exit
from corfu.tools.lab.bench.target import ClusterSpec

APPEND_INFLIGHT = 4096

APPEND_EPILOG = f"""\
\b
Examples:
  corfu bench append                              one producer at full speed, 1 KiB records
  corfu bench append --serial --sync os           latency of a single append
  corfu bench append --size 100 --clients 4       four producer processes
  corfu bench append --rate 5000                  latency at 5,000 appends per second
  corfu bench append --stream s --keys 10000      keyed records on a stream
  corfu bench append --chains 4 --seconds 60
  corfu bench append --cluster 10.0.0.1:9700,10.0.0.2:9700 -o json

Each client is one Python process with one connection. It keeps --inflight records in flight, with
one call per record: `log.submit` by default, or `log.append` with --await, --serial or --rate.
Records are random bytes generated in advance. A record counts if it is acknowledged within the
measurement window. CPU is the time that all processes of a role used in the window, per record.

{STATUS_HELP}"""


@click.command(epilog=APPEND_EPILOG)
@size_option()
@clients_option("Run N producer processes.")
@inflight_option("Keep N appends in flight per client.", APPEND_INFLIGHT)
@rate_option
@click.option("--serial", is_flag=True, help="Append one record at a time (--inflight 1).")
@number_option(
    "--batch", 100_000, 1, "Append N records per call, using `append_many` if N is above 1."
)
@click.option(
    "--await",
    "awaited",
    is_flag=True,
    help="Await `append` in one task per record in flight, instead of calling `submit`.",
)
@stream_options
@set_option
@duration_options
@target_options
def append(
    spec: ClusterSpec,
    serial: bool,
    batch: int,
    awaited: bool,
    output: str,
    **options: Any,
) -> None:
    """Measure append throughput and latency."""
    stream, keys = parse_stream_options(options)
    if serial:
        options["inflight"] = 1
    if batch * options["size"] > LARGE_BYTES_MAX:
        raise click.UsageError(f"--batch times --size must be at most {LARGE_BYTES_MAX:,} bytes")
    submit = batch == 1 and options["inflight"] > 1 and not options["rate"] and not awaited
    job = JobSpec(
        kind=JobKind.APPEND,
        size=options["size"],
        inflight=options["inflight"],
        batch=batch,
        submit=submit,
        stream=stream,
        keys=keys,
        rate=options["rate"],
        settings=options["set"],
    )
    settings, jobs = {**options, "batch": batch, "submit": submit}, [job] * options["clients"]
    run_and_exit(partial(measure_cluster, "append", settings, jobs, spec), output)

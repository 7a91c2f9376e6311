"""`corfu bench follow`: delay from an append in one process to its delivery in another."""

from __future__ import annotations

import secrets
from dataclasses import replace
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.lab.bench.benchmark import measure_cluster
from corfu.tools.lab.bench.jobs.base import STAMPED_BYTES_MIN, TAG_BYTES, JobKind, JobSpec
from corfu.tools.lab.bench.options import (
    clients_option,
    duration_options,
    inflight_option,
    rate_option,
    set_option,
    size_option,
    target_options,
)
from corfu.tools.lab.bench.report import run_and_exit
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.target import ClusterSpec, StatusCallback

FOLLOW_INFLIGHT = 64

FOLLOW_EPILOG = f"""\
\b
Examples:
  corfu bench follow                        serial appends, one follower
  corfu bench follow --rate 2000            2,000 appends per second, regardless of latency
  corfu bench follow --clients 4 --sync os  four followers

Each record carries the time at which `append` was called. A follower, which is a separate process
on the same machine, subtracts that from the time at which it receives the record. The `append` row
is the producer's wait for the acknowledgement, and the ratio compares the two medians.

{STATUS_HELP}"""


@click.command(epilog=FOLLOW_EPILOG)
@size_option(minimum=STAMPED_BYTES_MIN)
@clients_option("Run N follower processes.")
@rate_option
@inflight_option(
    "Limit appends in flight to N, with --rate. Waiting for the limit counts as latency.",
    FOLLOW_INFLIGHT,
)
@set_option
@duration_options
@target_options
def follow(spec: ClusterSpec, output: str, **options: Any) -> None:
    """Measure the delay from an append to its delivery to a follower."""
    if not options["rate"]:
        options["inflight"] = 1
    tag = secrets.token_hex(TAG_BYTES)
    producer = JobSpec(
        kind=JobKind.APPEND,
        role="producer",
        size=options["size"],
        inflight=options["inflight"],
        rate=options["rate"],
        settings=options["set"],
        tag=tag,
    )
    follower = JobSpec(kind=JobKind.FOLLOW, role="follower", tag=tag, settings=options["set"])
    jobs = [producer, *[follower] * options["clients"]]

    async def work(show_status: StatusCallback) -> BenchResult:
        return with_delay_ratio(await measure_cluster("follow", options, jobs, spec, show_status))

    run_and_exit(work, output)


def with_delay_ratio(result: BenchResult) -> BenchResult:
    """Return the result with the ratio of median delivery delay to median append latency."""
    rows = {row.what: row.latency for row in result.stats}
    append, delivered = rows["append"], rows["follow"]
    if not (append.count and delivered.count):
        return result
    ratio = delivered.percentile(50) / append.percentile(50)
    return replace(result, ratios={"follow p50 / append p50": ratio})

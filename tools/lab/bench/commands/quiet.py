"""`corfu bench quiet`: delay and CPU cost of following a quiet stream next to a busy one."""

from __future__ import annotations

import secrets
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.common.options import number_option
from corfu.tools.lab.bench.benchmark import make_plan, measure
from corfu.tools.lab.bench.jobs.base import STAMPED_BYTES_MIN, TAG_BYTES, JobKind, JobSpec
from corfu.tools.lab.bench.options import duration_options, set_option, size_option, target_options
from corfu.tools.lab.bench.report import on_cluster, run_and_exit
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.target import ClusterSpec, Target

from .follow import FOLLOW_INFLIGHT, with_delay_ratio

BUSY_CALLS_PER_S = 1000
QUIET_RECORDS_PER_S = 9.7
"""Not a divisor of `BUSY_CALLS_PER_S`, so that the two producers do not synchronise."""

QUIET_EPILOG = f"""\
\b
Examples:
  corfu bench quiet                       the busy stream gets 50,000 100-byte records per second
  corfu bench quiet --size 1024 --sync os
  corfu bench quiet --busy 0              no busy stream

One producer appends to a busy stream in about {BUSY_CALLS_PER_S:,} calls per second. Another
appends about ten records per second to a quiet stream. The delay of the quiet records is measured
as in `corfu bench follow`, in two runs: first by a follower of the quiet stream, then by a follower
of the whole log (`follow all`). The CPU table is for the first run.

{STATUS_HELP}"""


@click.command(epilog=QUIET_EPILOG)
@size_option(100, minimum=STAMPED_BYTES_MIN)
@number_option(
    "--busy", 1_000_000, 50_000, "Append N records per second to the busy stream.", minimum=0
)
@set_option
@duration_options
@target_options
def quiet(spec: ClusterSpec, output: str, plot: Path | None, **options: Any) -> None:
    """Measure a follower of a quiet stream while another stream is busy."""
    plan = make_plan("quiet", options)
    batch = max(1, options["busy"] // BUSY_CALLS_PER_S)

    async def work(target: Target) -> BenchResult:
        producer = JobSpec(
            kind=JobKind.APPEND,
            cluster=target.cluster,
            size=options["size"],
            inflight=FOLLOW_INFLIGHT,
            settings=options["set"],
        )
        tag, rate = secrets.token_hex(TAG_BYTES), options["busy"] / batch
        busy = replace(producer, row="busy", stream="bench.busy", batch=batch, rate=rate)
        quiet_producer = replace(producer, stream="bench.quiet", rate=QUIET_RECORDS_PER_S, tag=tag)
        producers = [("producer", each) for each in (busy, quiet_producer) if each.rate]
        follower = replace(quiet_producer, kind=JobKind.FOLLOW)
        result = await measure(plan, target, [*producers, ("follower", follower)])
        if result.interrupted:
            return result
        follower = replace(follower, row="follow all", stream="")
        return combine_results(
            result, await measure(plan, target, [*producers, ("follower", follower)])
        )

    run_and_exit(on_cluster(spec, work), output, plot)


def combine_results(result: BenchResult, whole_log: BenchResult) -> BenchResult:
    """Combine the results of the stream follower and the whole-log follower, with ratios."""
    ratios = dict(with_delay_ratio(result).ratios or {})
    stream_row, log_row = result.stats[-1], whole_log.stats[-1]
    if stream_row.latency.count and log_row.latency.count:
        ratio = stream_row.latency.percentile(50) / log_row.latency.percentile(50)
        ratios["follow p50 / follow all p50"] = ratio
    for row, usage in ((stream_row, result.usage), (log_row, whole_log.usage)):
        if row.seconds:
            cpu_s = sum(role_usage.cpu_s for role_usage in usage if role_usage.role == "follower")
            ratios[f"{row.what}, % of a processor"] = 100 * cpu_s / row.seconds
    stats = (*result.stats, replace(log_row, errors=whole_log.errors))
    return replace(result, stats=stats, ratios=ratios, interrupted=whole_log.interrupted)

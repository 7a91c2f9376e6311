"""`corfu bench quiet`: delay and CPU cost of following a quiet stream next to a busy one."""

from __future__ import annotations

import secrets
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.failure import STATUS_HELP
from corfu.tools.lab.bench.bench_command import (
    finish,
    parse_client_settings,
    set_option,
    size_option,
    span_options,
    target_options,
    wanted_of,
)
from corfu.tools.lab.bench.benchmark import Say, measure, plan_of
from corfu.tools.lab.bench.jobs.base import STAMPED_BYTES_MIN, TAG_BYTES, Assignment, JobKind
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.target import Target

from .follow import FOLLOW_INFLIGHT, with_delay_ratio

BUSY_CALLS_PER_S = 1000
QUIET_RECORDS_PER_S = 9.7
"""Not a divisor of `BUSY_CALLS_PER_S`, so that the two producers do not synchronise."""

QUIET_EPILOG = f"""\
\b
Examples:
  corfu bench quiet                       beside 50,000 records a second of 100 bytes
  corfu bench quiet --size 1024 --sync os
  corfu bench quiet --busy 0              with nothing beside it

One producer appends to a busy stream, in about {BUSY_CALLS_PER_S:,} calls a second; another one
about ten records a second to a quiet stream. Their delay is measured as by `corfu bench follow`,
in two spans: first with a follower of the quiet stream, then with one of the whole log
(`follow all`). The table of CPU is of the first span.

{STATUS_HELP}"""


@click.command(epilog=QUIET_EPILOG)
@size_option(100, least=STAMPED_BYTES_MIN)
@click.option(
    "--busy",
    type=click.IntRange(0, 1_000_000),
    default=50_000,
    show_default=True,
    metavar="N",
    help="Records a second of the busy stream.",
)
@set_option
@span_options
@target_options
def quiet(output: str, plot: Path | None, **given: Any) -> None:
    """Measure a follower of a quiet stream while another stream is busy."""
    wanted = wanted_of(given)
    chosen = given["set"] = parse_client_settings(given.pop("chosen"))
    plan = plan_of("quiet", given)
    batch = max(1, given["busy"] // BUSY_CALLS_PER_S)

    async def work(found: Target, say: Say) -> BenchResult:
        appending = Assignment(
            kind=JobKind.APPEND,
            cluster=found.cluster,
            size=given["size"],
            inflight=FOLLOW_INFLIGHT,
            settings=chosen,
        )
        tag, rate = secrets.token_hex(TAG_BYTES), given["busy"] / batch
        busy = replace(appending, row="busy", stream="bench.busy", batch=batch, rate=rate)
        seldom = replace(appending, stream="bench.quiet", rate=QUIET_RECORDS_PER_S, tag=tag)
        producers = [("producer", each) for each in (busy, seldom) if each.rate]
        following = replace(seldom, kind=JobKind.FOLLOW)
        outcome = await measure(plan, found, [*producers, ("follower", following)], say)
        if outcome.interrupted:
            return outcome
        following = replace(following, row="follow all", stream="")
        return beside(
            outcome, await measure(plan, found, [*producers, ("follower", following)], say)
        )

    finish(wanted, work, output, plot)


def beside(outcome: BenchResult, usual: BenchResult) -> BenchResult:
    """Combine the results of the stream follower and the whole-log follower, with ratios."""
    ratios = dict(with_delay_ratio(outcome).ratios or {})
    own, whole = outcome.figures[-1], usual.figures[-1]
    if own.latency.count and whole.latency.count:
        ratio = own.latency.percentile(50) / whole.latency.percentile(50)
        ratios["follow p50 / follow all p50"] = ratio
    for row, uses in ((own, outcome.uses), (whole, usual.uses)):
        if row.seconds:
            cpu_s = sum(use.cpu_s for use in uses if use.role == "follower")
            ratios[f"{row.what}, % of a processor"] = 100 * cpu_s / row.seconds
    figures = (*outcome.figures, replace(whole, errors=usual.errors))
    return replace(outcome, figures=figures, ratios=ratios, interrupted=usual.interrupted)

"""`corfu bench follow`: delay from an append in one process to its delivery in another."""

from __future__ import annotations

import secrets
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.failure import STATUS_HELP
from corfu.tools.lab.bench.bench_command import (
    clients_option,
    finish,
    inflight_option,
    parse_client_settings,
    rate_option,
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

FOLLOW_INFLIGHT = 64

FOLLOW_EPILOG = f"""\
\b
Examples:
  corfu bench follow                        one append after the other, one follower
  corfu bench follow --rate 2000            2,000 appends a second, however long each takes
  corfu bench follow --clients 4 --sync os  four followers

Each record carries the moment in which `append` was called; a follower, in a process of its own on
the same machine, takes the time again when it gets the record. `append` in the table is what the
producer waited for its acknowledgement; the ratio compares the two medians.

{STATUS_HELP}"""


@click.command(epilog=FOLLOW_EPILOG)
@size_option(least=STAMPED_BYTES_MIN)
@clients_option("Followers, each a process.")
@rate_option
@inflight_option(
    "With --rate: appends under way at most; what waits for that is late.", FOLLOW_INFLIGHT
)
@set_option
@span_options
@target_options
def follow(output: str, plot: Path | None, **given: Any) -> None:
    """Measure the delay from an append to its delivery to a follower."""
    wanted = wanted_of(given)
    chosen = given["set"] = parse_client_settings(given.pop("chosen"))
    if not given["rate"]:
        given["inflight"] = 1
    plan = plan_of("follow", given)

    async def work(found: Target, say: Say) -> BenchResult:
        tag = secrets.token_hex(TAG_BYTES)
        appending = Assignment(
            kind=JobKind.APPEND,
            cluster=found.cluster,
            size=given["size"],
            inflight=given["inflight"],
            rate=given["rate"],
            settings=chosen,
            tag=tag,
        )
        following = Assignment(kind=JobKind.FOLLOW, cluster=found.cluster, tag=tag, settings=chosen)
        followers = [("follower", following)] * given["clients"]
        outcome = await measure(plan, found, [("producer", appending), *followers], say)
        return with_delay_ratio(outcome)

    finish(wanted, work, output, plot)


def with_delay_ratio(outcome: BenchResult) -> BenchResult:
    """Return the result with the ratio of median delivery delay to median append latency."""
    rows = {row.what: row.latency for row in outcome.figures}
    append, delivered = rows["append"], rows["follow"]
    if not (append.count and delivered.count):
        return outcome
    ratio = delivered.percentile(50) / append.percentile(50)
    return replace(outcome, ratios={"follow p50 / append p50": ratio})

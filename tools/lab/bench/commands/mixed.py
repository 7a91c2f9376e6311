"""`corfu bench mixed`: concurrent producers, followers and readers."""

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
    set_option,
    size_option,
    span_options,
    target_options,
    wanted_of,
)
from corfu.tools.lab.bench.benchmark import Clients, Say, measure, plan_of, prepare
from corfu.tools.lab.bench.jobs.base import STAMPED_BYTES_MIN, TAG_BYTES, Assignment, JobKind
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.target import Target

from .read import filling

MIXED_INFLIGHT = 256
PREPARED_MEGABYTES = 4
"""Data appended before the run, so that readers have entries to read from the start."""

MIXED_EPILOG = f"""\
\b
Examples:
  corfu bench mixed                              one producer, one follower, one reader
  corfu bench mixed --clients 2 --followers 3 --readers 4 --inflight 32

A producer keeps --inflight appends under way, a follower gets every record, a reader reads one
entry after the other at random offsets. Each is a process. `append` is timed up to its
acknowledgement, `follow` from the append's call to the delivery, `read` for each entry. CPU is for
one record appended.

{STATUS_HELP}"""


@click.command(epilog=MIXED_EPILOG)
@size_option(least=STAMPED_BYTES_MIN)
@clients_option("Producers, each a process.")
@inflight_option("Appends that each producer keeps under way.", MIXED_INFLIGHT)
@click.option(
    "--followers",
    type=click.IntRange(0, 64),
    default=1,
    show_default=True,
    metavar="N",
    help="Processes that follow the log.",
)
@click.option(
    "--readers",
    type=click.IntRange(0, 64),
    default=1,
    show_default=True,
    metavar="N",
    help="Processes that read single entries.",
)
@set_option
@span_options
@target_options
def mixed(followers: int, readers: int, output: str, plot: Path | None, **given: Any) -> None:
    """Measure concurrent appends, followers and random reads."""
    wanted = wanted_of(given)
    chosen = given["set"] = parse_client_settings(given.pop("chosen"))
    settings = {**given, "followers": followers, "readers": readers}
    plan = plan_of("mixed", settings)

    async def work(found: Target, say: Say) -> BenchResult:
        first = filling(found, given["size"], PREPARED_MEGABYTES)
        await prepare(found, [("producer", first)], say)
        tag = secrets.token_hex(TAG_BYTES)
        producer = Assignment(
            kind=JobKind.APPEND,
            cluster=found.cluster,
            size=given["size"],
            inflight=given["inflight"],
            tag=tag,
            settings=chosen,
        )
        follower = replace(producer, kind=JobKind.FOLLOW)
        reader = replace(producer, kind=JobKind.READ, inflight=1)
        clients: Clients = [
            *[("producer", producer)] * given["clients"],
            *[("follower", follower)] * followers,
            *[("reader", reader)] * readers,
        ]
        return await measure(plan, found, clients, say)

    finish(wanted, work, output, plot)

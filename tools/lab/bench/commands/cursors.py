"""`corfu bench cursors`: token latency while consumer groups commit their cursors."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from corfu.messages import (
    GROUP_SLOTS,
)
from corfu.tools.cli.failure import STATUS_HELP, CommandError, Status
from corfu.tools.lab.bench.bench_command import (
    clients_option,
    finish,
    number_option,
    span_options,
    target_options,
    wanted_of,
)
from corfu.tools.lab.bench.benchmark import Say, measure, plan_of
from corfu.tools.lab.bench.jobs.base import Assignment, JobKind
from corfu.tools.lab.bench.jobs.cursors import CURSORS_STREAM
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.target import Target

from .tokens import HOLES_STAY

EPILOG = f"""\
\b
Examples:
  corfu bench cursors                       10,000 cursors a second, from 100 members
  corfu bench cursors --members 250 --clients 64

Measures tokens as `corfu bench tokens` does, in turn alone and beside the members. Each member has
a group of its own and says one word a second, with its share of --cursors, all of them new. The
groups are removed afterwards; the stream {CURSORS_STREAM} stays. Not for a cluster in service.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@number_option("--cursors", 40_000, 10_000, "Cursors a second that reach the leader.")
@number_option("--members", 500, 100, "Members that state them.")
@number_option("--rounds", 100, 3, "How often both are measured; the middle round is shown.")
@clients_option("Clients that ask for tokens, one request each at a time.")
@span_options
@target_options
def cursors(output: str, plot: Path | None, **given: Any) -> None:
    """Measure token latency with and without concurrent cursor commits."""
    wanted = replace(wanted_of(given), settings=(HOLES_STAY,))
    plan, runs = plan_of("cursors", given), -(-given["cursors"] // given["members"])
    if runs > GROUP_SLOTS:
        text = f"a member has at most {GROUP_SLOTS:,} cursors: take more --members"
        raise CommandError(text, Status.USAGE)

    async def work(found: Target, say: Say) -> BenchResult:
        tokens = Assignment(kind=JobKind.TOKENS, cluster=found.cluster, sessions=given["clients"])
        members = replace(tokens, kind=JobKind.CURSORS, sessions=given["members"], batch=runs)
        rounds: list[BenchResult] = []
        for _ in range(given["rounds"]):
            last = alone = await measure(plan, found, [("client", tokens)], say)
            if not alone.interrupted and not alone.errors:
                last = await measure(plan, found, [("client", tokens), ("members", members)], say)
            if last.interrupted or last.errors:
                return last
            rows = (*last.figures, replace(alone.figures[0], what="tokens alone"))
            rounds.append(replace(last, figures=rows))
        rounds.sort(key=_ratio)
        middle = rounds[len(rounds) // 2]
        ratios = {
            "p50 of tokens against alone": _ratio(middle),
            "in the best round": _ratio(rounds[0]),
            "in the worst round": _ratio(rounds[-1]),
        }
        return replace(middle, ratios=ratios)

    finish(wanted, work, output, plot)


def _ratio(round_: BenchResult) -> float:
    beside, _, alone = round_.figures
    return beside.latency.percentile(50) / max(1, alone.latency.percentile(50))

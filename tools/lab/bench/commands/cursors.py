"""`corfu bench cursors`: token latency while consumer groups commit their cursors."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from corfu.messages import GROUP_SLOTS
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option
from corfu.tools.lab.bench.benchmark import make_plan, measure
from corfu.tools.lab.bench.jobs.base import JobKind, JobSpec
from corfu.tools.lab.bench.jobs.cursors import CURSORS_STREAM
from corfu.tools.lab.bench.options import clients_option, duration_options, target_options
from corfu.tools.lab.bench.report import on_cluster, run_and_exit
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.target import ClusterSpec, Target

from .tokens import NO_HOLE_FILLING

EPILOG = f"""\
\b
Examples:
  corfu bench cursors                       10,000 cursors per second, from 100 members
  corfu bench cursors --members 250 --clients 64

Measures tokens as `corfu bench tokens` does, alternately without and with the members. Each member
has its own consumer group and sends one heartbeat per second, which advances its share of
--cursors. The groups are removed afterwards, but the stream {CURSORS_STREAM} remains. Do not run
this against a production cluster.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@number_option("--cursors", 40_000, 10_000, "Commit N cursors per second in total.")
@number_option("--members", 500, 100, "Divide the cursors among N group members.")
@number_option("--rounds", 100, 3, "Run N rounds and show the median round.")
@clients_option("Run N token clients, each with one request in flight.")
@duration_options
@target_options
def cursors(spec: ClusterSpec, output: str, plot: Path | None, **options: Any) -> None:
    """Measure token latency with and without concurrent cursor commits."""
    spec = replace(spec, settings=(NO_HOLE_FILLING,))
    plan, ranges = make_plan("cursors", options), -(-options["cursors"] // options["members"])
    if ranges > GROUP_SLOTS:
        text = f"{ranges:,} cursors per member exceed the limit of {GROUP_SLOTS:,}: raise --members"
        raise CommandError(text, Status.USAGE)

    async def work(target: Target) -> BenchResult:
        tokens = JobSpec(kind=JobKind.TOKENS, cluster=target.cluster, sessions=options["clients"])
        members = replace(tokens, kind=JobKind.CURSORS, sessions=options["members"], batch=ranges)
        rounds: list[BenchResult] = []
        for _ in range(options["rounds"]):
            last = alone = await measure(plan, target, [("client", tokens)])
            if not alone.interrupted and not alone.errors:
                last = await measure(plan, target, [("client", tokens), ("members", members)])
            if last.interrupted or last.errors:
                return last
            rows = (*last.stats, replace(alone.stats[0], what="tokens alone"))
            rounds.append(replace(last, stats=rows))
        rounds.sort(key=_ratio)
        middle = rounds[len(rounds) // 2]
        ratios = {
            "p50 of tokens against alone": _ratio(middle),
            "in the best round": _ratio(rounds[0]),
            "in the worst round": _ratio(rounds[-1]),
        }
        return replace(middle, ratios=ratios)

    run_and_exit(on_cluster(spec, work), output, plot)


def _ratio(round_: BenchResult) -> float:
    with_commits, _, alone = round_.stats
    return with_commits.latency.percentile(50) / max(1, alone.latency.percentile(50))

"""Computes the figures of benchmarks, and compares them with their goals. No I/O."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from rich.table import Table

from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.tables import plain_table

from .stats.formatting import count_text

Figures = dict[str, float]
"""The results of one workload, by name."""

MB = 1e6


@dataclass(frozen=True, slots=True)
class Goal:
    """A limit on one figure of a workload: a maximum, unless `is_minimum`."""

    work: str
    figure: str
    limit: float
    is_minimum: bool = False

    def is_met(self, value: float) -> bool:
        """Return True if a value is within the limit."""
        return value >= self.limit if self.is_minimum else value <= self.limit


@dataclass(frozen=True, slots=True)
class GoalResult:
    """One measured figure. `goal` and `is_met` are None if the figure has no goal."""

    work: str
    figure: str
    value: float
    goal: str | None
    is_met: bool | None


def judge(results: Mapping[str, Figures], goals: Iterable[Goal]) -> list[GoalResult]:
    """Compare each figure with its goal."""
    by_figure = {(goal.work, goal.figure): goal for goal in goals}
    outcomes = []
    for work, figures in results.items():
        for figure, value in figures.items():
            text = is_met = None
            if (goal := by_figure.get((work, figure))) is not None:
                text = f"{'at least' if goal.is_minimum else 'at most'} {goal.limit:,g}"
                is_met = goal.is_met(value)
            outcomes.append(GoalResult(work, figure, value, text, is_met))
    return outcomes


def require_count(found: int, expected: int, what: str) -> None:
    """Raise CommandError unless a workload has found as many of `what` as it has written."""
    if found != expected:
        raise CommandError(f"found {found:,} {what}: expected {expected:,}", Status.NO)


def median_figures(rounds: Sequence[Figures]) -> Figures:
    """Return the median of each figure over the rounds.

    The machine's speed drifts, so callers compute a ratio within each round, as one of its figures.
    """
    return {name: statistics.median(each[name] for each in rounds) for name in rounds[0]}


def percentile_figures(seconds: Sequence[float]) -> Figures:
    """Return the median and the 99th percentile of some latencies."""
    cuts = statistics.quantiles(seconds, n=100)
    return {"p50_us": 1e6 * cuts[49], "p99_us": 1e6 * cuts[98]}


def side_by_side(by_server: dict[str, Figures], peer: str) -> Figures:
    """Return the figures of one workload under the servers' names, and gateway-to-peer ratios."""
    figures = {
        f"{server}_{name}": value
        for server, own in by_server.items()
        for name, value in own.items()
        if name != "records"
    }
    for name, ratio in (("records_s", f"times_{peer}"), ("p50_us", f"p50_times_{peer}")):
        if f"{peer}_{name}" in figures:
            figures[ratio] = figures[f"gateway_{name}"] / figures[f"{peer}_{name}"]
    return figures


def goal_table(outcomes: Iterable[GoalResult]) -> Table:
    """Return a table with one row for each figure."""
    table = plain_table("workload", "figure", "value", "goal", "")
    for each in outcomes:
        outcome = {None: "", True: "met", False: "missed"}[each.is_met]
        figure = each.figure.replace("_", " ")
        table.add_row(each.work, figure, count_text(each.value), each.goal or "", outcome)
    return table

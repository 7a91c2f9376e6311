"""Ratios, tables and JSON for the results of `corfu bench compare`. No I/O."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from rich.table import Table

from corfu.tools.cli.tables import counted, plain_table

from .comparison import ComparisonPlan, ComparisonResults, Trial
from .peers.base import Workload
from .peers.registry import CONTENDERS, CORFU_CONTENDERS
from .stats.formatting import count_text, duration_text
from .stats.workload import latency_json

HEADINGS = {
    "producer": "one producer process, many records in flight",
    "serial": "one append at a time",
    "read": "one reader, repeated full scans",
}


@dataclass(frozen=True, slots=True)
class Spread:
    """Minimum, median and maximum of a value over the rounds."""

    least: float
    median: float
    most: float

    def text(self, digits: int = 2) -> str:
        """Format the values as `median (minimum to maximum)`."""
        return f"{self.median:.{digits}f} ({self.least:.{digits}f} to {self.most:.{digits}f})"


@dataclass(frozen=True, slots=True, kw_only=True)
class Ratio:
    """Ratio of a corfu contender's result to a peer's, computed within each round.

    `what` is "records/s", where higher is better, or "p50", where lower is better. The field names
    are JSON keys.
    """

    work: Workload
    size: int
    ours: str
    peer: str
    what: str
    rounds: int
    spread: Spread


def spread(values: Sequence[float]) -> Spread:
    """Return the minimum, median and maximum of a non-empty sequence."""
    return Spread(min(values), statistics.median(values), max(values))


def trials_of(trials: Sequence[Trial], work: Workload, size: int) -> dict[str, dict[int, Trial]]:
    """Return the trials of one workload and record size, by contender and round."""
    found: dict[str, dict[int, Trial]] = {}
    for trial in trials:
        if (trial.work, trial.size) == (work, size):
            found.setdefault(trial.contender, {})[trial.round] = trial
    return found


def ratios(plan: ComparisonPlan, trials: Sequence[Trial]) -> list[Ratio]:
    """Return all ratios. A round counts only if both contenders completed it."""
    return [
        Ratio(
            work=work,
            size=size,
            ours=ours,
            peer=peer,
            what="p50" if work == "serial" else "records/s",
            rounds=len(values),
            spread=spread(values),
        )
        for size in plan.sizes
        for work in plan.works
        for ours, peer, values in _pairs(plan, trials, work, size)
    ]


def _pairs(
    plan: ComparisonPlan, trials: Sequence[Trial], work: Workload, size: int
) -> Iterator[tuple[str, str, list[float]]]:
    found = trials_of(trials, work, size)
    for ours in (name for name in plan.contenders if name in CORFU_CONTENDERS):
        for peer in (name for name in plan.contenders if name not in CORFU_CONTENDERS):
            mine, theirs = found.get(ours, {}), found.get(peer, {})
            values = [_value(mine[n]) / _value(theirs[n]) for n in sorted(mine.keys() & theirs)]
            if values:
                yield ours, peer, values


def _value(trial: Trial) -> float:
    """Return the value to compare: median latency for `serial`, otherwise throughput."""
    if trial.work == "serial":
        return trial.measured.latency.percentile(50)
    return trial.measured.rate


def durability_table(plan: ComparisonPlan, results: ComparisonResults) -> Table:
    """Return a table of each contender's servers, durability settings and producer call."""
    table = plain_table("", "servers and durability", "producer's call")
    for name in plan.contenders:
        if name in results.durability:
            table.add_row(name, results.durability[name], CONTENDERS[name].call)
    return table


def heading(plan: ComparisonPlan, work: Workload, size: int) -> str:
    """Return the heading of the table for one workload and record size."""
    return f"{size:,} B records, {HEADINGS[work]}, --sync {plan.sync}"


def work_table(
    plan: ComparisonPlan, trials: Sequence[Trial], work: Workload, size: int
) -> Table | None:
    """Return the table of one workload and record size, or None if it has no trials."""
    found = trials_of(trials, work, size)
    if not found:
        return None
    table = Table(box=None, pad_edge=False)
    table.add_column("")
    for heading in ("records/s", "min", "max", "MB/s", "p50", "p99", "client CPU", "server CPU"):
        table.add_column(heading, justify="right")
    for name in (name for name in plan.contenders if name in found):
        table.add_row(name, *_cells(list(found[name].values()), size))
    return table


def _cells(trials: list[Trial], size: int) -> tuple[str, ...]:
    rates = spread([trial.measured.rate for trial in trials])
    servers = [_per_record(trial, trial.servers_cpu_s) for trial in trials]
    known = [value for value in servers if value is not None]
    client = [_per_record(trial, trial.measured.cpu_s) or 0.0 for trial in trials]
    return (
        *(count_text(value) for value in (rates.median, rates.least, rates.most)),
        f"{rates.median * size / 1e6:,.1f}",
        *(_latency_text(trials, percent) for percent in (50, 99)),
        f"{statistics.median(client):.1f} us",
        f"{statistics.median(known):.1f} us" if known else "-",
    )


def _latency_text(trials: Sequence[Trial], percent: float) -> str:
    known = [trial.measured.latency for trial in trials if trial.measured.latency.count]
    return (
        duration_text(statistics.median(latency.percentile(percent) for latency in known))
        if known
        else "-"
    )


def _per_record(trial: Trial, seconds: float | None) -> float | None:
    """Convert a trial's CPU seconds to microseconds per record."""
    return None if seconds is None else seconds * 1e6 / trial.measured.total


def ratio_table(found: Sequence[Ratio]) -> Table:
    """Return a table with one row per ratio."""
    table = plain_table("ratio", "workload", "size", "metric", "median", "min", "max", "rounds")
    for ratio in found:
        table.add_row(
            f"{ratio.ours} / {ratio.peer}",
            ratio.work,
            f"{ratio.size:,} B",
            ratio.what,
            *(f"{v:.2f}" for v in (ratio.spread.median, ratio.spread.least, ratio.spread.most)),
            str(ratio.rounds),
        )
    return table


def problem_lines(results: ComparisonResults) -> list[str]:
    """Return one line for each contender that was skipped or failed."""
    return [
        *(f"{name}: skipped: {reason}" for name, reason in results.left_out.items()),
        *(f"{name}: failed: {reason}" for name, reason in results.failed.items()),
    ]


def load_text(before: float, after: float, processors: int) -> str:
    """Describe the load average, since results from a busy machine are unreliable."""
    return (
        f"load average {before:.1f} at the start and {after:.1f} at the end, on "
        f"{counted(processors, 'CPU')}"
    )


def as_json(
    plan: ComparisonPlan, results: ComparisonResults, load: tuple[float, float]
) -> dict[str, Any]:
    """Return the object that `-o json` prints."""
    return {
        "sync": plan.sync.value,
        "chains": plan.chains,
        "rounds": plan.rounds,
        "seconds": plan.seconds,
        "inflight": plan.inflight,
        "load": list(load),
        "contenders": [
            {"name": name, "durability": text, "call": CONTENDERS[name].call}
            for name, text in results.durability.items()
        ],
        "left_out": dict(results.left_out),
        "failed": dict(results.failed),
        "trials": [_trial_json(trial) for trial in results.trials],
        "ratios": [asdict(ratio) for ratio in ratios(plan, results.trials)],
    }


def _trial_json(trial: Trial) -> dict[str, Any]:
    return {
        "round": trial.round,
        "contender": trial.contender,
        "work": trial.work,
        "size": trial.size,
        "records": trial.measured.records,
        "seconds": trial.measured.seconds,
        "records_per_s": round(trial.measured.rate, 3),
        "latency_us": latency_json(trial.measured.latency),
        "client_cpu_us_per_record": _per_record(trial, trial.measured.cpu_s),
        "servers_cpu_us_per_record": _per_record(trial, trial.servers_cpu_s),
    }

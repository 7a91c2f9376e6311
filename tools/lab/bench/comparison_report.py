"""Medians, ratios and tables of a comparison's trials. No I/O."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence

from msgspec import Struct
from rich.table import Table

from corfu.tools.cli.common.tables import counted, plain_table

from .comparison import ComparisonResults
from .peers.base import BUSY_PERCENT_MAX, DRAIN_S_MAX, FSYNC_WORKLOADS, Workload
from .peers.registry import PEERS
from .trials import RATE, Trial, value_text


class Spread(Struct, frozen=True):
    """Minimum, median and maximum of a value over the rounds."""

    least: float
    median: float
    most: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Spread:
        """Return the spread of a non-empty sequence."""
        return cls(min(values), statistics.median(values), max(values))


class Ratio(Struct, frozen=True):
    """Ratio of our contender's result to a peer's, within each round that both completed."""

    ours: str
    peer: str
    rounds: int
    spread: Spread


class Row(Struct, frozen=True):
    """One metric of one workload and record size. The field names are JSON keys."""

    work: Workload
    size: int
    what: str
    values: dict[str, Spread]
    ratios: list[Ratio]


def summarize(trials: Sequence[Trial]) -> list[Row]:
    """Return a row for each metric of each workload and record size, in the order of the trials."""
    found: dict[tuple[Workload, int, str], dict[str, dict[int, float]]] = {}
    for trial in trials:
        for metric in trial.metrics:
            sides = found.setdefault((trial.work, trial.size, metric), {})
            sides.setdefault(trial.contender, {})[trial.round] = trial.value(metric)
    return [
        Row(
            *key,
            {name: Spread.of([*each.values()]) for name, each in sides.items()},
            _ratios(sides),
        )
        for key, sides in found.items()
    ]


def _ratios(sides: dict[str, dict[int, float]]) -> list[Ratio]:
    ratios = []
    for ours in (name for name in sides if name not in PEERS):
        for peer in (name for name in sides if name in PEERS):
            mine, theirs = sides[ours], sides[peer]
            if values := [mine[n] / theirs[n] for n in mine if theirs.get(n)]:
                ratios.append(Ratio(ours, peer, len(values), Spread.of(values)))
    return ratios


def summary_table(trials: Sequence[Trial]) -> Table:
    """Return a table with a line for each row and contender."""
    rows = summarize(trials)
    peers = [peer for peer in PEERS if any(r.peer == peer for row in rows for r in row.ratios)]
    headings = ("workload", "metric", "contender", "median", "range", "MB/s", "CPU us/record")
    table = plain_table(*headings, *(f"ratio to {peer}" for peer in peers))
    for row in rows:
        for at, (name, spread) in enumerate(row.values.items()):
            own = [t for t in trials if (t.work, t.size, t.contender) == (row.work, row.size, name)]
            cpu = [statistics.median(t.cpu_us[role] for t in own) for role in own[0].cpu_us]
            ratios = {ratio.peer: ratio.spread for ratio in row.ratios if ratio.ours == name}
            table.add_row(
                *(("", "") if at else (f"{row.work}, {row.size:,} B", row.what)),
                f"{name} (not sustained)" if any(t.is_overloaded for t in own) else name,
                value_text(row.what, spread.median),
                f"{value_text(row.what, spread.least)} to {value_text(row.what, spread.most)}",
                f"{spread.median * row.size / 1e6:,.1f}" if row.what == RATE else "",
                " + ".join(f"{each:.1f}" for each in cpu) if row.what == own[0].metrics[0] else "",
                *(_ratio_text(ratios.get(peer)) for peer in peers),
            )
    return table


def _ratio_text(ratio: Spread | None) -> str:
    return "" if ratio is None else f"{ratio.median:.2f} ({ratio.least:.2f} to {ratio.most:.2f})"


def _workload_notes(trials: Sequence[Trial]) -> Iterator[str]:
    for (work, size), trial in {(each.work, each.size): each for each in trials}.items():
        if work in FSYNC_WORKLOADS:
            yield f"{work}, {size:,} B: with --sync always, or flush.messages=1 in Kafka"
        elif work == "parallel-latency":
            yield f"{work}, {size:,} B: at {trial.records_per_s:,.0f} records/s"
            yield from _load_notes([each for each in trials if each.size == size])


def _load_notes(trials: Sequence[Trial]) -> Iterator[str]:
    """Yield a line for each side that has run a fixed load, with its worst figures."""
    for name in dict.fromkeys(each.contender for each in trials if each.fixed_load):
        loads = [each.fixed_load for each in trials if each.contender == name and each.fixed_load]
        figures = (
            f"CPUs up to {max(each.busy_percent for each in loads):.0f} % busy, "
            f"last record up to {max(each.drain_s for each in loads):.2f} s late"
        )
        if failed := sum(not each.is_sustained for each in loads):
            yield (
                f"  {name} did not sustain it in {failed} of {counted(len(loads), 'round')}: "
                f"{figures}. The limits are {BUSY_PERCENT_MAX} % and {DRAIN_S_MAX} s: "
                "lower --parallel-rate, or stop other programs"
            )
        else:
            yield f"  {name} sustained it: {figures}"


def note_lines(results: ComparisonResults) -> list[str]:
    """Return lines on each side's servers, warm-up and failure, and on the machine's load."""
    before, after = results.load
    processors = counted(int(str(results.machine.get("processors", 0))), "CPU")
    return [
        "CPU: the client + the servers, or the client + the gateways + their cluster",
        *([f"network: {results.network}"] if results.network else []),
        *(f"{name}: {text}" for name, text in results.durability.items()),
        *_workload_notes(results.trials),
        *(
            f"{name}: warmed up for {counted(len(each.rounds), 'round')} in {each.seconds:.0f} s; "
            + ("its figures were stable" if each.is_stable else "its figures may still improve")
            for name, each in results.warmups.items()
        ),
        *(f"{name}: skipped: {reason}" for name, reason in results.left_out.items()),
        *(f"{name}: failed: {reason}" for name, reason in results.failed.items()),
        f"load average {before:.1f} at the start and {after:.1f} at the end, on {processors}",
    ]

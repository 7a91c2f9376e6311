"""Combines the turns of a slow writer and its prompt equivalent into figures and tables. No I/O."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from rich.table import Table

from corfu.tools.cli.common.tables import plain_table
from corfu.tools.lab.bench.stats.formatting import count_text

from .samples import Latencies

RATIO_MAX = 2.0
"""The goal: a p99 beside the slow writer is at most this multiple of that beside the prompt one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TurnResult:
    """The measurements of one turn. `seconds` lasts until the writer's last append has ended."""

    latencies: Latencies
    seconds: float
    appended: int
    failed: int
    cpu_s: float
    holes: int


@dataclass(frozen=True, slots=True)
class Percentiles:
    """One reader's latency beside one writer, over the samples of all rounds."""

    samples: int
    p50_ms: float
    p99_ms: float


@dataclass(frozen=True, slots=True)
class ReaderResult:
    """One reader's latency beside both writers.

    `over_percent` is the share of the samples beside the slow writer that exceed the goal.
    """

    reader: str
    prompt: Percentiles
    slow: Percentiles
    p99_ratio: float
    over_percent: float
    is_met: bool


@dataclass(frozen=True, slots=True)
class Progress:
    """A writer's successful and failed appends, its CPU use, and the offsets that became junk."""

    appends_s: float
    failed: int
    cpu_percent: float
    holes: int


@dataclass(frozen=True, slots=True)
class WriterResult:
    """All figures of one kind of writer."""

    writer: str
    prompt: Progress
    slow: Progress
    readers: list[ReaderResult]


def combine(writer: str, prompt: Sequence[TurnResult], slow: Sequence[TurnResult]) -> WriterResult:
    """Return the figures of a writer's turns."""
    readers = [_compare(reader, prompt, slow) for reader in prompt[0].latencies]
    return WriterResult(writer, _progress(prompt), _progress(slow), readers)


def _compare(reader: str, prompt: Sequence[TurnResult], slow: Sequence[TurnResult]) -> ReaderResult:
    baseline = _percentiles([each for turn in prompt for each in turn.latencies[reader]])
    seconds = [each for turn in slow for each in turn.latencies[reader]]
    found = _percentiles(seconds)
    ratio = found.p99_ms / baseline.p99_ms
    over = sum(1e3 * each > RATIO_MAX * baseline.p99_ms for each in seconds) / len(seconds)
    return ReaderResult(reader, baseline, found, ratio, 100 * over, ratio <= RATIO_MAX)


def _percentiles(seconds: Sequence[float]) -> Percentiles:
    cuts = statistics.quantiles(seconds, n=100, method="inclusive")
    return Percentiles(len(seconds), 1e3 * cuts[49], 1e3 * cuts[98])


def _progress(turns: Sequence[TurnResult]) -> Progress:
    seconds = sum(turn.seconds for turn in turns)
    return Progress(
        sum(turn.appended for turn in turns) / seconds,
        sum(turn.failed for turn in turns),
        100 * sum(turn.cpu_s for turn in turns) / seconds,
        sum(turn.holes for turn in turns),
    )


def latency_table(results: Sequence[WriterResult]) -> Table:
    """Return a table with a row for each pair of a writer and a reader."""
    times = [f"{side} {cut} ms>" for side in ("prompt", "slow") for cut in ("p50", "p99")]
    table = plain_table("writer", "reader", *times, "p99 ratio>", f"at most {RATIO_MAX:g}", "over>")
    for result in results:
        for each in result.readers:
            prompt, slow = each.prompt, each.slow
            figures = prompt.p50_ms, prompt.p99_ms, slow.p50_ms, slow.p99_ms, each.p99_ratio
            outcome = "met" if each.is_met else "missed"
            over = f"{each.over_percent:.1f} %"
            table.add_row(result.writer, each.reader, *map(count_text, figures), outcome, over)
    return table


def writer_table(results: Sequence[WriterResult]) -> Table:
    """Return a table with each writer's progress, and the reader that it delays most."""
    columns = "appends/s>", "failed>", "CPU %>", "holes>", "worst p99 ratio>", "reader"
    table = plain_table("writer (prompt / slow)", *columns)
    for each in results:
        prompt, slow = each.prompt, each.slow
        worst = max(each.readers, key=lambda reader: reader.p99_ratio)
        table.add_row(
            each.writer,
            f"{prompt.appends_s:.1f} / {slow.appends_s:.1f}",
            f"{prompt.failed} / {slow.failed}",
            f"{prompt.cpu_percent:.0f} / {slow.cpu_percent:.0f}",
            f"{prompt.holes} / {slow.holes}",
            count_text(worst.p99_ratio),
            worst.reader,
        )
    return table

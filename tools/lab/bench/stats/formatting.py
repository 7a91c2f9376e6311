"""Formats durations, counts and workload statistics as text and tables. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from rich.table import Table

from .workload import PERCENTS, WorkloadStats, percentile_label

_UNITS = ((1e9, "s"), (1e6, "ms"), (1e3, "us"))


def duration_text(nanoseconds: float) -> str:
    """Format a duration with three significant digits: `417 us`, `1.43 ms`, `12.0 s`."""
    for size, unit in _UNITS:
        # A value that would round up to 1,000 of the smaller unit is shown in this one.
        if nanoseconds >= size * 0.9995:
            return f"{_digits(nanoseconds / size)} {unit}"
    return f"{nanoseconds / 1e3:.2f} us" if nanoseconds else "0"


def count_text(value: float) -> str:
    """Format a number with thousands separators. Values below 100 keep three digits."""
    return f"{value:,.0f}" if value >= 100 or value == int(value) else _digits(value)


def stats_table(rows: Sequence[WorkloadStats], first: str = "") -> Table:
    """Return a table with one row per workload.

    Args:
        rows: The statistics of each workload.
        first: Heading of the column of workload names.
    """
    table = Table(box=None, pad_edge=False)
    table.add_column(first)
    for heading in ("records", "records/s", "MB/s", *map(percentile_label, PERCENTS)):
        table.add_column(heading, justify="right")
    for row in rows:
        table.add_row(row.what, *stats_cells(row))
    return table


def stats_cells(stats: WorkloadStats) -> tuple[str, ...]:
    """Return a row's cells: records, records/s, MB/s and percentiles ("-" if unmeasured)."""
    latency = stats.latency
    times = [duration_text(latency.percentile(each)) for each in PERCENTS] if latency.count else []
    return (
        f"{stats.records:,}",
        count_text(stats.records_per_s),
        f"{stats.mb_per_s:,.1f}",
        *(times or ["-"] * len(PERCENTS)),
    )


def _digits(value: float) -> str:
    """Format a number below 1,000 with three digits."""
    for limit, digits in ((9.995, 2), (99.95, 1)):
        if value < limit:
            return f"{value:.{digits}f}"
    return f"{value:.0f}"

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


def stats_table(rows: Sequence[WorkloadStats]) -> Table:
    """Return a table with one row per workload."""
    table = Table(box=None, pad_edge=False)
    table.add_column("")
    for heading in ("records", "records/s", "MB/s", *map(percentile_label, PERCENTS)):
        table.add_column(heading, justify="right")
    for row in rows:
        counts = f"{row.records:,}", count_text(row.records_per_s), f"{row.mb_per_s:,.1f}"
        times = (duration_text(row.latency.percentile(each)) for each in PERCENTS)
        table.add_row(row.what, *counts, *(each if row.latency.count else "-" for each in times))
    return table


def _digits(value: float) -> str:
    """Format a number below 1,000 with three digits."""
    for limit, digits in ((9.995, 2), (99.95, 1)):
        if value < limit:
            return f"{value:.{digits}f}"
    return f"{value:.0f}"

"""What a measurement came to: records, rates and latencies, as JSON, as text and as a picture."""

from __future__ import annotations

import importlib.util
import math
import os
import platform
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from pathlib import Path

from rich.console import Console
from rich.table import Table

from corfu.fastpath import native
from corfu.histogram import Histogram

from .target import RoleUse

# Counting one kind of work.

PERCENTS = (50.0, 99.0, 99.9, 100.0)
"""Percentiles that are printed. 100 is the maximum."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Figures:
    """Throughput, latency and errors of one workload in one measurement window.

    Attributes:
        what: Name of the workload, such as "append".
        records: Number of records completed within the window.
        bytes: Total size of those records.
        seconds: Duration of the window.
        latency: Latency of each call in nanoseconds. Empty if it was not measured.
        errors: Number of failures, by error message.
        rates: (seconds since the window began, records per second) for each short interval.
    """

    what: str
    records: int
    bytes: int
    seconds: float
    latency: Histogram = field(default_factory=Histogram)
    errors: Mapping[str, int] = field(default_factory=dict)
    rates: tuple[tuple[float, float], ...] = ()

    @property
    def records_per_s(self) -> float:
        """Average records per second over the window."""
        return self.records / self.seconds if self.seconds > 0 else 0.0

    @property
    def mb_per_s(self) -> float:
        """Average megabytes (10^6 bytes) of records per second over the window."""
        return self.bytes / 1e6 / self.seconds if self.seconds > 0 else 0.0


def together(what: str, parts: Iterable[Figures]) -> Figures:
    """Combine the statistics of processes that ran concurrently in the same window."""
    latency, errors = Histogram(), dict[str, int]()
    rates: dict[float, float] = {}
    records = size = 0
    seconds = 0.0
    for part in parts:
        records += part.records
        size += part.bytes
        seconds = max(seconds, part.seconds)
        latency.merge(part.latency)
        for text, times in part.errors.items():
            errors[text] = errors.get(text, 0) + times
        for at, rate in part.rates:
            rates[at] = rates.get(at, 0.0) + rate
    return Figures(
        what=what,
        records=records,
        bytes=size,
        seconds=seconds,
        latency=latency,
        errors=errors,
        rates=tuple(sorted(rates.items())),
    )


def label_of(percent: float) -> str:
    """Return the label of a percentile, such as p50, p99.9 or max."""
    return "max" if percent == PERCENTS[-1] else f"p{percent:g}"


def latency_json(latency: Histogram) -> dict[str, float | int] | None:
    """Return the percentiles in microseconds, or None if the histogram is empty."""
    if not latency.count:
        return None
    return {
        **{label_of(each): round(latency.percentile(each) / 1e3, 3) for each in PERCENTS},
        "mean": round(latency.mean / 1e3, 3),
        "count": latency.count,
    }


def figures_json(figures: Figures) -> dict[str, object]:
    """Return one workload's statistics as `-o json` prints them."""
    return {
        "what": figures.what,
        "records": figures.records,
        "bytes": figures.bytes,
        "seconds": round(figures.seconds, 6),
        "records_per_s": round(figures.records_per_s, 3),
        "mb_per_s": round(figures.mb_per_s, 3),
        "latency_us": latency_json(figures.latency),
        "errors": dict(figures.errors),
        "rates": [[round(at, 3), round(rate, 1)] for at, rate in figures.rates],
    }


# Figures as people read them: tables and durations. Pure but for rich; no cluster's details.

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


def figures_table(rows: Sequence[Figures], first: str = "") -> Table:
    """Return a table with one row per workload.

    Args:
        rows: The statistics of each workload.
        first: Heading of the column of workload names.
    """
    table = Table(box=None, pad_edge=False)
    table.add_column(first)
    for heading in ("records", "records/s", "MB/s", *map(label_of, PERCENTS)):
        table.add_column(heading, justify="right")
    for row in rows:
        table.add_row(row.what, *figures_cells(row))
    return table


def figures_cells(figures: Figures) -> tuple[str, ...]:
    """Return a row's cells: records, records/s, MB/s and percentiles ("-" if unmeasured)."""
    latency = figures.latency
    times = [duration_text(latency.percentile(each)) for each in PERCENTS] if latency.count else []
    return (
        f"{figures.records:,}",
        count_text(figures.records_per_s),
        f"{figures.mb_per_s:,.1f}",
        *(times or ["-"] * len(PERCENTS)),
    )


def _digits(value: float) -> str:
    """Format a number below 1,000 with three digits."""
    for limit, digits in ((9.995, 2), (99.95, 1)):
        if value < limit:
            return f"{value:.{digits}f}"
    return f"{value:.0f}"


# Counting in a client process, as cheaply as can be: what it costs is measured with the rest.

TICK_S = 0.25
"""Interval at which throughput is sampled and progress is reported."""

ERRORS_KEPT = 16
"""Maximum number of distinct error messages. They include offsets, so thousands can differ."""


class Meter:
    """Counts the records, latencies and errors of one worker between `begin` and `end`.

    The hot path is only `samples.append(nanoseconds)`. `fold` and `tick` aggregate the samples.
    """

    def __init__(self, records: int = 0, size: int = 0) -> None:
        """Create a meter.

        Args:
            records: Number of records per latency sample, or 0 if `add` counts the records.
            size: Size of each record in bytes.
        """
        self.samples: list[int] = []
        self.collect: Callable[[], list[int]] = list
        """Called by `fold` to fetch samples that are recorded elsewhere, such as in Rust."""

        self.latency = Histogram()
        self.records = 0
        self.bytes = 0
        self.errors: dict[str, int] = {}
        self._weight = (records, records * size)
        self._rates: list[tuple[float, float]] = []
        self._begin_ns = self._last_ns = self._end_ns = 0
        self._last_records = 0

    def add(self, records: int, size: int) -> None:
        """Count records, of `size` bytes in total, that no latency sample accounts for."""
        self.records += records
        self.bytes += size

    def error(self, error: Exception) -> None:
        """Count a failed call."""
        text = f"{type(error).__name__}: {error}"
        if text not in self.errors and len(self.errors) >= ERRORS_KEPT:
            text = type(error).__name__
        self.errors[text] = self.errors.get(text, 0) + 1

    def begin(self, now_ns: int) -> None:
        """Start the measurement window, discarding everything counted during the warm-up."""
        self.fold()
        self.latency = Histogram()
        self.records = self.bytes = self._last_records = 0
        self.errors.clear()
        self._rates.clear()
        self._begin_ns = self._last_ns = now_ns

    def tick(self, now_ns: int) -> None:
        """Record the throughput since the previous tick."""
        self.fold()
        passed = now_ns - self._last_ns
        if passed > 0:
            # Round to the scheduled tick time, so that several workers' rates can be summed.
            at = round((now_ns - self._begin_ns) / 1e9 / TICK_S) * TICK_S
            self._rates.append((at, (self.records - self._last_records) / (passed / 1e9)))
        self._last_records, self._last_ns = self.records, now_ns

    def end(self, now_ns: int) -> None:
        """End the window. Calls that finish later add to the latency but not to the counts."""
        # A rate over a few milliseconds would be meaningless.
        if now_ns - self._last_ns > TICK_S * 0.5e9 or not self._rates:
            self.tick(now_ns)
        else:
            self.fold()
        self._end_ns = now_ns
        self._weight = (0, 0)

    def figures(self, what: str) -> Figures:
        """Return the statistics. Call this after all calls have finished."""
        records, size = self.records, self.bytes
        self.fold()
        return Figures(
            what=what,
            records=records,
            bytes=size,
            seconds=(self._end_ns - self._begin_ns) / 1e9,
            latency=self.latency,
            errors=self.errors,
            rates=tuple(self._rates),
        )

    def fold(self) -> None:
        """Move the pending samples into the histogram and the record counts."""
        self.samples += self.collect()
        count = len(self.samples)
        self.latency.record_all(self.samples[:count])
        # Delete in place: the hot path holds this list's `append`, maybe on another thread.
        del self.samples[:count]
        records, size = self._weight
        self.records += records * count
        self.bytes += size * count


# The result of a command.

SHOWN_COUNTERS = ("retransmits", "probes", "deferred", "expired", "unusable", "kernel_drops")
"""Counters of the clients' links that indicate packet loss or overload."""


ALL = "all"


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchResult:
    """Result of one `corfu bench` command.

    Attributes:
        command: Name of the command.
        settings: The command's option values by name.
        target: Description of the cluster or folder that was measured.
        machine: Description of the machine.
        stats: One row per workload. Per-record costs are relative to the first row.
        usage: Resource usage of each role's processes during the measurement window.
        counters: Link counters of all clients during the window.
        ratios: Additional derived values, by name.
        interrupted: True if Ctrl-C ended the window early.
    """

    command: str
    settings: Mapping[str, object]
    target: Mapping[str, object]
    machine: Mapping[str, object]
    figures: tuple[Figures, ...]
    uses: tuple[RoleUse, ...] = ()
    counters: Mapping[str, int] | None = None
    ratios: Mapping[str, float] | None = None
    interrupted: bool = False

    @property
    def errors(self) -> dict[str, int]:
        """Number of failures in all workloads, by error message."""
        found: dict[str, int] = {}
        for each in self.figures:
            for text, times in each.errors.items():
                found[text] = found.get(text, 0) + times
        return found

    def as_json(self) -> dict[str, object]:
        """Return the object that `-o json` prints."""
        return {
            "command": self.command,
            "settings": dict(self.settings),
            "target": dict(self.target),
            "machine": dict(self.machine),
            "interrupted": self.interrupted,
            "results": [figures_json(each) for each in self.figures],
            "cpu": [_use_json(use, self.figures[0]) for use in self.uses],
            "cpu_all": _use_json(all_of(self.uses), self.figures[0]) if self.uses else None,
            "counters": None if self.counters is None else dict(self.counters),
            "ratios": dict(self.ratios or {}),
        }

    def show(self, console: Console) -> None:
        """Print the result as text and tables."""
        for facts in (self.settings, self.target, self.machine):
            told = ", ".join(f"{name} {value}" for name, value in facts.items() if value != {})
            console.print(told, soft_wrap=True, markup=False)
        if self.interrupted:
            console.print(f"interrupted after {self.figures[0].seconds:.1f} s")
        console.print(figures_table(self.figures))
        if self.uses:
            console.print(_uses_table(self.uses, self.figures[0]))
        if self.counters is not None:
            links = _counters_text(self.counters, self.figures[0])
            console.print(f"links of the clients: {links}", soft_wrap=True)
        for name, value in (self.ratios or {}).items():
            console.print(f"{name}: {value:.2f}", markup=False)
        for text, times in self.errors.items():
            console.print(f"ERROR ({times:,} times): {text}", markup=False, soft_wrap=True)


def all_of(uses: Sequence[RoleUse]) -> RoleUse:
    """Return the resource usage summed over all roles."""
    drops = [use.drops for use in uses if use.drops is not None]
    return RoleUse(
        ALL,
        sum(use.processes for use in uses),
        sum(use.cpu_s for use in uses),
        sum(drops) if drops else None,
    )


def _use_json(use: RoleUse, figures: Figures) -> dict[str, object]:
    return {
        "role": use.role,
        "processes": use.processes,
        "seconds": round(use.cpu_s, 3),
        "us_per_record": _us_per_record(use, figures),
        "cores": _cores(use, figures),
        "kernel_drops": use.drops,
    }


def _us_per_record(use: RoleUse, figures: Figures) -> float | None:
    return round(use.cpu_s * 1e6 / figures.records, 3) if figures.records else None


def _cores(use: RoleUse, figures: Figures) -> float:
    return round(use.cpu_s / figures.seconds, 3) if figures.seconds else 0.0


def _uses_table(uses: Sequence[RoleUse], figures: Figures) -> Table:
    table = Table(box=None, pad_edge=False)
    table.add_column("CPU")
    for heading in ("processes", "us/record", "cores", "kernel drops"):
        table.add_column(heading, justify="right")
    for use in (*uses, *([all_of(uses)] if len(uses) > 1 else [])):
        cost = _us_per_record(use, figures)
        table.add_row(
            use.role,
            str(use.processes),
            "-" if cost is None else count_text(cost),
            f"{_cores(use, figures):.2f}",
            "-" if use.drops is None else f"{use.drops:,}",
        )
    return table


def _counters_text(counters: Mapping[str, int], figures: Figures) -> str:
    told = [f"{counters[name]:,} {_noun(name)}" for name in SHOWN_COUNTERS if name in counters]
    if figures.records:
        for name, noun in (("datagrams_out", "sent"), ("datagrams_in", "received")):
            told.append(f"{counters.get(name, 0) / figures.records:.3f} datagrams {noun} a record")
    return ", ".join(told)


def _noun(name: str) -> str:
    return name.replace("_", " ")


# The machine that a benchmark ran on: figures without it say little.


def machine() -> dict[str, object]:
    """Return the machine's CPU count, load and software versions.

    `load` is the one-minute load average. `compiled` reports whether the clients, and any servers
    that the benchmark starts, have the fast path.
    """
    return {
        "processors": os.cpu_count() or 0,
        "load": round(os.getloadavg()[0], 1),
        "python": platform.python_version(),
        "loop": "asyncio" if importlib.util.find_spec("uvloop") is None else "uvloop",
        "compiled": "no" if native() is None else "yes",
        "system": platform.platform(),
    }


# Figures as a picture: rates over time and latencies by percentile, as SVG written by hand.

WIDTH, PANEL, GAP, LEFT, RIGHT, TOP = 900, 260, 90, 90, 20, 96
COLOURS = ("#1f77b4", "#d62728", "#2ca02c", "#9467bd", "#ff7f0e", "#8c564b")
DRAWN_PERCENTS = (1, 10, 25, 50, 75, 90, 95, 99, 99.5, 99.9, 99.95, 99.99, 99.999)
NAMED_PERCENTS = (0, 50, 90, 99, 99.9, 99.99)

Point = tuple[float, float]


def write_plot(path: Path, outcome: BenchResult) -> None:
    """Write the plot of a result to an SVG file."""
    target = ", ".join(f"{name} {value}" for name, value in outcome.target.items())
    path.write_text(svg(f"corfu bench {outcome.command}", target, outcome.figures))


def svg(title: str, subtitle: str, rows: Sequence[Figures]) -> str:
    """Return an SVG image with a throughput and a latency panel, omitting any without data."""
    panels: list[str] = []
    top = TOP
    if any(row.rates for row in rows):
        panels.append(_rates(rows, top))
        top += PANEL + GAP
    if any(row.latency.count for row in rows):
        panels.append(_latencies(rows, top))
        top += PANEL + GAP
    names = [(row.what, COLOURS[i % len(COLOURS)]) for i, row in enumerate(rows)]
    return "\n".join(
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{top}" '
            f'viewBox="0 0 {WIDTH} {top}" font-family="sans-serif" font-size="12">',
            f'<rect width="{WIDTH}" height="{top}" fill="white"/>',
            _text(LEFT, 22, title, size=16),
            _text(LEFT, 40, subtitle),
            *(
                _text(LEFT + 130 * i, 58, name, colour=colour, size=13)
                for i, (name, colour) in enumerate(names)
            ),
            *panels,
            "</svg>",
            "",
        )
    )


def _rates(rows: Sequence[Figures], top: int) -> str:
    """Return the panel of throughput over time, with a linear axis from 0."""
    across = max(at for row in rows for at, _ in row.rates)
    up = _round_up(max(rate for row in rows for _, rate in row.rates))
    lines = [
        _line([(at / (across or 1), rate / up) for at, rate in row.rates], top, i)
        for i, row in enumerate(rows)
        if row.rates
    ]
    return "\n".join(
        (
            _frame(top, "records/s", "seconds"),
            *(_level(top, i / 4, count_text(up * i / 4)) for i in range(5)),
            *(_mark(top, i / 5, f"{across * i / 5:.3g}") for i in range(6)),
            *lines,
        )
    )


def _latencies(rows: Sequence[Figures], top: int) -> str:
    """Return the panel of latency by percentile, with both axes logarithmic."""
    measured = [(i, row.latency) for i, row in enumerate(rows) if row.latency.count]
    low = min(max(latency.lowest, 1) for _, latency in measured)
    high = max(max(latency.highest, 1) for _, latency in measured)
    first, last = math.floor(math.log10(low)), math.ceil(math.log10(high))
    last = max(last, first + 1)
    nines = max(_nines(_last_percent(latency)) for _, latency in measured)

    def height(value: int) -> float:
        return (math.log10(max(value, 1)) - first) / (last - first)

    return "\n".join(
        (
            _frame(top, "latency", "percentile"),
            *(
                _level(top, (power - first) / (last - first), duration_text(10**power))
                for power in range(first, last + 1)
            ),
            *(
                _mark(top, _nines(percent) / nines, f"{percent:g} %")
                for percent in NAMED_PERCENTS
                if _nines(percent) <= nines
            ),
            *(
                _line(
                    [
                        (_nines(percent) / nines, height(latency.percentile(percent)))
                        for percent in DRAWN_PERCENTS
                        if percent <= _last_percent(latency)
                    ],
                    top,
                    i,
                )
                for i, latency in measured
            ),
        )
    )


def _last_percent(latency: Histogram) -> float:
    """Return the highest percentile for which the histogram has enough samples."""
    told = [percent for percent in DRAWN_PERCENTS if latency.count * (1 - percent / 100) >= 1]
    return max(told, default=50)


def _nines(percent: float) -> float:
    """Return a percentile's position on the axis: 1 for 90, 2 for 99, 3 for 99.9."""
    return -math.log10(1 - percent / 100)


def _round_up(value: float) -> float:
    """Round `value` up to 1, 2, 4 or 8 times a power of ten."""
    power = 10.0 ** math.floor(math.log10(value)) if value > 0 else 1.0
    return next(power * step for step in (1, 2, 4, 8, 10) if power * step >= value)


def _x(across: float) -> float:
    return round(LEFT + across * (WIDTH - LEFT - RIGHT), 1)


def _y(top: int, up: float) -> float:
    return round(top + PANEL * (1 - up), 1)


def _frame(top: int, up: str, across: str) -> str:
    return "\n".join(
        (
            f'<rect x="{LEFT}" y="{top}" width="{WIDTH - LEFT - RIGHT}" height="{PANEL}" '
            'fill="none" stroke="#888"/>',
            _text(LEFT, top - 10, up),
            _text(WIDTH - RIGHT, top + PANEL + 34, across, anchor="end"),
        )
    )


def _level(top: int, up: float, label: str) -> str:
    y = _y(top, up)
    return f'<line x1="{LEFT}" y1="{y}" x2="{WIDTH - RIGHT}" y2="{y}" stroke="#ddd"/>' + _text(
        LEFT - 6, y + 4, label, anchor="end"
    )


def _mark(top: int, across: float, label: str) -> str:
    return _text(_x(across), top + PANEL + 18, label, anchor="middle")


def _line(points: Sequence[Point], top: int, number: int) -> str:
    places = " ".join(f"{_x(across)},{_y(top, up)}" for across, up in points)
    colour = COLOURS[number % len(COLOURS)]
    return f'<polyline points="{places}" fill="none" stroke="{colour}" stroke-width="2"/>'


def _text(
    x: float, y: float, text: str, *, anchor: str = "start", colour: str = "black", size: int = 12
) -> str:
    return (
        f'<text x="{x}" y="{y}" text-anchor="{anchor}" fill="{colour}" font-size="{size}">'
        f"{escape(text)}</text>"
    )

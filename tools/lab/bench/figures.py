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
"""What is printed of a histogram; 100 is the highest value."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Figures:
    """One kind of work over one span of time.

    Attributes:
        what: Its name, such as "append".
        records: How many were done within the span.
        bytes: Their length.
        seconds: The span.
        latency: What each took, in nanoseconds; empty if that was not measured.
        errors: What failed, by its text.
        rates: (seconds since the beginning of the span, records a second) of each short interval.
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
        """Records a second, over the whole span."""
        return self.records / self.seconds if self.seconds > 0 else 0.0

    @property
    def mb_per_s(self) -> float:
        """Megabytes (10^6 bytes) of records a second, over the whole span."""
        return self.bytes / 1e6 / self.seconds if self.seconds > 0 else 0.0


def together(what: str, parts: Iterable[Figures]) -> Figures:
    """Return the figures of processes that worked side by side, over the same span."""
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
    """Return what a percentile is called: p50, p99.9, max."""
    return "max" if percent == PERCENTS[-1] else f"p{percent:g}"


def latency_json(latency: Histogram) -> dict[str, float | int] | None:
    """Return the percentiles in microseconds; None if nothing was recorded."""
    if not latency.count:
        return None
    return {
        **{label_of(each): round(latency.percentile(each) / 1e3, 3) for each in PERCENTS},
        "mean": round(latency.mean / 1e3, 3),
        "count": latency.count,
    }


def figures_json(figures: Figures) -> dict[str, object]:
    """Return what `-o json` prints of one kind of work."""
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
    """Return a duration with three digits: `417 us`, `1.43 ms`, `12.0 s`."""
    for size, unit in _UNITS:
        # What would be rounded up to 1,000 of a smaller unit is one of this.
        if nanoseconds >= size * 0.9995:
            return f"{_digits(nanoseconds / size)} {unit}"
    return f"{nanoseconds / 1e3:.2f} us" if nanoseconds else "0"


def count_text(value: float) -> str:
    """Return a number as people read it: whole, with thousands apart; small ones with digits."""
    return f"{value:,.0f}" if value >= 100 or value == int(value) else _digits(value)


def figures_table(rows: Sequence[Figures], first: str = "") -> Table:
    """Return a table with one line for each kind of work.

    Args:
        rows: What was measured.
        first: Heading of the names' column.
    """
    table = Table(box=None, pad_edge=False)
    table.add_column(first)
    for heading in ("records", "records/s", "MB/s", *map(label_of, PERCENTS)):
        table.add_column(heading, justify="right")
    for row in rows:
        table.add_row(row.what, *figures_cells(row))
    return table


def figures_cells(figures: Figures) -> tuple[str, ...]:
    """Return the cells of one line: records, records/s, MB/s, percentiles; "-" is not measured."""
    latency = figures.latency
    times = [duration_text(latency.percentile(each)) for each in PERCENTS] if latency.count else []
    return (
        f"{figures.records:,}",
        count_text(figures.records_per_s),
        f"{figures.mb_per_s:,.1f}",
        *(times or ["-"] * len(PERCENTS)),
    )


def _digits(value: float) -> str:
    """Return a number below 1,000 with three digits."""
    for limit, digits in ((9.995, 2), (99.95, 1)):
        if value < limit:
            return f"{value:.{digits}f}"
    return f"{value:.0f}"


# Counting in a client process, as cheaply as can be: what it costs is measured with the rest.

TICK_S = 0.25
"""How often what was noted is counted, and a rate told."""

ERRORS_KEPT = 16
"""Different error texts that are told apart; texts name offsets, so there may be thousands."""


class Meter:
    """Counts records, latencies and errors of one client, from `begin` to `end`.

    The hot path is `samples.append(nanoseconds)`; the rest is done by `fold` and `tick`.
    """

    def __init__(self, records: int = 0, size: int = 0) -> None:
        """Make a meter.

        Args:
            records: How many records each sample stands for; 0: they are told by `add`.
            size: Bytes of each of them.
        """
        self.samples: list[int] = []
        self.collect: Callable[[], list[int]] = list
        """Returns more samples, whenever they are counted: those that are noted elsewhere."""

        self.latency = Histogram()
        self.records = 0
        self.bytes = 0
        self.errors: dict[str, int] = {}
        self._weight = (records, records * size)
        self._rates: list[tuple[float, float]] = []
        self._begin_ns = self._last_ns = self._end_ns = 0
        self._last_records = 0

    def add(self, records: int, size: int) -> None:
        """Count records that no sample stands for."""
        self.records += records
        self.bytes += size

    def error(self, error: Exception) -> None:
        """Count a failure."""
        text = f"{type(error).__name__}: {error}"
        if text not in self.errors and len(self.errors) >= ERRORS_KEPT:
            text = type(error).__name__
        self.errors[text] = self.errors.get(text, 0) + 1

    def begin(self, now_ns: int) -> None:
        """Forget all that was counted: the warm-up is over."""
        self.fold()
        self.latency = Histogram()
        self.records = self.bytes = self._last_records = 0
        self.errors.clear()
        self._rates.clear()
        self._begin_ns = self._last_ns = now_ns

    def tick(self, now_ns: int) -> None:
        """Count what was noted since the last tick."""
        self.fold()
        passed = now_ns - self._last_ns
        if passed > 0:
            # Named by the planned time, so that those of several processes can be added up.
            at = round((now_ns - self._begin_ns) / 1e9 / TICK_S) * TICK_S
            self._rates.append((at, (self.records - self._last_records) / (passed / 1e9)))
        self._last_records, self._last_ns = self.records, now_ns

    def end(self, now_ns: int) -> None:
        """End the span: records that come later do not count; how long they took does."""
        # A rate over a few milliseconds would say nothing.
        if now_ns - self._last_ns > TICK_S * 0.5e9 or not self._rates:
            self.tick(now_ns)
        else:
            self.fold()
        self._end_ns = now_ns
        self._weight = (0, 0)

    def figures(self, what: str) -> Figures:
        """Return what was counted, once all calls have ended."""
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
        """Put what was noted into the histogram."""
        self.samples += self.collect()
        count = len(self.samples)
        self.latency.record_all(self.samples[:count])
        # Not replaced: the hot path holds its `append`; and it may be that of another thread.
        del self.samples[:count]
        records, size = self._weight
        self.records += records * count
        self.bytes += size * count


# The result of a command.

SHOWN_COUNTERS = ("retransmits", "probes", "deferred", "expired", "unusable", "kernel_drops")
"""What the links of the clients counted that tells of trouble."""


ALL = "all"


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchResult:
    """The result of one command.

    Attributes:
        command: Its name.
        settings: What was asked for, by the options' names.
        target: What was measured.
        machine: Where.
        figures: One for each kind of work; what is told for a record, is for one of the first.
        uses: What the processes of each role used in the span.
        counters: What the links of all clients counted in the span.
        ratios: More figures, each with its name.
        interrupted: The span was ended early.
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
        """What failed, by its text."""
        found: dict[str, int] = {}
        for each in self.figures:
            for text, times in each.errors.items():
                found[text] = found.get(text, 0) + times
        return found

    def as_json(self) -> dict[str, object]:
        """Return what `-o json` prints."""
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
        """Print it for a person."""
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
    """Return what all roles used together."""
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
    """Return what tells a machine from others, and what runs there.

    `load` is that of the minute before; `compiled` tells whether clients, and servers that are
    started here, have the compiled path.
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
    """Draw an outcome into a file."""
    target = ", ".join(f"{name} {value}" for name, value in outcome.target.items())
    path.write_text(svg(f"corfu bench {outcome.command}", target, outcome.figures))


def svg(title: str, subtitle: str, rows: Sequence[Figures]) -> str:
    """Return a picture of rates over time (if known) and of latencies (if measured)."""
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
    """Return the panel of rates: linear, from 0."""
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
    """Return the panel of latencies: logarithmic, over the nines of the percentile."""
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
    """Return the last percentile that so many values can tell of."""
    told = [percent for percent in DRAWN_PERCENTS if latency.count * (1 - percent / 100) >= 1]
    return max(told, default=50)


def _nines(percent: float) -> float:
    """Return where a percentile stands: 90 at 1, 99 at 2, 99.9 at 3."""
    return -math.log10(1 - percent / 100)


def _round_up(value: float) -> float:
    """Return 1, 2, 4 or 8 times a power of ten, at least `value`."""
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

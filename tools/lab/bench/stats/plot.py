"""SVG plots of throughput over time and latency by percentile, without a plotting library."""

from __future__ import annotations

import math
from collections.abc import Sequence
from html import escape
from pathlib import Path

from corfu.histogram import Histogram

from .formatting import count_text, duration_text
from .result import BenchResult
from .workload import WorkloadStats

WIDTH, PANEL, GAP, LEFT, RIGHT, TOP = 900, 260, 90, 90, 20, 96
COLOURS = ("#1f77b4", "#d62728", "#2ca02c", "#9467bd", "#ff7f0e", "#8c564b")
DRAWN_PERCENTS = (1, 10, 25, 50, 75, 90, 95, 99, 99.5, 99.9, 99.95, 99.99, 99.999)
LABELLED_PERCENTS = (0, 50, 90, 99, 99.9, 99.99)

Point = tuple[float, float]


def write_plot(path: Path, result: BenchResult) -> None:
    """Write the plot of a result to an SVG file."""
    target = ", ".join(f"{name} {value}" for name, value in result.target.items())
    path.write_text(svg(f"corfu bench {result.command}", target, result.stats))


def svg(title: str, subtitle: str, rows: Sequence[WorkloadStats]) -> str:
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
    legend = [
        svg_text(LEFT + 130 * i, 58, name, colour=colour, size=13)
        for i, (name, colour) in enumerate(names)
    ]
    heading = [svg_text(LEFT, 22, title, size=16), svg_text(LEFT, 40, subtitle)]
    return svg_document(WIDTH, top, [*heading, *legend, *panels])


def svg_document(width: int, height: int, parts: Sequence[str]) -> str:
    """Return an SVG image with these elements on a white background."""
    start = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
        f'viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12">'
    )
    background = f'<rect width="{width}" height="{height}" fill="white"/>'
    return "\n".join((start, background, *parts, "</svg>", ""))


def _rates(rows: Sequence[WorkloadStats], top: int) -> str:
    """Return the panel of throughput over time, with a linear axis from 0."""
    x_value = max(at for row in rows for at, _ in row.rates)
    y_value = _round_up(max(rate for row in rows for _, rate in row.rates))
    lines = [
        _line([(at / (x_value or 1), rate / y_value) for at, rate in row.rates], top, i)
        for i, row in enumerate(rows)
        if row.rates
    ]
    return "\n".join(
        (
            _frame(top, "records/s", "seconds"),
            *(_grid_line(top, i / 4, count_text(y_value * i / 4)) for i in range(5)),
            *(_tick_label(top, i / 5, f"{x_value * i / 5:.3g}") for i in range(6)),
            *lines,
        )
    )


def _latencies(rows: Sequence[WorkloadStats], top: int) -> str:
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
                _grid_line(top, (power - first) / (last - first), duration_text(10**power))
                for power in range(first, last + 1)
            ),
            *(
                _tick_label(top, _nines(percent) / nines, f"{percent:g} %")
                for percent in LABELLED_PERCENTS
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
    supported = [percent for percent in DRAWN_PERCENTS if latency.count * (1 - percent / 100) >= 1]
    return max(supported, default=50)


def _nines(percent: float) -> float:
    """Return a percentile's position on the axis: 1 for 90, 2 for 99, 3 for 99.9."""
    return -math.log10(1 - percent / 100)


def _round_up(value: float) -> float:
    """Round `value` up to 1, 2, 4 or 8 times a power of ten."""
    power = 10.0 ** math.floor(math.log10(value)) if value > 0 else 1.0
    return next(power * step for step in (1, 2, 4, 8, 10) if power * step >= value)


def _x(x_value: float) -> float:
    return round(LEFT + x_value * (WIDTH - LEFT - RIGHT), 1)


def _y(top: int, y_value: float) -> float:
    return round(top + PANEL * (1 - y_value), 1)


def _frame(top: int, y_value: str, x_value: str) -> str:
    return "\n".join(
        (
            f'<rect x="{LEFT}" y="{top}" width="{WIDTH - LEFT - RIGHT}" height="{PANEL}" '
            'fill="none" stroke="#888"/>',
            svg_text(LEFT, top - 10, y_value),
            svg_text(WIDTH - RIGHT, top + PANEL + 34, x_value, anchor="end"),
        )
    )


def _grid_line(top: int, y_value: float, label: str) -> str:
    y = _y(top, y_value)
    return f'<line x1="{LEFT}" y1="{y}" x2="{WIDTH - RIGHT}" y2="{y}" stroke="#ddd"/>' + svg_text(
        LEFT - 6, y + 4, label, anchor="end"
    )


def _tick_label(top: int, x_value: float, label: str) -> str:
    return svg_text(_x(x_value), top + PANEL + 18, label, anchor="middle")


def _line(points: Sequence[Point], top: int, number: int) -> str:
    coordinates = " ".join(f"{_x(x_value)},{_y(top, y_value)}" for x_value, y_value in points)
    colour = COLOURS[number % len(COLOURS)]
    return f'<polyline points="{coordinates}" fill="none" stroke="{colour}" stroke-width="2"/>'


def svg_text(
    x: float, y: float, text: str, *, anchor: str = "start", colour: str = "black", size: int = 12
) -> str:
    """Return a text element."""
    return (
        f'<text x="{x}" y="{y}" text-anchor="{anchor}" fill="{colour}" font-size="{size}">'
        f"{escape(text)}</text>"
    )

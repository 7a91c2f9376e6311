"""SVG bar charts of a comparison: throughput on the left and latency on the right. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from html import escape

from .comparison_report import Row
from .trials import RATE, value_text

_COLUMN, _LABEL, _BAR, _LINE, _TOP, _MARGIN = 440, 100, 240, 17, 30, 16
_STYLES = {
    "corfu": ("corfu-log", "#1f5fa8"),
    "corfu-keys": ("with access keys", "#2f8f9d"),
    "gateway": ("Kafka gateway", "#86b6e2"),
    "kafka": ("Kafka", "#555555"),
    "nats": ("NATS", "#aaaaaa"),
}
_TITLES = {
    "producer": "One producer, {size:,} B records",
    "serial": "One append at a time, {what}",
    "backlog": "Reading a backlog, {size:,} B records",
    "everyday": "Blocking producer with keys, headers and zstd, in order",
    "group": "Group member, one record at a time",
    "latency": "Producer to consumer at a fixed rate, {what}",
    "serial-fsync": "One append at a time with fsync, {what}",
    "producer-fsync": "One producer with fsync, {size:,} B records",
    "parallel": "8 producers and 8 consumers, {size:,} B records",
    "parallel-latency": "8 producers to 8 consumers, {what}",
}


def comparison_svg(rows: Sequence[Row]) -> str:
    """Return an image with one chart per row. Bars are medians, on a linear axis from 0."""
    columns = {
        "Records per second (higher is better)": [row for row in rows if row.what == RATE],
        "Latency (lower is better)": [row for row in rows if row.what.startswith("p")],
    }
    parts: list[str] = []
    left, height = _MARGIN, _TOP
    for heading, charts in ((heading, charts) for heading, charts in columns.items() if charts):
        parts.append(_text(left, _TOP, heading, size=16))
        top = _TOP + 28
        for row in charts:
            parts += _chart(row, left, top)
            top += (max(len(each.values) for each in rows) + 1) * _LINE + 14
        left, height = left + _COLUMN, max(height, top - _LINE)
    start = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{left}" height="{height}" '
        f'viewBox="0 0 {left} {height}" font-family="sans-serif">'
    )
    background = f'<rect width="{left}" height="{height}" fill="white"/>'
    return "\n".join((start, background, *parts, "</svg>", ""))


def _chart(row: Row, left: int, top: int) -> Iterator[str]:
    yield _text(left, top, _TITLES[row.work].format(size=row.size, what=row.what), size=13)
    most = max(spread.median for spread in row.values.values())
    for at, name in enumerate((name for name in _STYLES if name in row.values), 1):
        (label, colour), value = _STYLES[name], row.values[name].median
        x, y, width = left + _LABEL, top + at * _LINE + 2, round(max(1, _BAR * value / most), 1)
        yield _text(x - 6, y, label, anchor="end")
        yield f'<rect x="{x}" y="{y - 11}" width="{width}" height="13" fill="{colour}"/>'
        text = value_text(row.what, float(f"{value:.3g}")).replace("us", "\N{MICRO SIGN}s")
        yield _text(x + width + 6, y, text)


def _text(x: float, y: float, text: str, *, anchor: str = "start", size: int = 12) -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}" font-size="{size}">{escape(text)}</text>'

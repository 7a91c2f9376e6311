"""Statistics of one workload: record counts, rates, latencies and errors."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from corfu.histogram import Histogram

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

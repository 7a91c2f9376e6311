"""Statistics of one workload: record counts, rates, latencies and errors."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from corfu.histogram import Histogram

PERCENTS = (50.0, 99.0, 99.9, 100.0)
"""Percentiles that are printed. 100 is the maximum."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadStats:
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


def merge_stats(what: str, parts: Iterable[WorkloadStats]) -> WorkloadStats:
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
    return WorkloadStats(
        what=what,
        records=records,
        bytes=size,
        seconds=seconds,
        latency=latency,
        errors=errors,
        rates=tuple(sorted(rates.items())),
    )


def percentile_label(percent: float) -> str:
    """Return the label of a percentile, such as p50, p99.9 or max."""
    return "max" if percent == PERCENTS[-1] else f"p{percent:g}"


def latency_json(latency: Histogram) -> dict[str, float | int] | None:
    """Return the percentiles in microseconds, or None if the histogram is empty."""
    if not latency.count:
        return None
    return {
        **{percentile_label(each): round(latency.percentile(each) / 1e3, 3) for each in PERCENTS},
        "mean": round(latency.mean / 1e3, 3),
        "count": latency.count,
    }


def stats_json(stats: WorkloadStats) -> dict[str, object]:
    """Return one workload's statistics as `-o json` prints them."""
    return {
        "what": stats.what,
        "records": stats.records,
        "bytes": stats.bytes,
        "seconds": round(stats.seconds, 6),
        "records_per_s": round(stats.records_per_s, 3),
        "mb_per_s": round(stats.mb_per_s, 3),
        "latency_us": latency_json(stats.latency),
        "errors": dict(stats.errors),
        "rates": [[round(at, 3), round(rate, 1)] for at, rate in stats.rates],
    }

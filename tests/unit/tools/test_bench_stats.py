"""The meter, workload statistics and their formatting."""

from __future__ import annotations

import io
import json

import pytest
from rich.console import Console

from corfu.errors import NotAppendedError
from corfu.histogram import Histogram
from corfu.tools.lab.bench.stats.formatting import count_text, duration_text, stats_table
from corfu.tools.lab.bench.stats.meter import ERROR_MESSAGES_MAX, Meter
from corfu.tools.lab.bench.stats.workload import WorkloadStats, merge_stats, stats_json


def test_empty_histogram_has_percentiles_of_zero() -> None:
    assert Histogram().percentile(99) == 0
    assert Histogram().percentile(100) == 0
    assert Histogram().mean == 0


# The meter and its measurement window.

S = 1_000_000_000


def test_warm_up_is_forgotten() -> None:
    meter = Meter(2, 100)
    meter.samples += [5, 5, 5]
    meter.error(NotAppendedError("early"))
    meter.begin(10 * S)
    meter.samples.append(7)
    meter.end(12 * S)
    stats = meter.stats("append")
    assert (stats.records, stats.bytes, stats.seconds) == (2, 200, 2.0)
    assert (stats.latency.count, stats.latency.highest) == (1, 7)
    assert stats.errors == {}


def test_call_that_ends_after_the_window_counts_only_for_latency() -> None:
    """Otherwise a stall at the end of the window would go unreported."""
    meter = Meter(1, 100)
    meter.begin(0)
    meter.samples.append(3)
    meter.end(S)
    meter.samples.append(9 * S)
    stats = meter.stats("append")
    assert stats.records == 1
    assert stats.latency.count == 2
    assert stats.latency.highest == 9 * S


def test_rates_are_those_of_the_ticks() -> None:
    meter = Meter(1, 1)
    meter.begin(0)
    meter.samples += [1] * 100
    meter.tick(S // 4 + 3_000_000)
    meter.add(50, 0)
    meter.tick(S // 2)
    meter.end(S // 2 + 1_000_000)
    stats = meter.stats("append")
    assert [at for at, _ in stats.rates] == [0.25, 0.5], "named by the planned time"
    assert [round(rate) for _, rate in stats.rates] == [395, 202]


def test_window_without_a_tick_has_one_rate() -> None:
    meter = Meter(1, 1)
    meter.begin(0)
    meter.samples += [1] * 10
    meter.end(S // 10)
    assert [round(rate) for _, rate in meter.stats("append").rates] == [100]


def test_hot_path_keeps_its_list() -> None:
    meter = Meter(1, 1)
    note = meter.samples.append
    meter.begin(0)
    for moment in (1, 2, 3):
        note(moment)
        meter.tick(moment * S)
    meter.end(4 * S)
    assert meter.stats("append").records == 3


def test_errors_are_counted_by_text_but_not_without_bound() -> None:
    meter = Meter()
    meter.begin(0)
    for number in range(100):
        meter.error(NotAppendedError(f"offset {number}"))
        meter.error(NotAppendedError("offset 0"))
    meter.end(S)
    errors = meter.stats("append").errors
    assert errors["NotAppendedError: offset 0"] == 101
    assert len(errors) == ERROR_MESSAGES_MAX + 1
    assert sum(errors.values()) == 200


# Workload statistics: merging, JSON and tables.


def _stats(what: str, records: int, latencies: list[int]) -> WorkloadStats:
    latency = Histogram()
    latency.record_all(latencies)
    return WorkloadStats(
        what=what,
        records=records,
        bytes=records * 1000,
        seconds=2.0,
        latency=latency,
        errors={"not appended": 1},
        rates=((0.5, 10.0), (1.0, 20.0)),
    )


@pytest.mark.parametrize(
    ("nanoseconds", "text"),
    [
        (0, "0"),
        (417_000, "417 us"),
        (999_400, "999 us"),
        (999_600, "1.00 ms"),
        (1_430_000, "1.43 ms"),
        (23_450_000, "23.4 ms"),
        (12_000_000_000, "12.0 s"),
        (940, "0.94 us"),
    ],
)
def test_duration_has_three_digits(nanoseconds: int, text: str) -> None:
    assert duration_text(nanoseconds) == text


@pytest.mark.parametrize(
    ("value", "text"),
    [(0, "0"), (7, "7"), (7.25, "7.25"), (72.04, "72.0"), (123.6, "124"), (98765.4, "98,765")],
)
def test_count_is_whole_where_it_is_large(value: float, text: str) -> None:
    assert count_text(value) == text


def test_merge_adds_counts_and_rates_and_keeps_the_duration() -> None:
    both = merge_stats("append", [_stats("a", 100, [1000]), _stats("b", 50, [3000])])
    assert (both.records, both.bytes, both.seconds) == (150, 150_000, 2.0)
    assert both.records_per_s == 75
    assert both.mb_per_s == pytest.approx(0.075)
    assert both.rates == ((0.5, 20.0), (1.0, 40.0))
    assert both.errors == {"not appended": 2}
    assert (both.latency.count, both.latency.lowest, both.latency.highest) == (2, 1000, 3000)


def test_stats_of_zero_duration_have_zero_rates() -> None:
    none = WorkloadStats(what="append", records=0, bytes=0, seconds=0.0)
    assert (none.records_per_s, none.mb_per_s) == (0, 0)


def test_json_gives_rates_and_percentiles_in_microseconds() -> None:
    stored = json.loads(json.dumps(stats_json(_stats("append", 100, [400_000] * 99 + [10**7]))))
    assert stored["records_per_s"] == 50
    assert stored["latency_us"]["p50"] == pytest.approx(400, rel=0.004)
    assert stored["latency_us"]["max"] == 10_000
    assert stored["latency_us"]["count"] == 100
    assert stored["errors"] == {"not appended": 1}
    assert stored["rates"] == [[0.5, 10.0], [1.0, 20.0]]


def test_json_without_latencies_has_null() -> None:
    assert stats_json(_stats("disk", 1, []))["latency_us"] is None


def test_table_has_a_line_for_each_kind_of_work() -> None:
    out = io.StringIO()
    rows = [_stats("append", 123_456, [1_430_000]), _stats("disk", 5, [])]
    Console(file=out, width=120).print(stats_table(rows))
    heading, first, second = out.getvalue().splitlines()
    assert heading.split() == [
        *("records", "records/s", "MB/s"),
        *("p50", "p99", "p99.9", "max"),
    ]
    assert first.split() == [
        *("append", "123,456", "61,728", "61.7"),
        *("1.43", "ms") * 4,
    ]
    assert second.split()[-4:] == ["-"] * 4

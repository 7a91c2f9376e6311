"""The figures of `corfu bench archive`, and their comparison with the goals."""

import pytest

from corfu.histogram import Histogram
from corfu.tools.lab.bench.archive_goals import (
    GOALS,
    ArchiverUsage,
    latency_figures,
    longest_lag_s,
    retention_figures,
)
from corfu.tools.lab.bench.goals import judge


def _latencies(usual_ms, slowest_ms):
    histogram = Histogram()
    for milliseconds in [usual_ms] * 95 + [slowest_ms] * 5:
        histogram.record(milliseconds * 1_000_000)
    return histogram


def test_latency_ratio_is_the_median_of_the_ratios_within_rounds():
    rounds = [
        (_latencies(1, 10), _latencies(3, 10)),
        (_latencies(2, 20), _latencies(6, 80)),
        (_latencies(4, 40), _latencies(4, 80)),
    ]
    expected = {
        "p50_ms_off": 2,
        "p50_ms_on": 4,
        "p50_ratio": 3,
        "p99_ms_off": 20,
        "p99_ms_on": 80,
        "p99_ratio": 2,
    }
    assert latency_figures(rounds) == pytest.approx(expected, rel=0.01)


def test_size_is_relative_to_live_bytes_and_writes_to_appended_bytes():
    figures = retention_figures(appended=10**7, live=10**6, stored=3 * 10**6, written=12 * 10**6)
    assert figures == {"live_mb": 1, "stored_per_live_byte": 3, "written_per_appended_byte": 1.2}


def test_usage_since_a_sample_excludes_what_was_used_before():
    assert ArchiverUsage(5.0, 70, 900).since(ArchiverUsage(1.0, 20, 300)) == ArchiverUsage(
        4, 50, 600
    )


def test_lag_lasts_from_an_append_until_the_first_point_that_has_it_is_complete():
    tails = [(0.0, 0), (1.0, 10), (2.0, 20), (3.0, 30)]
    assert longest_lag_s(tails, [(1.5, 10), (40.0, 19), (41.0, 30)]) == 40.0


def test_lag_excludes_the_time_in_which_nothing_was_appended():
    tails = [(0.0, 5), (100.0, 5), (101.0, 9)]
    assert longest_lag_s(tails, [(1.0, 5), (110.0, 9)]) == 10.0


@pytest.mark.parametrize(
    ("work", "figure", "value", "goal", "is_met"),
    [
        ("scan", "mb_per_s", 200, "at least 200", True),
        ("scan", "mb_per_s", 199, "at least 200", False),
        ("latency", "p50_ratio", 1.05, "at most 1.05", True),
        ("latency", "p50_ratio", 1.06, "at most 1.05", False),
        ("compaction", "peak_memory_mb", 600, "at most 512", False),
        ("scan", "peak_memory_mb", 600, None, None),
    ],
)
def test_figure_is_compared_with_the_goal_of_its_own_workload(work, figure, value, goal, is_met):
    (outcome,) = judge({work: {figure: value}}, GOALS)
    assert (outcome.goal, outcome.is_met) == (goal, is_met)

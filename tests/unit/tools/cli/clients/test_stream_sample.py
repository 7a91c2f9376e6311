"""Estimates from a sample of the log."""

import pytest

from corfu.tools.cli.clients import stream_sample
from corfu.tools.cli.clients.stream_sample import CountedRange, LogSample, StreamCount


def sample_of(*ranges):
    """Return a sample of (start, end, records of stream 1) ranges."""
    sample = LogSample()
    for start, end, records in ranges:
        counted = CountedRange(start, end)
        counted.add(StreamCount(1, records, 10 * records))
        sample.add(counted)
    return sample


def estimate(sample, start, end):
    totals, combined = sample.estimate(start, end)
    return totals.records[1], combined.is_sampled


def test_gap_has_the_mean_density_of_its_neighbours():
    sample = sample_of((10**9 - 10, 10**9, 30), (100, 110, 10))
    assert sample.gaps(0, 10**9) == [range(100), range(110, 10**9 - 10)]
    assert estimate(sample, 0, 10**9) == (pytest.approx(100 + 40 + 2 * (10**9 - 120)), True)


def test_range_without_a_sample_is_unknown_unless_it_is_empty():
    assert LogSample().estimate(0, 5) is None
    assert estimate(LogSample(), 5, 5) == (0, False)


def test_trim_turns_the_rest_of_a_range_into_a_gap():
    sample = sample_of((0, 10, 5), (10, 20, 7))
    sample.discard_below(4)
    assert sample.gaps(4, 20) == [range(4, 10)]


def test_compaction_keeps_the_totals_and_merges_gaps_last(monkeypatch):
    sample = sample_of((0, 1, 1), (2, 3, 1), (3, 50, 47))
    monkeypatch.setattr(stream_sample, "RANGES_MAX", 2)
    sample.compact(0, 50)
    assert (sample.gaps(0, 50), estimate(sample, 2, 50)) == ([range(1, 2)], (48, False))
    monkeypatch.setattr(stream_sample, "RANGES_MAX", 1)
    sample.compact(0, 50)
    assert (sample.gaps(0, 50), estimate(sample, 0, 50)) == ([], (pytest.approx(50), True))

"""Measurement of the append delays caused by a fault."""

from __future__ import annotations

from corfu.tools.lab.history.summary import percentile
from corfu.tools.lab.nemesis.delays import RESUME_S, AppendDelays, measure_delays
from corfu.tools.lab.workload.load import Sample


def _sample(invoked: float, completed: float, *, acknowledged: bool = True) -> Sample:
    return Sample("c1", invoked, completed, acknowledged)


def test_delays_are_measured_from_the_fault() -> None:
    samples = [_sample(9.0, 9.5), _sample(9.75, 11.5), _sample(10.25, 11.0), _sample(12.0, 12.5)]
    assert measure_delays(samples, 10.0, 20.0) == AppendDelays(
        next_s=1.0, resumed_s=1.5, longest_s=1.5
    )


def test_failed_append_counts_as_a_delay_but_not_as_the_next_append() -> None:
    samples = [_sample(10.0, 12.0, acknowledged=False), _sample(10.5, 13.0)]
    assert measure_delays(samples, 10.0, 20.0) == AppendDelays(
        next_s=3.0, resumed_s=2.5, longest_s=2.5
    )


def test_late_appends_count_only_towards_the_longest_delay() -> None:
    later = 10.0 + RESUME_S
    cost = measure_delays([_sample(10.0, 10.5), _sample(later, later + 2)], 10.0, 20.0)
    assert cost == AppendDelays(next_s=0.5, resumed_s=0.5, longest_s=2.0)


def test_delays_end_at_the_next_fault() -> None:
    cost = measure_delays([_sample(10.5, 15.0), _sample(12.5, 12.75)], 10.0, 12.0)
    # The acknowledgement counts for next_s, although it arrived after the next fault.
    assert cost == AppendDelays(next_s=5.0, resumed_s=1.5, longest_s=1.5)


def test_delays_without_appends_have_no_next_append() -> None:
    assert measure_delays([], 10.0, 20.0) == AppendDelays(None, 0.0, 0.0)


def test_percentile_is_one_of_the_values() -> None:
    values = [0.3, 0.1, 0.2, 0.4]
    assert percentile(values, 0.5) == 0.2
    assert percentile(values, 0.99) == 0.4
    assert percentile(values, 1.0) == 0.4
    assert percentile([7.0], 0.01) == 7.0
    assert percentile([float(n) for n in range(1, 201)], 0.99) == 198.0

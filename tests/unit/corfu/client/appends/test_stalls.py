"""The limits at which a client counts as stalling."""

import itertools
import math

import pytest

from corfu.client.appends.stalls import StallDetector


def detected_at(delays_s, gap_s, **cause):
    """Return when repeated delays, `gap_s` apart, are detected; infinity if not in 10 s."""
    detector, now, delays = StallDetector(), 0.0, itertools.cycle(delays_s)
    while not detector.is_stalling:
        delay_s = next(delays)
        now += gap_s + delay_s
        if now > 10:
            return math.inf
        detector.record(delay_s, now, **cause)
    return now


@pytest.mark.parametrize(
    ("delay_s", "gap_s"), [(0.1, 0.002), (0.005, 0.002), (0.03, 0.1), (0.1, 0.35)]
)
def test_repeated_stalls_are_detected_within_a_second(delay_s, gap_s):
    assert detected_at([delay_s], gap_s) < 1


@pytest.mark.parametrize("delays_s", [[0.003], [0.008, 0, 0], [0.03] + [0] * 15, [5] + [0] * 999])
def test_jitter_and_a_single_pause_are_tolerated(delays_s):
    assert detected_at(delays_s, 0.02) == math.inf


def test_client_that_appends_rarely_is_judged_by_its_appends():
    detector, states = StallDetector(), []
    for number, delay_s in enumerate([0.1] * 2 + [0] * 11):
        detector.record(delay_s, 30.0 * number)
        states.append(detector.is_stalling)
    assert (states[0], all(states[1:10]), states[-1]) == (False, True, False)


def test_short_stalls_count_only_if_another_thread_causes_them():
    assert detected_at([0.004, 0], 0.02, by_other_thread=True) < 1
    assert detected_at([0.004, 0], 0.02) == math.inf

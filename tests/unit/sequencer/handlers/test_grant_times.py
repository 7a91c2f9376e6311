"""The tail samples from which the age of a hole is estimated."""

from __future__ import annotations

import random
from types import ModuleType

from corfu.sequencer.handlers.grants import SAMPLES_MAX
from corfu.types import Offset


def test_samples_record_the_tail_before_each_grant(implementation: ModuleType) -> None:
    times = implementation.GrantTimes()
    times.record(Offset(0), 1.0)
    times.record(Offset(10), 1.5)
    times.record(Offset(30), 2.0)
    assert times.samples(2.5) == [(0, 1500), (10, 1000), (30, 500)]


def test_samples_close_to_each_other_keep_the_earlier_one(implementation: ModuleType) -> None:
    times = implementation.GrantTimes()
    times.record(Offset(0), 1.0)
    times.record(Offset(10), 1.001)
    times.record(Offset(10), 1.5)
    times.record(Offset(10), 1.6)
    assert times.samples(2.0) == [(0, 1000), (10, 500)]


def test_samples_of_what_is_closed_are_forgotten(implementation: ModuleType) -> None:
    times = implementation.GrantTimes()
    for second in range(6):
        times.record(Offset(10 * second), float(second))
    times.forget_below(Offset(35))
    # The preceding sample shows when the offsets 35 to 39 were granted.
    assert [tail for tail, _ in times.samples(6.0)] == [30, 40, 50]


def test_samples_stay_bounded_and_their_ages_never_too_low(implementation: ModuleType) -> None:
    """A week without closing: each offset's age is at least the true one, and near it."""
    seed = random.Random(5)
    times = implementation.GrantTimes()
    granted: list[tuple[Offset, float]] = []
    now, tail = 0.0, 0
    for _ in range(20_000):
        now += seed.expovariate(1 / 30)
        times.record(Offset(tail), now)
        granted.append((Offset(tail), now))
        tail += seed.randrange(1, 50)
    samples = times.samples(now)
    assert len(samples) <= SAMPLES_MAX
    assert samples[0][0] == 0
    for offset, at in seed.sample(granted, 200):
        ago_ms = [ago_ms for tail, ago_ms in samples if tail <= offset][-1]
        true_ms = (now - at) * 1000
        assert true_ms - 1 <= ago_ms <= true_ms + now * 1000 * 4 / SAMPLES_MAX


def test_samples_are_close_again_once_the_old_ones_are_closed(implementation: ModuleType) -> None:
    times = implementation.GrantTimes()
    for step in range(4 * SAMPLES_MAX):
        times.record(Offset(step), step * 0.02)
    now = 4 * SAMPLES_MAX * 0.02
    for step in range(40):
        times.record(Offset(10_000 + step), now + step * 0.02)
        times.forget_below(Offset(10_000 + step - 3))
    assert len(times.samples(now)) >= 3

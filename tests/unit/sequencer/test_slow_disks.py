"""Which series of commit times make a unit degraded."""

import pytest

from corfu.sequencer.units.slow_disks import SlowDiskDetector

pytestmark = pytest.mark.rule("slow-among-peers")

SLOW, NORMAL = (2, 2, 100), (2, 2, 2)


def degraded(samples_ms, chains=((1, 2, 3),), copying=(), **extra):
    """Return the degraded units, given the mean commit times of units 1 to 3 in each sample."""
    detector, totals = SlowDiskDetector(), [0, 0, 0]
    for number, sample in enumerate([NORMAL, *samples_ms]):
        totals = [total + 10_000 * ms for total, ms in zip(totals, sample, strict=True)]
        counters = {
            id_: {"commit_within_us_inf": 10 * number, "commit_total_us": total, **extra}
            for id_, total in enumerate(totals, 1)
        }
        detector.add_sample(chains, counters, copying)
    return sorted(detector.degraded)


@pytest.mark.parametrize(
    ("samples_ms", "expected"),
    [
        ([SLOW] * 6, [3]),
        ([(2, 100, 100)] * 6, [2, 3]),
        ([*[SLOW] * 5, NORMAL] * 4, []),
        ([(150, 300, 600)] * 20, []),
        ([(1, 1, 20)] * 20, []),
        ([SLOW] * 6 + [NORMAL] * 2, [3]),
        ([SLOW] * 6 + [NORMAL] * 3, []),
    ],
    ids=["one", "two", "bursts", "load", "small difference", "brief recovery", "recovery"],
)
def test_only_a_lasting_large_difference_degrades_a_unit(samples_ms, expected):
    assert degraded(samples_ms) == expected


def test_unit_without_peers_in_its_chain_is_compared_with_other_chains():
    assert degraded([SLOW] * 6, chains=((1,), (2,), (3,))) == [3]
    assert degraded([SLOW] * 6, chains=((3,),)) == []


def test_unit_that_takes_part_in_a_rebuild_is_not_degraded():
    assert degraded([SLOW] * 20, copying={3}) == []


def test_unit_that_is_busy_with_reads_or_lacks_cpu_is_not_degraded():
    assert degraded([SLOW] * 20, reads_queued=3) == []
    assert degraded([SLOW] * 20, loop_delay_us=150_000) == []

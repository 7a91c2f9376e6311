"""The rules that derive broken links and lossy machines from samples of pings."""

import random
from collections import Counter

import pytest

from corfu.core.link_meter import PEERS_MAX, PINGS_MAX
from corfu.messages import NO_FAULTS, LossyServer, NetworkFaults, ServerId, ServerLink
from corfu.sequencer.units.network_faults import (
    NetworkFaultDetector,
    PingResult,
    links_to_measure,
    unit_server,
)

ALL = (1 << PINGS_MAX) - 1
EVERY_FIFTH_LOST = int("11011" * 8, 2)


class Samples:
    def __init__(self, count=3):
        self.machines = {unit_server(id_): f"host{id_}" for id_ in range(1, count + 1)}
        self.links = sorted({*links_to_measure(self.machines, ())})
        self.detector = NetworkFaultDetector()
        self.now = 0

    def add(self, count, answered):
        """`answered` maps the ids at the ends of a link to its result."""
        for _ in range(count):
            self.now += 1
            results = [
                PingResult(each.first, each.second, answered({each.first.id, each.second.id}))
                for each in self.links
            ]
            self.detector.add_sample(results, PINGS_MAX, self.machines, self.now)
        return self.detector.faults


def at_unit_2(answered):
    return lambda ends: answered if 2 in ends else ALL


@pytest.mark.parametrize("count", [3, 100])
def test_lossy_machine_is_found_with_few_links_for_each_server(count):
    samples = Samples(count)
    assert samples.add(5, at_unit_2(EVERY_FIFTH_LOST)) == NO_FAULTS
    faults = samples.add(1, at_unit_2(EVERY_FIFTH_LOST))
    assert faults == NetworkFaults((), (LossyServer(ServerId(False, 2), 21, 0),))
    ends = Counter(end for each in samples.links for end in (each.first, each.second))
    assert max(ends.values()) < PEERS_MAX


@pytest.mark.parametrize("answered", [0, ALL >> 15, ALL >> 15 << 15], ids=["down", "late", "new"])
def test_server_that_is_down_or_late_has_no_network_fault(answered):
    assert Samples().add(10, at_unit_2(answered)) == NO_FAULTS


@pytest.mark.rule("lossy-among-peers")
@pytest.mark.parametrize("loss", [0.02, 0.05, 0.1, 0.2, 0.5])
def test_equal_loss_on_all_links_is_no_fault(loss):
    rng = random.Random(1)
    samples = Samples()
    for _ in range(300):
        faults = samples.add(1, lambda _: sum((rng.random() > loss) << n for n in range(PINGS_MAX)))
        assert faults == NO_FAULTS


def test_recovery_takes_twice_as_long_after_each_relapse():
    samples = Samples()
    for needed in (3, 6, 12):
        samples.add(6, at_unit_2(EVERY_FIFTH_LOST))
        assert samples.add(needed - 1, at_unit_2(ALL)).lossy
        assert samples.add(1, at_unit_2(ALL)) == NO_FAULTS


def test_broken_link_outlasts_a_restart_but_not_the_loss_of_a_server():
    samples = Samples()
    faults = samples.add(3, lambda ends: 0 if ends == {1, 2} else ALL)
    assert faults == NetworkFaults((ServerLink(ServerId(False, 1), ServerId(False, 2)),), ())
    assert samples.add(10, at_unit_2(0)) == faults
    assert samples.add(5, at_unit_2(0)) == NO_FAULTS

"""Plans with full chains, and the estimate of the log's growth."""

import pytest
from msgspec.structs import replace

from corfu.capacity import DiskSpace
from corfu.sequencer.handlers.capacity import FullChain
from corfu.sequencer.units import read_only
from corfu.sequencer.units.growth import GrowthEstimator
from tests.unit.sequencer.units.planning import begun, step, survey

pytestmark = pytest.mark.rule("full-chain-leaves")

FIRST, SECOND = (1, 2), (3, 4)


def with_room(state, first, second):
    """Return the next state, given the room of each chain in thousandths of its disks."""
    rooms = {1: first, 2: first, 3: second, 4: second}
    spaces = {id_: DiskSpace(1000, room + 1, 1) for id_, room in rooms.items()}
    return step(state, replace(survey(), spaces=spaces))


def test_chains_leave_and_return_with_hysteresis_and_one_always_stays():
    state = begun((FIRST, SECOND))
    for first, second, *opened in (
        (21, 500, FIRST, SECOND),
        (20, 500, SECOND),
        (70, 500, SECOND),
        (71, 500, FIRST, SECOND),
        (20, 500, SECOND),
        (20, 20, FIRST, SECOND),
        (5, 0, FIRST),
        (0, 10, FIRST),
        (0, 11, SECOND),
    ):
        state = with_room(state, first, second)
        assert list(state.active.open_segment.chains) == opened, (first, second)


def test_disks_that_keep_filling_and_emptying_add_a_limited_number_of_segments(monkeypatch):
    monkeypatch.setattr(read_only, "SEGMENTS_MAX", 8)
    state = begun((FIRST, SECOND))
    for _ in range(8):
        state = with_room(with_room(state, 0, 500), 500, 500)
    assert len(state.active.segments) == 4
    for _ in range(8):
        state = with_room(with_room(state, 500, 0), 0, 500)
    assert len(state.active.segments) == 9
    assert {*state.active.open_segment.chains} == {FIRST, SECOND}


def test_new_chain_is_formed_of_the_largest_spares():
    state = replace(begun((FIRST,), 3, 4, 5, 6), wanted_chains=2)
    spaces = {id_: DiskSpace(size, size, 1) for id_, size in enumerate((100, 900, 100, 910), 3)}
    state = step(state, replace(survey(spares=(3, 4, 5, 6)), spaces=spaces))
    assert state.active.open_segment.chains == (FIRST, (4, 6))


@pytest.mark.rule("reserve-stops-tokens")
def test_full_chain_admits_only_tokens_that_may_be_for_the_gateway_state():
    admits = FullChain(FIRST, frozenset({7})).admits
    assert list(map(admits, ((5, 7), None, (5,), ()))) == [True, True, False, False]
    assert not FullChain(FIRST, frozenset()).admits(None)


def test_growth_is_net_of_trims_and_ignores_new_units_and_old_samples():
    estimator = GrowthEstimator()
    for now, free, expected in (
        (0, {1: 1000}, None),
        (900, {1: 900, 2: 5000}, 400),
        (1800, {1: 1000, 2: 4950}, 100),
        (3600, {1: 2000, 2: 4950}, 0),
        (7200, {1: 1990, 3: 7}, 10),
    ):
        estimator.add_sample(free, now)
        assert estimator.bytes_per_hour == expected

"""Plans with full chains, and the estimate of the log's growth."""

import random

import pytest
from msgspec.structs import replace

from corfu.cluster.capacity import DiskSpace
from corfu.cluster.maintenance import detached_units
from corfu.sequencer.handlers.capacity import FullChain
from corfu.sequencer.state.model import CloseUntil, RecordRebuilt
from corfu.sequencer.units import read_only
from corfu.sequencer.units.growth import GrowthEstimator
from corfu.sequencer.units.planner import changes, plan, rebuild_targets, rebuilds
from tests.size import sized
from tests.unit.sequencer.state.states import LEADER, good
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


@pytest.mark.parametrize("room", [0, 70])
def test_read_only_chain_returns_at_the_segment_limit_only_with_room(monkeypatch, room):
    state = with_room(begun((FIRST, SECOND)), 0, 500)
    monkeypatch.setattr(read_only, "SEGMENTS_MAX", len(state.active.segments))
    state = with_room(state, room, 500)
    assert state.active.open_segment.chains == (SECOND,)
    state = with_room(state, 71, 500)
    assert state.active.open_segment.chains == (FIRST, SECOND)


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
    for now, used, expected in (
        (0, {1: 1000}, None),
        (900, {1: 1100, 2: 5000}, 400),
        (1800, {1: 1000, 2: 5050}, 100),
        (3600, {1: 0, 2: 5050}, 0),
        (7200, {1: 10, 3: 7}, 10),
    ):
        estimator.add_sample(used, now)
        assert estimator.bytes_per_hour == expected


class RandomCluster:
    """Three chains whose units fill up, fail and are drained in the middle of repairs."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.copies = self.rng.randint(1, 3)
        chains = tuple(tuple(range(first, first + self.copies)) for first in (1, 4, 7))
        self.state = begun(chains, *range(10, 20))
        self.full = set()
        self.dead = set()

    def survey(self):
        state = self.state
        joining = frozenset(unit.id for unit in detached_units(state.active))
        dead = tuple(unit.id for unit in state.active.units if unit.id in self.dead)
        return replace(
            survey(dead, tuple(unit.id for unit in state.registered)),
            spaces={id_: DiskSpace(1000, 0 if id_ in self.full else 1000, 1) for id_ in range(20)},
            returning=joining - self.dead,
            expired=joining & self.dead,
        )

    def disturb(self):
        state = self.state
        id_ = self.rng.choice(state.active.units).id
        kind = self.rng.choice(("fill", "fill", "empty", "kill", "drain"))
        if kind == "fill":
            self.full.add(id_)
        elif kind == "empty":
            self.full.clear()
        elif kind == "drain":
            self.state = replace(state, drained=tuple({*state.drained, id_}))
        elif not any(map((self.dead | {id_}).issuperset, state.active.chains_from(0))):
            self.dead.add(id_)

    def advance(self, rebuilt_share):
        state = step(self.state, self.survey())
        self.state = good(state, CloseUntil(state.active.epoch, state.active.first_offset))
        for task in rebuilds(self.state, rebuild_targets(self.state, self.survey())):
            if self.rng.random() < rebuilt_share:
                place = task.unit.id, task.unit.incarnation, task.start, task.end
                done = RecordRebuilt(state.active.epoch, *place, task.chains, task.chain)
                self.state = good(self.state, done)


@pytest.mark.sized
@pytest.mark.parametrize("seed", range(sized(10, 60, 2000)))
def test_random_changes_end_with_three_complete_lineages(seed):
    cluster = RandomCluster(seed)
    for _ in range(8):
        cluster.disturb()
        cluster.advance(0.5)
    for _ in range(6):
        cluster.advance(1)
    state = cluster.state
    assert not changes(state, plan(state, cluster.survey(), LEADER))
    lineages = set(map(frozenset, state.active.chains_from(0)))
    assert list(map(len, lineages)) == [cluster.copies] * 3, lineages
    assert len({unit.id for unit in state.active.units} - {*state.drained}) == 3 * cluster.copies
    with_room = set(filter(cluster.full.isdisjoint, lineages))
    assert not with_room or set(map(frozenset, state.active.open_segment.chains)) == with_room

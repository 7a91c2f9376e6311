"""Placement moves as the planner carries them out, in the open segment and in older ones."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from corfu.cluster.goals import Goal, GoalKind
from corfu.cluster.layout import Unit
from corfu.cluster.placement import Placement, Replacement, UnitLocation, improving_moves
from corfu.sequencer.leader.placement import is_stable, space_needed, with_move
from corfu.sequencer.state.model import (
    AddGoal,
    CloseUntil,
    EndGoal,
    RecordRebuilt,
    RegisterUnit,
    ReplicaState,
)
from corfu.sequencer.units.pins import pinned_units
from corfu.sequencer.units.planner import UnitSurvey, changes, plan, preview_goal, rebuilds
from corfu.types import Incarnation, Offset
from tests.size import some
from tests.unit.sequencer.state.states import LEADER, activated, chains, fresh, goal, good
from tests.unit.sequencer.units.planning import chains_of, rebuild_all, registered, step, survey

EXCHANGE = (Replacement(0, 3, 6), Replacement(1, 6, 3))


def moved(state, move, found=None):
    found = found or survey()
    return activated(state, with_move(plan(state, found, LEADER), found, move), 100)


def rebuilt(state, task):
    if task.reached == task.end:
        return state
    state = good(state, CloseUntil(state.active.epoch, state.active.first_offset))
    place = (task.unit.id, task.unit.incarnation, task.reached, task.end)
    return good(state, RecordRebuilt(state.active.epoch, *place, task.chains, task.chain))


@pytest.mark.rule("move-keeps-copies")
def test_replaced_unit_leaves_old_segment_only_after_the_rebuild():
    state = registered(activated(fresh(((1, 2, 3),))), 7)
    state = moved(state, (Replacement(0, 2, 7),), survey(spares=(7,)))
    assert chains_of(state.active) == [chains((1, 2, 3)), chains((1, 3, 7))]
    assert not changes(state, plan(state, survey(), LEADER))
    assert chains_of(step(rebuild_all(state), survey()).active) == [chains((1, 3, 7))]


@pytest.mark.rule("move-keeps-copies")
def test_exchange_changes_old_segment_only_after_both_rebuilds():
    state = moved(activated(fresh()), EXCHANGE)
    first, second = rebuilds(state)
    assert [(task.unit.id, task.sources) for task in (first, second)] == [
        (6, (1, 2, 3)),
        (3, (4, 5, 6)),
    ]
    state = rebuilt(state, first)
    assert not changes(state, plan(state, survey(), LEADER))
    state = step(rebuilt(state, second), survey())
    assert chains_of(state.active) == [chains((1, 2, 6), (4, 5, 3))]


@pytest.mark.rule("abandoned-by-name")
def test_open_chain_can_be_abandoned_although_a_rebuilt_unit_waits_to_join_its_old_chain():
    state = rebuild_all(step(moved(activated(fresh()), EXCHANGE), survey(dead=(3, 4, 5))))
    assert chains_of(state.active) == [chains((1, 2), (6,)), chains((1, 2, 6), (4, 5, 3))]
    # Unit 3 can join the old chain only in a new epoch, which must seal unit 1, 2 or 6.
    gone = survey(dead=(1, 2, 6), keep=(1, 2, 6))
    preview = preview_goal(state, gone, goal(9, GoalKind.ABANDON_CHAIN, 1, 2, 6), LEADER)
    assert preview.refusal is None
    assert "unit 3 serves its copy of offsets 0 to 99" in preview.steps
    assert "LOST: all entries of chain 6 at offsets 0 to 99" not in preview.steps


def test_exchange_waits_while_a_head_is_in_doubt():
    state = rebuild_all(moved(activated(fresh()), EXCHANGE))
    assert not changes(state, plan(state, replace(survey(), doubtful=frozenset({1})), LEADER))


def test_spare_in_a_zone_without_a_copy_is_preferred():
    zones = {1: "a", 2: "b", 3: "c", 7: "a", 8: "c"}
    locations = {id_: UnitLocation(f"m{id_}", zone) for id_, zone in zones.items()}
    state = registered(activated(fresh(((1, 2, 3),))), 7, 8)
    found = replace(survey(dead=(3,), spares=(7, 8)), locations=locations)
    assert step(state, found).active.open_segment.chains == chains((1, 2, 8))


@pytest.mark.rule("move-must-fit")
def test_move_needs_space_for_the_chain_unless_the_unit_already_holds_it():
    def counters(free):
        return {id_: {"journal_bytes": 8 << 30, "disk_free_bytes": free} for id_ in range(1, 8)}

    state = registered(activated(fresh()), 7)
    assert space_needed(state, EXCHANGE, counters(11 << 30)) == {}
    assert sorted(space_needed(state, EXCHANGE, counters(9 << 30))) == [3, 6]
    state = step(state, survey(dead=(3,), spares=(7,)))
    assert space_needed(state, (Replacement(0, 7, 3),), counters(1 << 30)) == {}
    assert sorted(space_needed(state, (Replacement(1, 6, 3),), counters(1 << 30))) == [3]


@pytest.mark.rule("operator-pins-units")
def test_replacement_pins_its_unit_until_it_is_undone_or_the_unit_leaves():
    goal = Goal(bytes(16), GoalKind.REPLACE_UNIT, (3, 7))
    state = good(registered(activated(fresh(((1, 2, 3),))), 7), AddGoal(goal))
    state = step(rebuild_all(step(state, survey(spares=(7,)))), survey())
    state = good(state, EndGoal(goal.id, done=True, detail=""))
    assert pinned_units(state) == {7}
    assert pinned_units(good(state, EndGoal(goal.id, done=False, detail=""))) == set()
    returned = replace(state.active.unit(7), incarnation=Incarnation(b"n" * 16))
    state = good(step(state, survey(dead=(7,))), RegisterUnit(returned))
    state = step(state, replace(survey(), spares=(returned,)))
    assert state.active.open_segment.chains == chains((1, 2, 7))
    assert pinned_units(state) == set()


class Model:
    """A cluster with a fixed set of units that fail and return, driven by the real planner."""

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.width, count = rng.choice(((2, 2), (2, 3), (3, 1), (3, 2), (3, 3)))
        ids = range(1, self.width * count + 1)
        members = tuple(tuple(range(first, first + self.width)) for first in ids[:: self.width])
        self.state: ReplicaState = activated(fresh(members))
        self.state = registered(self.state, *range(ids.stop, ids.stop + rng.choice((0, 0, 1, 2))))
        self.units = {each.id: each for each in (*self.state.active.units, *self.state.registered)}
        self.locations = {id_: UnitLocation(f"m{rng.randrange(self.width)}") for id_ in self.units}
        self.dead = set()

    def survey(self):
        listed = {each.id for each in self.state.active.units}
        known = listed | {each.id for each in self.state.registered}
        for id_ in sorted(self.units.keys() - known - self.dead):
            unit = Unit(id_, Incarnation(self.rng.randbytes(16)), self.units[id_].address)
            self.state = good(self.state, RegisterUnit(unit))
        dead = frozenset(self.dead & listed)
        spares = tuple(each for each in self.state.registered if each.id not in self.dead)
        return UnitSurvey(dead, dead, spares, frozenset(listed - dead), locations=self.locations)

    def advance(self, rebuild_share):
        """Run some rebuilds and create the next epoch. Return False if there is nothing to do."""
        for task in rebuilds(self.state):
            can_copy = task.unit.id not in self.dead and not self.dead.issuperset(task.sources)
            if can_copy and self.rng.random() < rebuild_share:
                self.state = rebuilt(self.state, task)
        found = self.survey()
        proposal = plan(self.state, found, LEADER)
        if is_stable(self.state, found, proposal):
            spares = tuple(each.id for each in found.spares)
            moves = improving_moves(Placement(proposal.open_chains, spares, self.locations))
            if moves:
                proposal = with_move(proposal, found, moves[0])
        if not changes(self.state, proposal):
            return False
        for segment, after in zip(self.state.active.segments, proposal.chains_below, strict=True):
            for old, new in zip(segment.chains, after, strict=True):
                assert len({*new} - self.dead) >= min(self.width, len({*old} - self.dead))
        self.state = activated(self.state, proposal, Offset(10))
        return True


@pytest.mark.sized
@pytest.mark.rule("move-keeps-copies")
@pytest.mark.rule("placement-converges")
def test_failures_during_moves_end_with_full_chains_in_every_segment():
    for seed in range(some(40)):
        model = Model(seed)
        for _ in range(model.rng.randint(1, 10)):
            model.advance(0.5)
            count = model.rng.choice((0, 0, 1, 1, 2, 3))
            model.dead = set(model.rng.sample(sorted(model.units), count))
        model.dead = set()
        assert any(not model.advance(1.0) for _ in range(40)), seed
        layout = model.state.active
        newest = {frozenset(chain) for chain in layout.open_segment.chains}
        assert [len(chain) for chain in newest] == [model.width] * model.state.wanted_chains, seed
        for segment in layout.segments:
            assert {frozenset(chain) for chain in segment.chains} <= newest, seed

"""Plans and state machine rules for retired chains."""

import random

import pytest
from msgspec.structs import replace

from corfu.cluster.capacity import DiskSpace
from corfu.cluster.goals import GoalKind
from corfu.cluster.maintenance import detached_units
from corfu.cluster.retirement import MOVE, retired_units, retirements
from corfu.sequencer.leader.retirement import preview_retirement
from corfu.sequencer.state.machine import active_goals, apply, reached
from corfu.sequencer.state.model import (
    AddGoal,
    CloseUntil,
    EndGoal,
    RaiseTrimMark,
    RecordRebuilt,
    RegisterUnit,
)
from corfu.sequencer.units.moves import bytes_to_copy
from corfu.sequencer.units.planner import changes, plan, rebuild_targets, rebuilds
from tests.size import sized
from tests.unit.sequencer.state.states import LEADER, bad, ended, goal, good, proposal, stated, unit
from tests.unit.sequencer.units.planning import begun, chains_of, step, survey

A, B, C = (1, 2), (3, 4), (5, 6)
GIB = 1 << 30


def retirement(*units, move=False, number=1):
    return replace(goal(number, GoalKind.RETIRE_CHAIN, *units), parameters=(MOVE,) if move else ())


def retired(state, *units, **options):
    return good(state, AddGoal(retirement(*units, **options)))


def health(state, dead=()):
    detached = frozenset(each.id for each in detached_units(state.active))
    return replace(
        survey(dead),
        spares=state.registered,
        returning=detached.difference(dead),
        expired=detached.intersection(dead),
        spaces=dict.fromkeys(range(1, 20), DiskSpace(100 * GIB, 70 * GIB, 1 << 20)),
    )


def copied(state, chosen=lambda _: True):
    state = good(state, CloseUntil(state.active.epoch, state.active.first_offset))
    for task in filter(chosen, rebuilds(state, rebuild_targets(state, health(state)))):
        place = (task.unit.id, task.unit.incarnation, task.start, task.end, task.chains, task.chain)
        state = good(state, RecordRebuilt(state.active.epoch, *place))
    for each in active_goals(state, *GoalKind):
        if reached(state, each):
            state = good(state, EndGoal(each.id, True, ""))
    return state


def settled(state, dead=()):
    for _ in range(20):
        state = copied(state)
        if not changes(state, plan(state, health(state, dead), LEADER)):
            return state
        state = step(state, health(state, dead))
    raise AssertionError(f"the layout keeps changing: {chains_of(state.active)}")


def refusal(state, request, dead=()):
    return preview_retirement(state, health(state, dead), request).refusal


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        (retirement(), "names no unit"),
        (retirement(7), "not in any chain"),
        (retirement(1, 4), "last chain"),
        (replace(retirement(1), parameters=(2,)), "unknown parameter"),
    ],
)
def test_invalid_retirement_is_rejected(request_, reason):
    bad(begun((A, B), 7), AddGoal(request_), reason)


def test_retirement_that_would_stop_appends_or_lose_copies_is_refused():
    state = begun((A, B))
    assert "no other chain can take appends" in refusal(state, retirement(1), dead=B)
    assert "no unit of the chain" in refusal(state, retirement(1, move=True), dead=A)
    short = settled(begun(((1, 2, 3), (4, 5, 6))), dead=(6,))
    assert "fewer than 3" in refusal(short, retirement(1, move=True))


def test_retired_chain_cannot_be_proposed_as_open():
    state = retired(begun((A, B)), 1)
    bad(state, proposal(state), "retired unit")


@pytest.mark.rule("restriped-once-copied")
def test_segment_is_restriped_only_when_every_unit_has_its_stripe():
    state = step(retired(begun((A, B, C)), 1, move=True), survey())
    state = step(copied(state, lambda task: task.unit.id != 6), survey())
    restriping = proposal(state, chains_below=((B, C), (B, C)))
    bad(state, restriping, "number of chains")
    good(copied(state, lambda task: task.unit.id == 6), restriping)


def test_chain_that_is_added_takes_the_place_of_a_retired_one():
    state = settled(stated(settled(retired(begun((A, B), *C), 1)), 2, GoalKind.ADD_CHAIN, *C))
    state = retired(state, 2, move=True, number=3)
    assert bytes_to_copy(state, health(state).spaces) == dict.fromkeys(C, 30 * GIB)
    assert chains_of(settled(state).active) == [(C, B), (B,), (B, C)]


def test_size_of_a_restriping_includes_the_entries_of_the_other_chains():
    state = retired(begun((A, B, C)), 1, move=True)
    assert bytes_to_copy(state, health(state).spaces) == dict.fromkeys(B + C, 30 * GIB)


def test_segment_with_an_abandoned_chain_is_restriped_only_after_a_trim():
    state = settled(stated(begun((A, B, C)), 2, GoalKind.ABANDON_CHAIN, *C), dead=C)
    assert "abandoned chain" in refusal(state, retirement(1, move=True))
    assert refusal(good(state, RaiseTrimMark(100)), retirement(1, move=True)) is None


def test_abandoned_retired_chain_is_not_replaced():
    state = stated(settled(retired(begun((A, B), *C), 1)), 2, GoalKind.ABANDON_CHAIN, *A)
    state = settled(state, dead=A)
    assert (chains_of(state.active), state.wanted_chains) == ([((), B), (B,)], 1)


def test_trimmed_chain_is_removed_although_its_units_are_off():
    state = settled(good(settled(retired(begun((A, B)), 1)), RaiseTrimMark(100)), dead=A)
    assert [each.id for each in state.active.units] == [*B]
    bad(state, ended(1, done=False), "corfu unit drain")
    assert good(state, EndGoal(state.goals[-1].goal.id, False, "")).drained == (1,)


def test_chain_stays_retired_when_all_its_units_are_replaced():
    state = settled(settled(settled(retired(begun((A, B), *C), 1)), dead=(1,)), dead=(2,))
    assert chains_of(state.active) == [(C, B), (B,)]
    assert settled(good(state, RaiseTrimMark(100))).wanted_chains == 1


def test_only_unit_of_a_retired_chain_can_be_drained():
    state = settled(retired(begun(((1,), (2,)), 3), 1))
    state = settled(stated(state, 2, GoalKind.DRAIN_UNIT, 1))
    assert chains_of(state.active) == [((3,), (2,)), ((2,),)]
    assert chains_of(settled(retired(state, 3, move=True, number=3)).active) == [((2,),)]


def with_returned_units(state, count, rng):
    known = {each.id for each in (*state.active.units, *state.registered)}
    for id_ in sorted({*range(1, count + 1)} - known):
        state = good(state, RegisterUnit(replace(unit(id_), incarnation=rng.randbytes(16))))
    return state


@pytest.mark.sized
@pytest.mark.parametrize("seed", sized((0, 140, 358, 459), range(40), range(1000)))
def test_moves_complete_after_random_failures(seed):
    rng = random.Random(seed)
    width = rng.randint(2, 3)
    chains = tuple(tuple(range(1 + n * width, 1 + (n + 1) * width)) for n in range(3))
    count = 3 * width + rng.randint(0, 2)
    state = begun(chains)
    for number in range(12):
        if rng.random() < 0.5:
            state = with_returned_units(state, count, rng)
        some = rng.choice(state.active.units).id
        if rng.random() < 0.2:
            request = retirement(some, move=rng.random() < 0.5, number=number)
            state, _ = apply(state, AddGoal(request))
        state = step(state, health(state, (some,) if rng.random() < 0.4 else ()))
        state = copied(state, lambda _: rng.random() < 0.7)
    for number in range(20, 26):
        state = settled(with_returned_units(state, count, rng))
        request = retirement(*retired_units(state.goals), move=True, number=number)
        state, _ = apply(state, AddGoal(request))
    assert not retirements(state.goals)
    opened = set(map(frozenset, state.active.open_segment.chains))
    assert [len(chain) for chain in opened] == [width] * state.wanted_chains
    assert set(map(frozenset, state.active.chains_from(0))) == opened

"""Plans for a change of the copies, in open, read-only and retired chains."""

import random

import pytest
from msgspec.structs import replace

from corfu.cluster.capacity import DiskSpace
from corfu.cluster.goals import GoalKind
from corfu.cluster.placement import UnitLocation
from corfu.sequencer.state.model import CloseUntil
from corfu.sequencer.state.replication_factor import copies_change
from corfu.sequencer.units.planner import run_ahead
from corfu.tools.recovery.forced_state import ClusterView
from tests.size import sized
from tests.unit.sequencer.state.states import LEADER, good, stated
from tests.unit.sequencer.units.planning import begun, chains_of, step, survey, with_copies_goal


def healthy(state, machines=range(99)):
    ids = sorted(unit.id for unit in (*state.active.units, *state.registered))
    locations = {id_: UnitLocation(str(machines[id_])) for id_ in ids}
    return replace(survey(), spares=state.registered, answering=frozenset(ids), locations=locations)


@pytest.mark.sized
def test_change_reaches_every_segment_of_open_full_and_retired_chains():
    for seed in range(sized(25, 100, 2000)):
        rng = random.Random(seed)
        count = rng.randint(2, 3)
        width, copies = rng.sample(range(1, 5), 2)
        chains = tuple(tuple(range(1 + n * width, 1 + (n + 1) * width)) for n in range(count))
        state = begun(chains, *range(count * width + 1, count * copies + rng.randint(1, 2)))
        found = healthy(state, rng.choices("abcd", k=20))
        outside = rng.sample(chains, rng.randrange(count))
        for chain in outside:
            if chain == outside[0] and rng.random() < 0.4:
                state = stated(state, 1, GoalKind.RETIRE_CHAIN, *chain)
            else:
                full = dict.fromkeys(chain, DiskSpace(1000, 0, 10))
                found = replace(found, spaces={**found.spaces, **full})
            state, _ = run_ahead(state, found, LEADER)
        least = rng.randint(1, copies)
        end, _ = run_ahead(with_copies_goal(state, copies, least), found, LEADER)
        assert copies_change(end) is None, seed
        assert {len(chain) for chain in end.active.chains_from(0)} == {copies}, seed
        assert (len(end.active.units), end.active.min_replicas) == (count * copies, least), seed
        assert len(end.active.open_segment.chains) == count - len(outside), seed


@pytest.mark.rule("surplus-leaves-last")
def test_surplus_unit_stays_until_the_segment_is_closed_and_the_others_answer():
    state = with_copies_goal(begun(((1, 2),)), 1, 1)
    found = healthy(state)
    assert chains_of(step(state, replace(found, doubtful=frozenset({1}))).active) == [((1, 2),)]
    state = step(step(state, found), found)
    state = good(state, CloseUntil(state.active.epoch, state.active.first_offset))
    state = step(state, replace(found, answering=frozenset({2})))
    assert chains_of(state.active) == [((1, 2),), ((1,),)]
    assert chains_of(step(state, found).active) == [((1,),)]


def test_fewer_copies_keep_the_chains_on_different_machines():
    state = with_copies_goal(begun(((1, 2), (3, 4))), 1, 1)
    assert chains_of(step(state, healthy(state, " abab")).active)[-1] == ((1,), (4,))


def test_forced_recovery_adopts_more_copies_that_the_survivor_has_missed():
    state = replace(begun(((1, 2, 3),)), wanted_replicas=1)
    assert (
        ClusterView(state, ()).recovered(state.replicas[0], 1 << 32, 0, skips=False).wanted_replicas
        == 3
    )

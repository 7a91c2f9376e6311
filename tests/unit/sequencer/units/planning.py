"""Test helpers: surveys of units, and the planner's steps applied to a state."""

from __future__ import annotations

from msgspec.structs import replace

from corfu.cluster.goals import GoalKind
from corfu.cluster.layout import Layout, Unit
from corfu.sequencer.state.model import (
    AddGoal,
    CloseUntil,
    LowerCopies,
    RecordRebuilt,
    RegisterUnit,
    ReplicaState,
)
from corfu.sequencer.units.planner import UnitSurvey, plan, rebuilds
from corfu.types import UnitId
from tests.unit.sequencer.replica_bench import incarnation
from tests.unit.sequencer.state.states import LEADER, activated, fresh, goal, good, unit


def survey(
    dead: tuple[int, ...] = (), spares: tuple[int, ...] = (), keep: tuple[int, ...] = ()
) -> UnitSurvey:
    gone = frozenset(UnitId(id_) for id_ in dead)
    drop = gone - {UnitId(id_) for id_ in keep}
    return UnitSurvey(gone, drop, tuple(unit(id_) for id_ in spares))


def registered(state: ReplicaState, *numbers: int) -> ReplicaState:
    for number in numbers:
        state = good(state, RegisterUnit(unit(number)))
    return state


def step(state: ReplicaState, found: UnitSurvey, window: int = 100) -> ReplicaState:
    return activated(state, plan(state, found, LEADER), window)


def chains_of(layout: Layout) -> list[tuple[tuple[UnitId, ...], ...]]:
    return [segment.chains for segment in layout.segments]


def rebuild_all(state: ReplicaState) -> ReplicaState:
    state = good(state, CloseUntil(state.active.epoch, state.active.first_offset))
    for task in rebuilds(state):
        place = (task.unit.id, task.unit.incarnation, task.reached, task.end)
        done = RecordRebuilt(state.active.epoch, *place, task.chains, task.chain)
        if task.reached < task.end:
            state = good(state, done)
    return state


def begun(members: tuple[tuple[int, ...], ...], *spares: int) -> ReplicaState:
    state = fresh(members)
    shortest = min(2, *(len(chain) for chain in members))
    state = replace(state, active=replace(state.active, min_replicas=shortest))
    return registered(activated(state), *spares)


def with_copies_goal(state: ReplicaState, *values: int) -> ReplicaState:
    """Return the state with a change of the copies whose scrub, if any, has ended."""
    change = replace(goal(1000 + state.last_epoch, GoalKind.SET_COPIES), parameters=values)
    return good(good(state, AddGoal(change)), LowerCopies(change.id))


def reborn(number: int) -> Unit:
    """Return the unit with this id after its folder was reformatted."""
    return replace(unit(number), incarnation=incarnation(200 + number))

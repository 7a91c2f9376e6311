"""Model of changes of the copies and `min_replicas`, on the real state machine and planner.

Units 1 and 2 store one entry, and unit 3 is a spare that may stop. One copy may be damaged without
anybody knowing. The operator makes two changes, of which the second may replace the first at any
step. The leader keeps no state, so each step may be that of a new leader.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from corfu.cluster.goals import GoalKind
from corfu.cluster.placement import UnitLocation
from corfu.sequencer.state import machine, replication_factor
from corfu.sequencer.state.model import (
    ActivateLayout,
    AddGoal,
    CloseUntil,
    LowerCopies,
    RecordRebuilt,
    ReplicaState,
)
from corfu.sequencer.units import planner
from tests.unit.sequencer.state.states import LEADER, ended, goal, sealing
from tests.unit.sequencer.units.planning import begun, survey

from .atomic import AtomicModel
from .planting import Patch

CHANGES = ((1, 1), (2, 1), (2, 2), (3, 3))
CHANGES_MAX = 2
LOCATIONS = {id_: UnitLocation(name) for id_, name in enumerate("aab", 1)}


class State(NamedTuple):
    replicated: ReplicaState
    intact: frozenset[int] = frozenset({1, 2})
    """The units that have an intact copy of offset 0."""
    asked: tuple[tuple[int, int], ...] = ()
    has_spare: bool = True


def is_scrubbed(state):
    """Rule `scrubbed-before-fewer`."""
    return len(_holders(state)) <= state.asked[-1][0] or state.intact >= _holders(state)


def _holders(state):
    return {*state.replicated.active.segments[0].chains[0]}


def _apply(state, command):
    after, _ = machine.apply(state.replicated, command)
    return state._replace(replicated=replace(after, history=()))


def _goal(state):
    return replace(goal(len(state.asked), GoalKind.SET_COPIES), parameters=state.asked[-1])


def _ask(values, state):
    state = state._replace(asked=(*state.asked, values))
    return _apply(state, AddGoal(_goal(state))) if len(state.asked) <= CHANGES_MAX else None


def _lower(state):
    return state.asked and is_scrubbed(state) and _apply(state, LowerCopies(_goal(state).id))


def _propose(state):
    known = state.replicated
    found = replace(
        survey(),
        spares=known.registered if state.has_spare else (),
        answering=frozenset(LOCATIONS),
        locations=LOCATIONS,
    )
    proposal = planner.plan(known, found, LEADER)
    if known.intent is None:
        return planner.changes(known, proposal) and _apply(state, proposal)
    pending = known.intent.layout
    is_same = replace(machine.successor(known, proposal), epoch=pending.epoch) == pending
    return not is_same and _apply(state, proposal)


def _activate(state):
    if state.replicated.intent is None:
        return None
    layout = state.replicated.intent.layout
    return _apply(state, ActivateLayout(layout.epoch, sealing(layout), layout.first_offset))


def _close(state):
    layout = state.replicated.active
    return _apply(state, CloseUntil(layout.epoch, layout.first_offset))


def _rebuild(state):
    for task in planner.rebuilds(state.replicated):
        place = (task.unit.id, task.unit.incarnation, task.start, task.end, 1, 0)
        state = _apply(state, RecordRebuilt(state.replicated.active.epoch, *place))
        return state._replace(intact=state.intact | {task.unit.id})
    return None


def _violation(state):
    known, layout = state.replicated, state.replicated.active
    chains = layout.open_segment.chains
    if state.intact.isdisjoint(_holders(state)):
        return "no unit of the chain has an intact copy"
    if len(_holders(state)) < min([2, *(copies for copies, _ in state.asked)]):
        return "the entry has fewer copies than the operator ever asked for"
    if not chains or len(chains[0]) < layout.min_replicas:
        return "no chain may take appends, although none has lost a unit"
    is_done = state.asked and not machine.active_goals(known, GoalKind.SET_COPIES)
    if is_done and (known.wanted_replicas, layout.min_replicas) != state.asked[-1]:
        return "the goal is done, but other values are in effect"
    return ""


def models():
    steps = {
        "operator": {f"asks for {each}": partial(_ask, each) for each in CHANGES},
        "leader": {
            "lowers the copies": _lower,
            "proposes": _propose,
            "activates": _activate,
            "closes": _close,
            "rebuilds": _rebuild,
            "ends the goal": lambda state: _apply(state, ended(len(state.asked), done=True)),
        },
        "unit 1": {
            "is damaged": lambda state: not state.asked and state._replace(intact=frozenset({2})),
            "is repaired": lambda state: state._replace(intact=state.intact | {1}),
        },
        "unit 3": {"stops": lambda state: not state.asked and state._replace(has_spare=False)},
    }
    return {"copies": AtomicModel("copies", State(begun(((1, 2),), 3)), steps, _violation)}


def lowered_without_scrub():
    """The surplus unit leaves although the remaining copy may be damaged."""
    return (Patch(sys.modules[__name__], "is_scrubbed", lambda _: True),)


def minimum_raised_at_once():
    """The new `min_replicas` applies before the chains have that many units."""

    def requested(state):
        return (replication_factor.copies_change(state) or state.active).min_replicas

    modules = (replication_factor, planner)
    return tuple(Patch(each, "open_chain_units_min", requested) for each in modules)


def done_with_pending_layout():
    """A goal ends while the layout of the goal that it replaced can still be activated."""
    return (Patch(replication_factor, "may_change", lambda _: False),)


COPIES_BUGS = {
    "copies-" + bug.__name__.replace("_", "-"): ("copies", bug)
    for bug in (lowered_without_scrub, minimum_raised_at_once, done_with_pending_layout)
}

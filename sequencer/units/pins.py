"""Pinned units: those whose place an operator has chosen, so that placement repair keeps it."""

from __future__ import annotations

from corfu.cluster.goals import GoalKind, GoalStatus
from corfu.sequencer.state.machine import still_holds
from corfu.sequencer.state.model import ReplicaState
from corfu.types import UnitId


def pinned_units(state: ReplicaState) -> frozenset[UnitId]:
    """Return the units that placement repair must not move (rule `operator-pins-units`).

    These are the units of an added chain while they still form a chain, and the incoming unit of a
    replacement until that is undone, or the unit leaves the layout.
    """
    goals = [record.goal for record in state.goals if record.status is GoalStatus.DONE]
    pinned = {
        id_
        for goal in goals
        if goal.kind is GoalKind.ADD_CHAIN and still_holds(state, goal)
        for id_ in goal.units
    }
    if replaced := [goal.units for goal in goals if goal.kind is GoalKind.REPLACE_UNIT]:
        # `left` is in order of departure, and a replacement is done when its outgoing unit leaves.
        order = {gone.unit: number for number, gone in enumerate(state.left)}
        pinned |= {new for old, new in replaced if order.get(new, -1) < order.get(old, 0)}
    return frozenset(pinned & {unit.id for unit in state.active.units})

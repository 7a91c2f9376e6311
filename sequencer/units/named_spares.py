"""The check of the spares that an operator has named for a chain. No I/O."""

from __future__ import annotations

from corfu.cluster.goals import Goal, GoalKind
from corfu.cluster.retirement import retired_units
from corfu.sequencer.state.goal_rules import active_goals
from corfu.sequencer.state.model import ReplicaState
from corfu.sequencer.state.retirement import newest_chains

from .assignment import best_assignment
from .planner import UnitSurvey


def placement_warning(state: ReplicaState, survey: UnitSurvey, goal: Goal) -> str | None:
    """Return a warning if other spares than those of a valid goal would overlap less.

    The goal is not refused, because of rule `operator-pins-units`.
    """
    if goal.kind is GoalKind.ADD_CHAIN:
        chain = list(goal.units)
    elif goal.kind is GoalKind.REPLACE_UNIT:
        old, new = goal.units
        peers = next((each for each in newest_chains(state) if old in each), ())
        chain = [*(id_ for id_ in peers if id_ != old and id_ not in state.drained), new]
    else:
        return None
    if any(id_ not in survey.locations for id_ in chain):
        return None
    taken = retired_units(state.goals).union(
        state.drained,
        (unit.id for unit in state.active.units),
        *(each.units for each in active_goals(state, *GoalKind)),
    )
    spares = [u.id for u in survey.spares if u.id in survey.locations and u.id not in taken]
    (best,) = best_assignment([chain], spares, survey.locations, lambda *_: None)
    if best == chain:
        return None
    better = " ".join(str(id_) for id_ in best if id_ in spares)
    return f"warning: copies will share a machine or zone; a better choice of spares is {better}"

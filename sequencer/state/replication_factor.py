"""The state machine's rules for SET_COPIES, which changes `wanted_replicas` and `min_replicas`.

More copies are wanted at once, and fewer only from `LowerCopies` on. `min_replicas` is part of the
layout, so it changes with an epoch. It never exceeds `wanted_replicas` in a new layout.
"""

from __future__ import annotations

from msgspec.structs import replace

from corfu.cluster.goals import CopiesChange, Goal, GoalKind, GoalRecord, GoalStatus
from corfu.cluster.layout import Layout
from corfu.config import CHAIN_UNITS_MAX
from corfu.types import Offset, UnitId

from .goal_rules import GoalRules, active_goals
from .model import ACCEPTED, ApplyResult, LowerCopies, ProposeLayout, ReplicaState, rejected


def copies_change(state: ReplicaState) -> CopiesChange | None:
    """Return the change of the active SET_COPIES goal; None if there is none."""
    goals = active_goals(state, GoalKind.SET_COPIES)
    assert len(goals) <= 1
    return CopiesChange(*goals[0].parameters) if goals else None


def units_of_longer_chains(layout: Layout, copies: int) -> frozenset[UnitId]:
    """Return the units of the chains, in any segment, that have more than `copies` units."""
    chains = layout.chains_from(Offset(0))
    return frozenset(id_ for chain in chains if len(chain) > copies for id_ in chain)


def open_chain_units_min(state: ReplicaState) -> int:
    """Return how many units a chain needs to be in the next open segment."""
    change = copies_change(state)
    current = state.active.min_replicas
    return current if change is None else min(current, change.min_replicas)


def next_min_replicas(state: ReplicaState, proposal: ProposeLayout) -> int:
    """Return the `min_replicas` of a proposed layout (rule `minimum-rises-last`).

    Closed segments count too, because a chain outside the open segment must be able to return.
    """
    change = copies_change(state)
    if change is not None and all(
        len(chain) >= change.min_replicas
        for chains in (*proposal.chains_below, proposal.open_chains)
        for chain in chains
        if chain
    ):
        return change.min_replicas
    return open_chain_units_min(state)


def lower_copies(state: ReplicaState, command: LowerCopies) -> tuple[ReplicaState, ApplyResult]:
    """Apply LowerCopies."""
    for goal in active_goals(state, GoalKind.SET_COPIES):
        if goal.id == command.id:
            return replace(state, wanted_replicas=CopiesChange(*goal.parameters).copies), ACCEPTED
    return rejected(state, "the goal is not active")


class CopiesRules(GoalRules):
    """The rules of SET_COPIES. A new goal replaces the active one."""

    def problem(self, _state: ReplicaState, goal: Goal) -> str | None:
        """Return why the goal's numbers are invalid; None if they are valid."""
        if goal.units or goal.replica or goal.replaced or len(goal.parameters) != 2:
            return "it must name the copies and min_copies, and nothing else"
        copies, least = goal.parameters
        if not 1 <= copies <= CHAIN_UNITS_MAX:
            return f"the number of copies must be from 1 to {CHAIN_UNITS_MAX}, not {copies}"
        if not 1 <= least <= copies:
            return f"min_copies must be from 1 to the number of copies ({copies}), not {least}"
        return None

    def on_added(self, state: ReplicaState, goal: Goal, /) -> ReplicaState:
        """Record the previous values, cancel an earlier change, and raise `wanted_replicas`."""
        *earlier, added = state.goals
        assert added.goal == goal
        copies, least = goal.parameters
        previous_least = min(state.active.min_replicas, state.wanted_replicas)
        stored = replace(goal, parameters=(copies, least, state.wanted_replicas, previous_least))
        goals = [each for each in earlier if each.goal.kind is not goal.kind]
        # The previous change stays known, for a command that waits for it or undoes it.
        for each in [each for each in earlier if each.goal.kind is goal.kind][-1:]:
            replaced = GoalRecord(each.goal, GoalStatus.CANCELLED, f"replaced by the {goal}")
            goals.append(replaced if each.status is GoalStatus.ACTIVE else each)
        goals.append(replace(added, goal=stored))
        wanted = max(state.wanted_replicas, copies)
        return replace(state, goals=tuple(goals), wanted_replicas=wanted)

    def is_reached(self, state: ReplicaState, goal: Goal) -> bool:
        """Return True if both values are in effect in all segments.

        Unless the goal adds copies, a chain may be short: lowering the values is the remedy for a
        cluster that has lost units.
        """
        change = CopiesChange(*goal.parameters)
        shortest = change.copies if change.copies > change.previous_copies else 1
        chains = filter(None, state.active.chains_from(Offset(0)))
        has_copies = all(shortest <= len(chain) <= change.copies for chain in chains)
        return has_copies and _has_values(state, goal) and not may_change(state)

    def still_holds(self, state: ReplicaState, goal: Goal) -> bool:
        """Return True if the cluster has the goal's values, and keeps them."""
        return copies_change(state) is None and _has_values(state, goal)

    def cancel_problem(self, _state: ReplicaState, record: GoalRecord) -> str | None:
        """Refuse, because returning to the previous values needs the checks of a new goal."""
        change = CopiesChange(*record.goal.parameters)
        return (
            f"set the previous values instead: corfu chain copies {change.previous_copies} "
            f"--min-copies {change.previous_min_replicas}"
        )


def may_change(state: ReplicaState) -> bool:
    """Return True if a layout is pending, which may have been planned for a replaced goal."""
    return state.intent is not None


def _has_values(state: ReplicaState, goal: Goal) -> bool:
    return (state.wanted_replicas, state.active.min_replicas) == goal.parameters[:2]

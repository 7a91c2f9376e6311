"""Queries for goals, and the interface between the state machine and one kind of goal."""

from __future__ import annotations

from abc import ABC, abstractmethod

from corfu.cluster.goals import Goal, GoalKind, GoalRecord, GoalStatus
from corfu.types import GoalId

from .model import ReplicaState


def goal_record(state: ReplicaState, id_: GoalId) -> GoalRecord | None:
    """Return the record of a goal; None if it is unknown."""
    return next((record for record in state.goals if record.goal.id == id_), None)


def active_goals(state: ReplicaState, *kinds: GoalKind) -> tuple[Goal, ...]:
    """Return the active goals of these kinds, in order of submission."""
    return tuple(
        record.goal
        for record in state.goals
        if record.status is GoalStatus.ACTIVE and record.goal.kind in kinds
    )


class GoalRules(ABC):
    """The state machine's rules for one kind of goal. All methods are pure functions."""

    @abstractmethod
    def problem(self, state: ReplicaState, goal: Goal) -> str | None:
        """Return why a new goal is malformed or invalid in this state; None if it is valid."""

    def on_added(self, state: ReplicaState, _goal: Goal, /) -> ReplicaState:
        """Return the state with the immediate effects of a goal that was just recorded."""
        return state

    @abstractmethod
    def is_reached(self, state: ReplicaState, goal: Goal) -> bool:
        """Return True if an active goal may end as done."""

    def still_holds(self, state: ReplicaState, goal: Goal) -> bool:
        """Return True if repeating a completed goal has nothing to do."""
        return self.is_reached(state, goal)

    @abstractmethod
    def cancel_problem(self, state: ReplicaState, record: GoalRecord) -> str | None:
        """Return why an active or completed goal cannot be cancelled; None if it can."""

    def on_cancelled(self, state: ReplicaState, _record: GoalRecord, /) -> ReplicaState:
        """Return the state without the effects of a goal that is being cancelled."""
        return state

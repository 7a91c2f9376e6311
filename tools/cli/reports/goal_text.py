"""Goals and their progress as text and JSON. No I/O."""

from __future__ import annotations

from collections.abc import Callable

from corfu.cluster.goals import (
    REPLICA_GOAL_KINDS,
    CopiesChange,
    Goal,
    GoalKind,
    GoalRecord,
    GoalStatus,
)
from corfu.messages import StatusIs
from corfu.tools.cli.reports.retirement_text import move_progress


def _membership_progress(status: StatusIs, goal: Goal) -> str | None:
    members = [each.replica for each in status.replicas]
    if goal.replica is not None and goal.replica.id not in members:
        return f"waiting for replica {goal.replica.id} to copy the state"
    if goal.replaced in members:
        return f"waiting until the replicas and clients no longer need replica {goal.replaced}"
    return None


def _copies_progress(status: StatusIs, goal: Goal) -> str | None:
    copies = CopiesChange(*goal.parameters).copies
    if copies < status.wanted_replicas:
        return "the units are scrubbing their entries"
    missing = copies * status.wanted_chains - len(
        {u.unit for u in status.units} - {*status.drained}
    )
    return f"waiting for spares: {missing} more" if missing > 0 and not status.rebuilds else None


_PROGRESS: dict[GoalKind, Callable[[StatusIs, Goal], str | None]] = {
    GoalKind.SET_COPIES: _copies_progress,
    GoalKind.RETIRE_CHAIN: move_progress,
    **dict.fromkeys(REPLICA_GOAL_KINDS, _membership_progress),
}
"""The progress texts of single goal kinds. With None, the general text is shown."""


def progress(status: StatusIs) -> str:
    """Describe briefly which reconfiguration step the cluster is at."""
    if status.pending_epoch is not None:
        return f"epoch {status.pending_epoch} is being activated"
    for each in status.rebuilds:
        if each.reached < each.end:
            percent = 100 * (each.reached - each.start) // (each.end - each.start)
            return f"unit {each.unit} is copying old entries: {percent} %"
    return f"epoch {status.layout.epoch}: waiting for the next layout change"


def goal_progress(status: StatusIs, goal: Goal) -> str:
    """Describe briefly how far an active goal is."""
    describe = _PROGRESS.get(goal.kind)
    return progress(status) if describe is None else describe(status, goal) or progress(status)


def outcome_text(record: GoalRecord) -> str:
    """Describe the status of a goal."""
    match record.status:
        case GoalStatus.ACTIVE:
            return f"the {record.goal} is in progress"
        case GoalStatus.DONE:
            return f"done: the {record.goal} ({record.detail})"
        case GoalStatus.CANCELLED:
            return f"cancelled: the {record.goal}"


def goal_as_json(record: GoalRecord) -> dict[str, object]:
    """Return a goal as JSON values."""
    return {
        "id": record.goal.id.hex(),
        "kind": record.goal.kind.name.lower(),
        "units": list(record.goal.units),
        **_replica_json(record.goal),
        **_parameters_json(record.goal),
        "status": record.status.name.lower(),
        "detail": record.detail or None,
    }


def _parameters_json(goal: Goal) -> dict[str, object]:
    if goal.kind is GoalKind.SET_COPIES:
        return CopiesChange(*goal.parameters)._asdict()
    return {"move": any(goal.parameters)} if goal.kind is GoalKind.RETIRE_CHAIN else {}


def _replica_json(goal: Goal) -> dict[str, object]:
    if goal.kind is GoalKind.REMOVE_REPLICA:
        return {"replica": goal.replaced}
    if goal.replica is None:
        return {}
    return {"replica": goal.replica.id, "replaced": goal.replaced or None}

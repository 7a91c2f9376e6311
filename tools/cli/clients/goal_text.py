"""Goals and their progress as text and JSON. No I/O."""

from __future__ import annotations

from corfu.goals import Goal, GoalRecord, GoalStatus
from corfu.messages import StatusIs


def progress(status: StatusIs) -> str:
    """Describe briefly which reconfiguration step the cluster is at."""
    if status.pending_epoch is not None:
        return f"epoch {status.pending_epoch} is being activated"
    for each in status.rebuilds:
        if each.reached < each.end:
            percent = 100 * (each.reached - each.start) // (each.end - each.start)
            return f"unit {each.unit} is copying old entries: {percent} %"
    return f"epoch {status.layout.epoch}: waiting for the next layout change"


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
        "status": record.status.name.lower(),
        "detail": record.detail or None,
    }


def _replica_json(goal: Goal) -> dict[str, object]:
    if goal.replica is None:
        return {}
    return {"replica": goal.replica.id, "replaced": goal.replaced}

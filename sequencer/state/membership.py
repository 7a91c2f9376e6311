"""The state machine's rules for the set of replicas, and for the goals that change it.

The effect of a change on votes, terms and slots is handled in `paxos/`. Source: Lamport, Malkhi,
Zhou, Reconfiguring a State Machine (2010), section 2: the membership is part of the state, and the
replicas as of one slot choose the next.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from corfu.cluster.goals import (
    NO_REPLICA,
    REPLICA_GOAL_KINDS,
    Goal,
    GoalKind,
    GoalRecord,
    GoalStatus,
)
from corfu.cluster.layout import Replica
from corfu.types import NO_INCARNATION, ReplicaId

from .goal_rules import GoalRules, active_goals
from .model import (
    ACCEPTED,
    AddReplica,
    ApplyResult,
    MoveReplica,
    RemoveReplica,
    ReplaceReplica,
    ReplicaState,
    rejected,
)

REPLICAS_MAX = 7
"""Maximum number of replicas: five, and two that are added before others are removed."""

REMOVED_MAX = 64
"""Maximum number of former replicas that are remembered, to tell them of their removal."""

MembershipChange = AddReplica | RemoveReplica | ReplaceReplica


def find_replica(state: ReplicaState, id_: ReplicaId) -> Replica | None:
    """Return the replica with this id; None if the cluster has none."""
    return next((replica for replica in state.replicas if replica.id == id_), None)


def _find_removable(state: ReplicaState, id_: ReplicaId) -> Replica | None:
    """Return the replica or the vacancy with this id; None if there is neither."""
    return next((each for each in (*state.replicas, *state.vacancies) if each.id == id_), None)


def is_listed(replicas: Iterable[Replica], one: Replica | None) -> bool:
    """Return True if `one` is among `replicas`, comparing id and incarnation but not address."""
    return one is not None and any(
        (each.id, each.incarnation) == (one.id, one.incarnation) for each in replicas
    )


def is_only_replica(state: ReplicaState, id_: ReplicaId) -> bool:
    """Return True if the cluster consists of this replica alone."""
    return [replica.id for replica in state.replicas] == [id_]


def _was_admitted(state: ReplicaState, replica: Replica | None) -> bool:
    return is_listed((*state.replicas, *state.removed), replica)


def joining_replicas(state: ReplicaState) -> list[Replica]:
    """Return the replicas that active goals will admit. They learn chosen values meanwhile."""
    named = (goal.replica for goal in active_goals(state, *REPLICA_GOAL_KINDS))
    return [each for each in named if each is not None and not _was_admitted(state, each)]


# Commands.


def change_membership(
    state: ReplicaState, command: MembershipChange
) -> tuple[ReplicaState, ApplyResult]:
    """Apply AddReplica, RemoveReplica or ReplaceReplica."""
    old = None
    if not isinstance(command, AddReplica):
        old = _find_removable(state, command.old)
        if old is None or old.incarnation != command.incarnation:
            reason = f"replica {command.old} is not a member, or has another incarnation"
            return rejected(state, reason)
    new = None if isinstance(command, RemoveReplica) else command.new
    problem = _change_problem(state, old, new) or _cancellation(state, command)
    if problem is not None:
        return rejected(state, problem)
    replicas = [each for each in (*state.replicas, new) if each is not None and each != old]
    replicas.sort(key=lambda replica: replica.id)
    removed = state.removed
    if old in state.vacancies:
        removed = tuple(each for each in removed if each != old)
    elif old is not None:
        removed = (*removed, old)[-REMOVED_MAX:]
    assert replicas
    return replace(state, replicas=tuple(replicas), removed=removed), ACCEPTED


def _change_problem(state: ReplicaState, old: Replica | None, new: Replica | None) -> str | None:
    """Return why one command cannot remove `old` and admit `new`; None if it can."""
    others = [replica for replica in state.replicas if replica != old]
    if not others:
        # Once it stepped down, no replica would be left to tell a new one what was chosen.
        return "the only replica cannot be removed: add another one first"
    if new is None:
        return None
    if len(others) >= REPLICAS_MAX:
        return f"a cluster has at most {REPLICAS_MAX} replicas: remove one first"
    # Require a new id and a new incarnation, so that no vote, ballot or message of a removed or
    # reformatted replica is ever mistaken for the new replica's.
    known = (*state.replicas, *state.removed)
    if any(new.id == replica.id or new.incarnation == replica.incarnation for replica in known):
        return f"replica id {new.id}, or its incarnation, was used before: use a new id"
    if any(new.address == replica.address for replica in others):
        return f"another member is at {new.address}"
    return None


def _cancellation(state: ReplicaState, command: MembershipChange) -> str | None:
    """Return a rejection reason if the command's goal has been cancelled; else None."""
    if isinstance(command, RemoveReplica):
        statuses = {each.status for each in state.goals if each.goal.replaced == command.old}
        reason = f"replica {command.old} is no longer being removed"
    else:
        statuses = {each.status for each in state.goals if each.goal.replica == command.new}
        reason = f"replica {command.new.id} is no longer being added as a member"
    return reason if statuses == {GoalStatus.CANCELLED} else None


def move_replica(state: ReplicaState, command: MoveReplica) -> tuple[ReplicaState, ApplyResult]:
    """Apply MoveReplica."""
    old = find_replica(state, command.replica)
    if old is None or old.incarnation != command.incarnation:
        return rejected(
            state, f"replica {command.replica} is not a member, or has another incarnation"
        )
    if any(other.address == command.address for other in state.replicas if other != old):
        return rejected(state, f"another member is at {command.address}")
    moved = replace(old, address=command.address)
    replicas = tuple(moved if replica == old else replica for replica in state.replicas)
    return replace(state, replicas=replicas), ACCEPTED


# Goals.


def next_change(state: ReplicaState, goal: Goal) -> MembershipChange | None:
    """Return the next command of a goal; None if all its commands are applied."""
    old = _find_removable(state, goal.replaced)
    if goal.replica is None or _was_admitted(state, goal.replica):
        return None if old is None else RemoveReplica(old.id, old.incarnation)
    old = old or next(iter(state.vacancies), None)
    if old is None or is_only_replica(state, old.id):
        # An only replica is removed by a second command, once its successor votes.
        return AddReplica(goal.replica)
    return ReplaceReplica(old.id, old.incarnation, goal.replica)


class PlannedChange(NamedTuple):
    """A command that an active goal still needs, its result, and the state after it."""

    goal: Goal
    command: MembershipChange
    state: ReplicaState
    result: ApplyResult


def planned_changes(state: ReplicaState) -> Iterator[PlannedChange]:
    """Yield the remaining commands of the active goals, in the order of their submission."""
    for goal in active_goals(state, *REPLICA_GOAL_KINDS):
        while (command := next_change(state, goal)) is not None:
            state, result = change_membership(state, command)
            yield PlannedChange(goal, command, state, result)
            if not result.accepted:
                break


class MembershipRules(GoalRules):
    """The rules of ADD_REPLICA, REMOVE_REPLICA and REPLACE_REPLICA."""

    def problem(self, state: ReplicaState, goal: Goal) -> str | None:
        """Return why the goal is invalid after all active ones; None if it is valid."""
        new = goal.replica
        if goal.units or goal.parameters or (new is None) != (goal.kind is GoalKind.REMOVE_REPLICA):
            return "it names units, or no replica"
        if new is not None and (new.id == NO_REPLICA or new.incarnation == NO_INCARNATION):
            return "the new replica has no id, or no incarnation"
        planned = [state, *(change.state for change in planned_changes(state))][-1]
        if goal.kind is GoalKind.ADD_REPLICA:
            if goal.replaced != NO_REPLICA:
                return "an addition names no replica to remove"
            return _change_problem(planned, None, new)
        if _find_removable(state, goal.replaced) is None:
            return f"replica {goal.replaced} is not a member"
        old = _find_removable(planned, goal.replaced)
        if old is None:
            return f"replica {goal.replaced} is being removed or replaced already"
        is_added_first = new is not None and is_only_replica(planned, old.id)
        return _change_problem(planned, None if is_added_first else old, new)

    def is_reached(self, state: ReplicaState, goal: Goal) -> bool:
        """Return True if the goal's commands are applied, and the active layout shows them."""
        published = state.active.replicas
        return (
            next_change(state, goal) is None
            and is_listed(published, goal.replica) == is_listed(state.replicas, goal.replica)
            and all(each.id != goal.replaced for each in published)
        )

    def still_holds(self, state: ReplicaState, goal: Goal) -> bool:
        """Return True if the new replica is still a member, or the removed one is none."""
        if goal.replica is None:
            return _find_removable(state, goal.replaced) is None
        return is_listed(state.replicas, goal.replica)

    def cancel_problem(self, state: ReplicaState, record: GoalRecord) -> str | None:
        """Refuse to cancel a goal after its first command."""
        if record.status is not GoalStatus.ACTIVE:
            return "it is done"
        if _was_admitted(state, record.goal.replica):
            return "the new replica is a member already"
        if next_change(state, record.goal) is None:
            return "the replica is removed already"
        return None

"""What each admin change overwrites. Two changes conflict only if they share such a subject."""

from __future__ import annotations

from collections.abc import Iterable

from corfu.cluster.goals import NO_REPLICA, Goal, GoalKind
from corfu.messages import (
    ChooseArchiveCopies,
    CreateKey,
    MarkGateway,
    Message,
    MoveArchive,
    ReleaseTable,
    RemoveGroup,
    RequireKeys,
    ResetGroup,
    RevokeKey,
    SetArchive,
    SetGoal,
    SetMaintenance,
    SetRetention,
    SetStreamPolicy,
    Transfer,
)
from corfu.messages.overloads import SetArchivePlacement, SetIdleArchive
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.policies import state_of

_COUNT_MAX, _LENGTH_MAX = 256, 300
"""Bounds for a request that its handler has not validated yet."""

_ARCHIVE_SETTINGS = (
    *(SetArchive, SetIdleArchive, SetArchivePlacement),
    *(ChooseArchiveCopies, MoveArchive),
)


def subjects_of(message: Message, directory: Directory) -> tuple[str, ...]:
    """Return the subjects of a change, as errors name them. They are stored, so never reword one.

    Trims, deletions and erasures have none: they name offsets, so their order does not matter.
    """
    subjects = list(_subjects(message, directory))[:_COUNT_MAX]
    return tuple(each[:_LENGTH_MAX] for each in subjects)


def _subjects(message: Message, directory: Directory) -> Iterable[str]:
    match message:
        case SetGoal(goal=goal):
            return _goal_subjects(goal)
        case SetMaintenance(units=units):
            return (f"the maintenance of unit {id_}" for id_ in units)
        case Transfer():
            return ["the leader"]
        case SetRetention():
            return ["the retention"]
        case SetStreamPolicy(change=change):
            # Deletions and the archive's worker store the present policy again.
            is_same = change.policy == state_of(directory, change.stream).policy
            return [] if is_same else [f"the retention of stream {change.stream}"]
        case ResetGroup(name=name) | RemoveGroup(name=name):
            return [f"the group {name}"]
        case ReleaseTable(table=table):
            return [f"the readers of stream {table}"]
        case CreateKey(label=label) | RevokeKey(label=label) | MarkGateway(label=label):
            return [f"the key {label.partition('@')[0]}"]
        case RequireKeys():
            return ["whether keys are required"]
        case _:
            return ["the archive's settings"] if isinstance(message, _ARCHIVE_SETTINGS) else []


def _goal_subjects(goal: Goal) -> list[str]:
    if goal.kind is GoalKind.SET_COPIES:
        return ["the number of copies"]
    replicas = goal.replaced, NO_REPLICA if goal.replica is None else goal.replica.id
    units = [f"unit {id_}" for id_ in goal.units]
    return units + [f"replica {id_}" for id_ in replicas if id_ != NO_REPLICA]

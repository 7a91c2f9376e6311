"""Applies a chosen command to the state or the directory, and enforces the rules that span both."""

from __future__ import annotations

from msgspec.structs import replace

from corfu.cluster.features import ClusterFeature
from corfu.cluster.goals import Goal
from corfu.cluster.skips import SKIP_END_MAX, first_number
from corfu.messages import ChainLoss
from corfu.types import Offset, Slot

from .archive import CommitCut, ConfigureArchive, RaiseLogStart, capped_trim_mark
from .chain_loss import lose_offsets
from .directory import CreateStreams, Directory, DirectoryCommand
from .groups import fence_floor, raise_fence_floor
from .guarded import AddGuarded
from .history_bounds import CreateStreamsAt, record_creations
from .machine import apply, drains_departed_unit, losses_of
from .model import (
    ACCEPTED,
    ActivateLayout,
    AddGoal,
    ApplyResult,
    Command,
    LoseOffsets,
    OpenChains,
    ProposeWithSkip,
    RaiseTrimMark,
    ReplicaState,
    rejected,
)
from .older_ranges import forget_older_ranges, record_older_ranges
from .policies import exempt_earlier_deletions, reveal
from .wiped_servers import ForgetServers


def apply_command(  # noqa: C901 - one case each
    state: ReplicaState, directory: Directory, slot: Slot, command: Command
) -> tuple[ReplicaState, ApplyResult]:
    """Return the state after the command chosen at `slot`. The directory is changed in place."""
    match command:
        case LoseOffsets(loss):
            return _lose_offsets(state, directory, loss)
        case ActivateLayout():
            return _activate(state, directory, command)
        case ProposeWithSkip(first_offset=first_offset):
            # Higher fences are harmless, so this need not depend on the result.
            raise_fence_floor(directory, first_number(min(first_offset, SKIP_END_MAX)))
        case AddGoal(goal) if reason := _drain_refusal(state, directory, goal):
            return rejected(state, reason)
        case RaiseTrimMark(mark):
            command = RaiseTrimMark(capped_trim_mark(directory, mark))
        case RaiseLogStart(mark):
            command = RaiseLogStart(min(mark, state.closed_until))
        case CommitCut() if command.losses != losses_of(state):
            # Readers may have been told that an entry of this cut is lost (rule `lost-stays-lost`).
            return rejected(state, "offsets were declared lost after the cut's entries were read")
        case ConfigureArchive():
            command = replace(command, trim_mark=state.trim_mark)
        case AddGuarded(start=start):
            command = replace(command, start=max(start, state.closed_until))
        case CreateStreams(names):
            reveal(directory, names)
        case ForgetServers(units):
            spares = (unit for unit in state.registered if (unit.id, unit.incarnation) not in units)
            state = replace(state, registered=tuple(spares))
            # A spare can return under the same incarnation, and a purge must then wait for it.
            left = (folder for folder in units if state.left_unit(*folder) is not None)
            command = replace(command, units=tuple(left))
        case _:
            pass
    if not isinstance(command, DirectoryCommand):
        return apply(state, command)
    return _execute(state, directory, slot, command)


def has_skipped(state: ReplicaState, directory: Directory, until: Offset) -> bool:
    """Return True if the active epoch and the fences are as after a skip to `until`."""
    return state.active.first_offset >= until and fence_floor(directory) >= first_number(until)


def _execute(
    state: ReplicaState, directory: Directory, slot: Slot, command: DirectoryCommand
) -> tuple[ReplicaState, ApplyResult]:
    last_id = directory.last_id
    refusal = directory.execute(slot, command)
    start = command.start if isinstance(command, CreateStreamsAt) else Offset(0)
    record_creations(directory, last_id, max(start, state.closed_until))
    if isinstance(command, OpenChains):
        exempt_earlier_deletions(directory)
    return (state, ACCEPTED) if refusal is None else rejected(state, refusal)


def _drain_refusal(state: ReplicaState, directory: Directory, goal: Goal) -> str | None:
    """Refuse the drain of a departed unit in a log before version 11, as its replicas did."""
    if directory.is_enabled(ClusterFeature.RELEASE_0_6) or not drains_departed_unit(state, goal):
        return None
    return f"unit {goal.units[0]} left the layout: to drain it, first run corfu sequencer upgrade"


def _activate(
    state: ReplicaState, directory: Directory, command: ActivateLayout
) -> tuple[ReplicaState, ApplyResult]:
    after, outcome = apply(state, command)
    if outcome.accepted:
        record_older_ranges(state, after, directory)
    return after, outcome


def _lose_offsets(
    state: ReplicaState, directory: Directory, loss: ChainLoss
) -> tuple[ReplicaState, ApplyResult]:
    after, outcome = lose_offsets(state, loss)
    if outcome.accepted:
        # A loss empties the history if that is no proof any more.
        if after.history and after.active.epoch != state.active.epoch:
            record_older_ranges(state, after, directory)
        forget_older_ranges(after, directory, loss.resuming)
    return after, outcome

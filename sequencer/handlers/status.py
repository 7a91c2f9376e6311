"""Replies that any replica builds from its local state: status, layout and epoch history."""

from __future__ import annotations

from corfu.cluster.placement import Chain
from corfu.messages import (
    EpochReason,
    EpochTime,
    HistoryIs,
    LayoutIs,
    LayoutWithheld,
    RebuildStatus,
    Register,
    Registered,
    ReplicaRole,
    ReplicaStatus,
    StatusIs,
)
from corfu.sequencer.paxos.context import PaxosPhase
from corfu.sequencer.paxos.node import PaxosNode
from corfu.sequencer.paxos.storage import EpochHistory
from corfu.sequencer.state.departures import wiped_units
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.model import (
    HISTORY_MAX,
    ReplicaState,
)
from corfu.sequencer.units.planner import RebuildTask, rebuilds
from corfu.sequencer.units.tracker import UnitTracker
from corfu.types import (
    Address,
    Epoch,
    Offset,
    ReplicaId,
    RequestId,
    UnitId,
)

LOST_SHOWN_MAX = 2_000
"""Maximum number of lost offset ranges in one reply."""

GONE_SHOWN_MAX = 100
"""Maximum number of departed units in one reply."""

_ROLES = {
    PaxosPhase.FOLLOWING: ReplicaRole.FOLLOWS,
    PaxosPhase.IN_DOUBT: ReplicaRole.IN_DOUBT,
    PaxosPhase.LEADING: ReplicaRole.LEADS,
}


def status_of(
    request: RequestId,
    paxos: PaxosNode,
    directory: Directory,
    tracker: UnitTracker,
    tail: Offset | None,
    log_start: Offset,
    now: float,
    targets: tuple[Chain, ...] = (),
) -> StatusIs:
    """Return this replica's status; `tail` is None unless it grants tokens."""
    state = paxos.state
    return StatusIs(
        request=request,
        replica=paxos.id,
        incarnation=paxos.incarnation,
        role=_ROLES.get(paxos.phase, ReplicaRole.ELECTING),
        votes=paxos.votes,
        granting=tail is not None,
        ballot=paxos.ballot,
        leader=paxos.leader,
        leader_heard_ms=None if paxos.leader is None else _leader_heard_ms(paxos, now),
        chosen_until=paxos.chosen_until,
        applied=paxos.applied,
        snapshot=paxos.snapshot,
        layout=state.active,
        pending_epoch=state.intent.layout.epoch if state.intent is not None else None,
        tail=tail,
        reserved_until=state.reserved_until,
        closed_until=state.closed_until,
        trim_mark=log_start,
        lost=state.lost[:LOST_SHOWN_MAX],
        units=tuple(tracker.status(unit, now) for unit in (*state.active.units, *state.registered)),
        gone=_gone(state, directory),
        replicas=tuple(
            ReplicaStatus(
                member.id, member.incarnation, member.address, _heard_ms(paxos, member.id, now)
            )
            for member in state.replicas
        ),
        wanted_chains=state.wanted_chains,
        wanted_replicas=state.wanted_replicas,
        rebuilds=tuple(_rebuild_status(each, state.trim_mark) for each in rebuilds(state, targets)),
        goals=state.goals,
        drained=state.drained,
    )


def history_of(request: RequestId, state: ReplicaState) -> HistoryIs:
    """Return the retained history of activated layouts."""
    active = () if state.activated is None else (state.activated,)
    return HistoryIs(request, (*state.history, *active))


def _gone(state: ReplicaState, directory: Directory) -> tuple[UnitId, ...]:
    """Return the units that have left, and are not in the layout, spares, or declared wiped."""
    known = {unit.id for unit in (*state.active.units, *state.registered)}
    last = {gone.unit: gone.incarnation for gone in state.left}
    existing = {id_ for id_, _ in last.items() - wiped_units(directory)}
    # Only those that are not drained are problems, so the limit must not hide them.
    shown = sorted(existing - known, key=lambda id_: (id_ in state.drained, id_))[:GONE_SHOWN_MAX]
    return tuple(sorted(shown))


def _leader_heard_ms(paxos: PaxosNode, now: float) -> int:
    if paxos.leader == paxos.id:
        return 0
    return max(0, round((now - paxos.leader_heard_at) * 1000))


def _rebuild_status(task: RebuildTask, trim_mark: Offset) -> RebuildStatus:
    """Return a rebuild's progress without the trimmed offsets. Its range is never empty."""
    start = max(task.start, min(trim_mark, Offset(task.end - 1)))
    return RebuildStatus(task.unit.id, start, task.end, max(start, task.reached))


def _heard_ms(paxos: PaxosNode, replica: ReplicaId, now: float) -> int | None:
    if replica == paxos.id:
        return 0
    heard = paxos.heard_at.get(replica)
    return None if heard is None else max(0, round((now - heard) * 1000))


# Replies to clients and units.


def layout_is(
    request: RequestId,
    state: ReplicaState,
    log_start: Offset,
    leader: Address | None,
    *,
    newer_than: Epoch,
    is_withheld: bool,
) -> LayoutIs:
    """Return the offset marks and, if it is newer than `newer_than`, the activated layout."""
    # Only activated layouts: an intent that clients used could still be replaced by another.
    layout = state.activated
    known = layout is not None and layout.epoch > newer_than
    return (LayoutWithheld if is_withheld else LayoutIs)(
        request,
        layout.epoch if layout is not None else Epoch(0),
        layout if known else None,
        leader,
        log_start,
        state.closed_until,
        state.lost[:LOST_SHOWN_MAX],
    )


def registered(message: Register, state: ReplicaState, *, elsewhere: bool) -> Registered:
    """Return the reply to a unit's registration.

    `elsewhere` indicates that the unit still replies at another address than the one it claims.
    """
    unit = message.unit
    gone = state.left_unit(unit.id, unit.incarnation)
    return Registered(
        message.request,
        state.active.epoch,
        state.listed(unit) is not None,
        elsewhere,
        gone is not None,
        None if gone is None else gone.bound,
        tuple(replica.address for replica in state.replicas),
    )


# Activation times of epochs, kept only for operators.

_LEARNING_S = 10.0
"""For this long after its start, a replica may learn of epochs that are already old."""


class EpochTimes:
    """When recent epochs became active and, for those that this replica created, why."""

    def __init__(self, active: Epoch, now: float) -> None:
        """Start at the epoch `active`, whose activation time is unknown."""
        self._active = active
        self._began_at = now
        self._times: dict[Epoch, float] = {}
        self.reasons: tuple[EpochReason, ...] = ()

    def restore(self, past: EpochHistory, began: float) -> None:
        """Load a stored history. `began` is the Unix epoch on this process's clock."""
        self._times = {epoch: began + at for epoch, at in past.times.items()}
        self.reasons = tuple(EpochReason(epoch, text) for epoch, text in past.reasons.items())

    def export(self, began: float) -> EpochHistory:
        """Return the history to store. `began` is the Unix epoch on this process's clock."""
        return EpochHistory(
            {epoch: at - began for epoch, at in self._times.items()},
            {each.epoch: each.text for each in self.reasons},
        )

    def record_reason(self, epoch: Epoch, reason: str) -> None:
        """Record why this process created an epoch."""
        self.reasons = (*self.reasons, EpochReason(epoch, reason))[-HISTORY_MAX:]

    def observe(self, active: Epoch, now: float, *, own: bool) -> None:
        """Record the time if a new epoch is active; `own` means this process just created it."""
        if active == self._active:
            return
        self._active = active
        if own or now - self._began_at >= _LEARNING_S:
            self._times[active] = now
            if len(self._times) > HISTORY_MAX:
                del self._times[next(iter(self._times))]

    def to_messages(self, now: float) -> tuple[EpochTime, ...]:
        """Return how long ago each epoch was activated, in ascending order of epoch."""
        return tuple(
            EpochTime(epoch, max(0, round((now - at) * 1000))) for epoch, at in self._times.items()
        )

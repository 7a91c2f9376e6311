"""Keeps a blank or restored replica from acting as a second cluster (rule `no-second-cluster`).

No I/O. Paxos cannot detect a lost folder if no other replica has to vote: the only member of an old
state elects itself, and so do two replicas of three that were both restored. The units can, because
they know a later epoch, and refuse to be sealed by such a leader.
"""

from __future__ import annotations

from corfu.cluster.generations import generation_of
from corfu.messages import DeclareLoss, Message, Probed, SetGoal
from corfu.sequencer.state.model import ReplicaState
from corfu.sequencer.units.tracker import UnitTracker, known_units
from corfu.types import Address, UnitId

from .context import Handler, HandlerContext

LOST_OWN_STATE = (
    "the sequencer has lost its own state. Keep the units' folders, which hold the log. If the "
    "cluster has added replicas, and a majority is intact, replace this one with corfu sequencer "
    "replace. Otherwise see corfu recover --help, and try corfu recover replicas first"
)

_REMEDIES = (SetGoal, DeclareLoss)
"""The requests that a leader may need before it can create an epoch."""


def is_from_later_layout(probed: Probed, state: ReplicaState) -> bool:
    """Return True if a unit has joined the cluster in an epoch that its only replica has forgotten.

    `state` must be a leader's. A unit of its own layout with such an epoch prevents the next one
    instead. An interrupted recovery can leave a unit in a later generation, which proves nothing.
    """
    return (
        len(state.replicas) == 1
        and probed.epoch > state.last_epoch
        and generation_of(probed.epoch) == generation_of(state.last_epoch)
        and all(unit.incarnation != probed.incarnation for unit in state.active.units)
    )


def units_ahead(state: ReplicaState, tracker: UnitTracker) -> list[UnitId]:
    """Return the units of a state that report an epoch which it has not assigned."""
    replies = filter(None, map(tracker.last_reply, known_units(state)))
    return [each.probed.unit for each in replies if each.probed.epoch > state.last_epoch]


class OutdatedStateGuard:
    """Redirects the requests to a leader whose state may be an old copy."""

    def __init__(self, core: HandlerContext, tracker: UnitTracker) -> None:
        self._core = core
        self._tracker = tracker

    def guarding(self, handle: Handler) -> Handler:
        """Return a handler that a leader calls only if its state is known to be current."""

        def check_and_handle(message: Message, sender: Address, now: float) -> None:
            if self._core.leads and not self._may_serve(message):
                self._core.not_leader(message.request, sender)
            else:
                handle(message, sender, now)

        return check_and_handle

    def _may_serve(self, message: Message) -> bool:
        state = self._core.state
        if state.active.leader.ballot == self._core.ballot:
            # The units have accepted this term's seals.
            return True
        if units_ahead(state, self._tracker):
            return False
        has_other_voters = len(state.replicas) > 1 and state.active.epoch > 0
        return has_other_voters or isinstance(message, _REMEDIES)

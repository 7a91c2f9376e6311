"""Detection of replicas whose hash chains differ, and the decision which of them stop voting.

No I/O. Paxos lets replicas diverge only if they have forgotten votes, or have applied a command
wrongly. Of two replicas, the one that has applied more slots can compare both hash chains. It drops
the other's messages, so that no quorum mixes them (rule `other-hash-is-dropped`). Neither knows
which is right, so only a leader with a majority decides that (rule `leader-rejects-hash`).

The decision is not stored. A restart computes the hash chain again, which repairs a memory error.
If the folder is wrong, the comparison fails again, or a correct image replaces its state.
"""

from __future__ import annotations

from corfu.messages import AppliedHash, Diverged, Expelled, HeartbeatAck, PaxosMessage, StopVoting
from corfu.types import Epoch, ReplicaId, Slot

from .context import NodeEvents, PaxosContext, PaxosPhase
from .replication import PaxosTerm

_REPORTED_S = 3.0
"""How long a difference is reported. Heartbeats and pre-votes renew it much sooner."""


class DivergenceDetector:
    """Compares the hash in each Paxos message with this replica's hash chain."""

    def __init__(self, context: PaxosContext, term: PaxosTerm, node: NodeEvents) -> None:
        self._context = context
        self._term = term
        self._node = node
        self._differed_at: dict[ReplicaId, float] = {}

    @property
    def has_diverged(self) -> bool:
        """Whether a leader has rejected this replica's hash chain."""
        return self._context.diverged_at is not None

    def differing(self, now: float) -> tuple[ReplicaId, ...]:
        """Return the replicas whose hash chains have recently differed from this one's."""
        return tuple(sorted(id_ for id_, at in self._differed_at.items() if now - at < _REPORTED_S))

    def admits(self, message: PaxosMessage, now: float) -> bool:
        """Return False if a message must be dropped, because either replica may have diverged."""
        context = self._context
        hashes = self._hashes_in(message)
        if context.diverged_at is not None:
            # The sender may have the same hash chain, and have missed the decision.
            if hashes:
                self._send_stop_voting(message.replica, context.diverged_at)
            return isinstance(message, Expelled)
        for theirs in hashes:
            if (slot := self._differing_slot(theirs)) is not None:
                own = context.learner.applied_hash
                sender = message.request, context.id, context.incarnation
                notice = Diverged(*sender, theirs.slot, theirs.hash, own)
                context.send(message.replica, notice, ordered=False)
                self._on_difference(message.replica, theirs, slot, now)
                return False
        return True

    def _hashes_in(self, message: PaxosMessage) -> tuple[AppliedHash, ...]:
        if not isinstance(message, HeartbeatAck):
            return getattr(message, "applied_hash", ())
        # A replica of release 0.6 cannot have applied a slot of the hash chain. A follower with a
        # later epoch has not acknowledged the heartbeat, so its epoch does not matter.
        if self._context.learner.hash_at(message.digest_slot):
            return (AppliedHash(message.digest_slot, message.digest, Epoch(0)),)
        return ()

    def _differing_slot(self, theirs: AppliedHash) -> Slot | None:
        """Return an applied slot that contradicts another replica's; None if none is known."""
        learner = self._context.learner
        if (own := learner.hash_at(theirs.slot)) is not None:
            return None if own == theirs.hash else theirs.slot
        # Epochs rise with slots. Without this, an image could replace a state with a later epoch.
        epoch = learner.state.active.epoch
        is_ahead = theirs.slot > learner.applied
        is_contradicted = theirs.epoch < epoch if is_ahead else theirs.epoch > epoch
        return learner.applied if is_contradicted else None

    def on_diverged(self, message: Diverged, now: float) -> None:
        """Handle a difference that another replica has found."""
        if self._context.learner.hash_at(message.slot) == message.hash:
            self._on_difference(message.replica, message.own, message.slot, now)

    def _on_difference(
        self, replica: ReplicaId, theirs: AppliedHash, slot: Slot, now: float
    ) -> None:
        """Report that a replica differs from this one at `slot`, and decide which is right."""
        context, state = self._context, self._context.state
        self._differed_at[replica] = now
        context.alarm(f"replica {replica} has another hash chain: see corfu status")
        # A leader may itself be the only one that differs, until its followers have the same hash.
        if context.phase is not PaxosPhase.LEADING or not self._term.is_applied_by_majority(slot):
            return
        # A majority may have been restored or formatted again, so the units decide: they serve only
        # the replicas that know their epoch.
        has_own_epoch = state.active.leader.ballot == self._term.ballot
        if not self._node.host.units_ahead():
            if has_own_epoch:
                sender = context.request(), context.id, context.incarnation
                context.send(replica, StopVoting(*sender, theirs.slot, theirs.hash), ordered=False)
        # A leader whose seals the units have accepted may only be deposed, without knowing it yet.
        elif theirs.epoch > state.last_epoch and not has_own_epoch:
            for other in context.others:
                self._send_stop_voting(other.id, slot)
            self._stop_voting(slot, now)

    def _send_stop_voting(self, to: ReplicaId, slot: Slot) -> None:
        """Report that this replica's own hash at `slot` is rejected."""
        context = self._context
        hash_ = context.learner.hash_at(slot)
        assert hash_ is not None
        decision = StopVoting(context.request(), context.id, context.incarnation, slot, hash_)
        context.send(to, decision, ordered=False)

    def on_stop_voting(self, message: StopVoting, now: float) -> None:
        """Stop voting if the rejected hash is this replica's, and not that of an earlier folder."""
        if self._context.learner.hash_at(message.slot) == message.hash:
            self._stop_voting(message.slot, now)

    def _stop_voting(self, slot: Slot, now: float) -> None:
        context = self._context
        context.diverged_at = slot
        context.alarm("this replica has diverged, and stops voting: see corfu status")
        self._node.step_down(now)
        context.leader = None

"""Leader election: a pre-vote followed by Paxos phase 1. Also recovery of an acceptor in doubt.

No I/O. An acceptor in doubt runs the same phase 1 without voting. The replicas that promise its
ballot accept nothing lower from then on, so the votes that they report cannot be overtaken.
"""

from __future__ import annotations

import math

from corfu.messages import (
    OpenSlot,
    Prepare,
    PreVote,
    PreVoted,
    Promise,
)
from corfu.sequencer.state.model import RESTORED_SLOT, is_restored_state
from corfu.types import Ballot, ReplicaId, Slot

from .acceptor import AcceptorDoubt
from .catchup import CatchupHandler
from .context import TERM_PHASES, NodeEvents, PaxosContext, PaxosPhase
from .proposer import ElectionAttempt, majority_without_doubt, may_vote_again
from .voting import VoteHandler

ROUNDS_IN_DOUBT = 1 << 16
"""Rounds to skip after a restart in doubt.

The torn batch may have held promises of this replica's own ballots, but never this many.
"""

ROUNDS_PER_SLOT = 1 << 24
"""An upper bound on the rounds that can be used up while no slot is chosen."""


class Election:
    """Runs this replica's election attempts, one at a time."""

    def __init__(
        self,
        context: PaxosContext,
        catchup: CatchupHandler,
        vote_handler: VoteHandler,
        node: NodeEvents,
        now: float,
    ) -> None:
        self._context = context
        self._catchup = catchup
        self._vote_handler = vote_handler
        self._node = node
        self.attempt: ElectionAttempt | None = None
        self.repeat_at = now
        context.timeout_at = now + context.random_timeout()
        if not context.acceptor.votes:
            context.round_seen += ROUNDS_IN_DOUBT
            context.phase = PaxosPhase.IN_DOUBT
            context.timeout_at = now + context.random_start()

    @property
    def deadline(self) -> float:
        """When `tick` must run next. Not used during a term."""
        if self._context.phase in (PaxosPhase.PREPARING, PaxosPhase.PRE_VOTING):
            return min(self._context.timeout_at, self.repeat_at)
        return min(self._context.timeout_at, self._missed_at)

    @property
    def _missed_at(self) -> float:
        """When an idle leader's heartbeat is overdue, which is well before an election."""
        context = self._context
        if not context.leader_is_idle:
            return math.inf
        settings = context.settings
        pause_s = settings.long_pause_s if context.waits_longer else settings.pause_s
        return context.leader_heard_at + pause_s + settings.heartbeat_s

    def tick(self, now: float) -> None:
        """Start an election attempt, or retransmit the current attempt's requests."""
        context = self._context
        if now < context.timeout_at:
            if now >= self.repeat_at and context.phase in (
                PaxosPhase.PREPARING,
                PaxosPhase.PRE_VOTING,
            ):
                self._repeat(now)
                if context.phase is PaxosPhase.PREPARING:
                    # Rule `elections-wait-for-disks`. The replies wait for no disk.
                    self._send_pre_votes()
            if now >= self._missed_at:
                context.leader_is_idle = False
            return
        context.waits_longer = context.leader_is_idle = False
        context.timeout_at = now + context.random_timeout()
        if context.diverged_at is not None:
            # It only waits for Expelled, which is the reply to a PreVote after its replacement.
            self._start_pre_vote(now)
        elif context.acceptor.votes:
            # Otherwise the attempt that it has promised is still waiting for this disk.
            if context.is_promise_durable:
                self._start_pre_vote(now)
        elif context.acceptor.doubt is AcceptorDoubt.JOINING:
            # A joining replica has no votes to recover. It only waits to be admitted.
            self._try_join(now)
        elif self.attempt is None:
            self._prepare(now)
        else:
            # Keep the same ballot, so that replicas that promised it are not disturbed again.
            self._repeat(now)
            self.try_end_doubt(now)

    def _new_attempt(self, now: float) -> ElectionAttempt:
        context = self._context
        # Higher than every ballot seen or promised here, and therefore never used before.
        context.round_seen = max(context.round_seen, context.acceptor.promised.round)
        if context.state.removed:
            # Also higher than every ballot under which former replicas may have proposed a value
            # for a slot after the membership change. Old and new majorities may not intersect, so
            # no promise reports such a value. If it arrived late, it would replace a vote for the
            # value that the new replicas chose. Those ballots were started before the change was
            # chosen, by replicas that had applied fewer slots than this one has. Additions alone
            # need no jump, because the majorities before and after each one intersect.
            context.round_seen = max(context.round_seen, context.applied * ROUNDS_PER_SLOT)
        ballot = Ballot(context.round_seen + 1, context.id)
        replicas = context.state.replicas
        return ElectionAttempt(ballot, replicas, context.request(), Slot(context.applied + 1), now)

    def _start_pre_vote(self, now: float) -> None:
        """Request pre-votes, so that a partitioned replica cannot depose a healthy leader.

        Source: Ongaro, Consensus: Bridging Theory and Practice (2014), section 9.6.
        """
        context = self._context
        self.attempt = self._new_attempt(now)
        if context.may_vote:
            self.attempt.granted.add(context.id)
        context.phase = PaxosPhase.PRE_VOTING
        if len(self.attempt.granted) >= context.quorum:
            self._prepare(now)
        else:
            self._repeat(now)

    def on_pre_vote(self, message: PreVote, now: float) -> None:
        """Reply whether this replica would promise. It would not while a leader is alive."""
        context = self._context
        if context.was_removed:
            # This may be the only remaining replica that knows that the change was chosen, while
            # the candidate looks in vain for a majority of the old replicas.
            self._catchup.send_progress(message.replica, message.request)
            return
        if context.acceptor.doubt is AcceptorDoubt.JOINING:
            # This replica may have been admitted by now, and the candidate may need its vote. No
            # leader exists to report that, so catch up from the candidate.
            self._catchup.catch_up(message.replica, now)
            return
        granted = (
            context.may_vote
            and context.is_promise_durable
            and context.phase not in TERM_PHASES
            and now - context.leader_heard_at >= context.silent_s_min
            and message.ballot > context.acceptor.promised
        )
        reply = PreVoted(
            message.request,
            context.id,
            context.incarnation,
            message.ballot,
            granted,
            context.acceptor.promised,
        )
        context.send(message.replica, reply, ordered=False)

    def on_pre_voted(self, message: PreVoted, now: float) -> None:
        """Count a pre-vote."""
        context, attempt = self._context, self.attempt
        context.round_seen = max(context.round_seen, message.promised.round)
        if attempt is None or message.request != attempt.request:
            return
        if context.phase is PaxosPhase.PREPARING and message.promised <= attempt.ballot:
            self._extend_attempt(attempt, message.replica, now)
        # A removed replica asks for pre-votes only to be expelled.
        if context.phase is not PaxosPhase.PRE_VOTING or not (message.granted and context.may_vote):
            return
        attempt.granted.add(message.replica)
        if len(attempt.granted) >= context.quorum:
            self._prepare(now)

    def _extend_attempt(self, attempt: ElectionAttempt, replica: ReplicaId, now: float) -> None:
        """Restart the timeout of phase 1 whenever a majority has shown that it may yet promise."""
        context = self._context
        attempt.granted.add(replica)
        if len(attempt.granted | {context.id}) >= context.quorum:
            attempt.granted.clear()
            context.timeout_at = now + context.random_timeout()

    def _prepare(self, now: float) -> None:
        """Start phase 1 with a ballot that was never used."""
        context = self._context
        if not context.has_room(0):
            return
        self.attempt = self._new_attempt(now)
        context.round_seen = self.attempt.ballot.round
        # Journal the local promise before the Prepare is sent. A ballot that others have seen then
        # survives a restart, and the next one is higher.
        context.raise_promise(self.attempt.ballot)
        if context.acceptor.votes:
            context.phase = PaxosPhase.PREPARING
        self._repeat(now)
        self.try_end_doubt(now)

    def _repeat(self, now: float) -> None:
        """Send the attempt's PreVote or Prepare to every replica that has not answered it."""
        context, attempt = self._context, self.attempt
        assert attempt is not None
        self.repeat_at = now + context.settings.heartbeat_s
        if context.phase is PaxosPhase.PRE_VOTING:
            self._send_pre_votes()
            return
        prepare = Prepare(
            attempt.request,
            context.id,
            context.incarnation,
            context.state.formatted,
            attempt.ballot,
            attempt.from_slot,
        )
        for other in context.others:
            answer = attempt.promises.get(other.id)
            if answer is None or answer.doubt:
                context.send(other.id, prepare)
        # The local promise counts like any other: when it arrives, after it is durable.
        if context.acceptor.votes and context.id not in attempt.promises:
            self._vote_handler.on_prepare(prepare, now)

    def _send_pre_votes(self) -> None:
        context, attempt = self._context, self.attempt
        assert attempt is not None
        ask = PreVote(
            attempt.request,
            context.id,
            context.incarnation,
            context.state.formatted,
            attempt.ballot,
        )
        for other in context.others:
            if other.id not in attempt.granted:
                context.send(other.id, ask, ordered=False)

    def on_promise(self, message: Promise, now: float) -> None:
        """Count a promise."""
        context, attempt = self._context, self.attempt
        if attempt is None or message.request != attempt.request:
            return
        if message.ballot != attempt.ballot:
            return
        if context.phase is PaxosPhase.IN_DOUBT and message.replica != context.id:
            attempt.promises[message.replica] = message
            self.try_end_doubt(now)
        elif context.phase is PaxosPhase.PREPARING and not message.doubt:
            attempt.promises[message.replica] = message
            if attempt.votes() >= context.quorum:
                self.attempt = None
                self._node.on_elected(attempt, now)

    def correct_progress(self, source: ReplicaId, chosen_until: Slot) -> None:
        """Update how far a replica knows the chosen values, after its catch-up reply."""
        if self.attempt is not None:
            self.attempt.correct_progress(source, chosen_until)

    def try_end_doubt(self, now: float) -> None:
        """End the acceptor's doubt, if the replies received so far allow it."""
        context, attempt = self._context, self.attempt
        if context.acceptor.doubt is AcceptorDoubt.JOINING:
            self._try_join(now)
            return
        if context.phase is not PaxosPhase.IN_DOUBT or attempt is None:
            return
        blank = context.acceptor.doubt is AcceptorDoubt.BLANK
        is_restored = is_restored_state(context.applied, context.state, context.learner.directory)
        first_slot, others = RESTORED_SLOT if is_restored else 0, len(context.others)
        if not may_vote_again(attempt.promises, others, blank=blank, first_slot=first_slot):
            return
        majority_intact = majority_without_doubt(attempt.promises, others)
        # Rule `units-confirm-new-cluster`: most replicas may have been formatted again.
        if blank and not (majority_intact or self._node.host.may_found_cluster()):
            return
        if attempt.promises:
            # Votes below the others' snapshots are discarded. The chosen values themselves must be
            # durable here before this acceptor may answer for those slots.
            until, source = attempt.known_chosen()
            if context.applied < until:
                self._catchup.catch_up(source, now)
                return
            if context.acceptor.snapshot < until:
                return
        # A forgotten vote may have been cast under a membership that has changed since. That is
        # known once the reported change is applied or superseded, which the replicas without doubt
        # ensure. If too few are without doubt, no vote was forgotten under any membership, since a
        # torn record was never acknowledged. Waiting would then block forever, because no other
        # replica votes.
        # In a cluster of even size, a majority of the others may be less than a quorum.
        doubtful = len(attempt.promises) - attempt.votes()
        waits = majority_intact and (blank or others - doubtful >= context.quorum)
        if waits and attempt.has_membership_change(context.applied):
            return
        reported = list(attempt.highest(context.acceptor.snapshot).values())
        if not context.has_room(sum(128 + len(vote.value) for vote in reported)):
            return
        self._end_doubt(reported, now)

    def _try_join(self, now: float) -> None:
        """Start voting once a durable local snapshot lists this replica in the cluster.

        Everything chosen before its admission is at or below that snapshot's slot, where it never
        votes. Above it, the replica starts like an acceptor of a new cluster, which has promised
        nothing.
        """
        context = self._context
        admitted_at = context.admitted_at
        durable = admitted_at is not None and context.acceptor.snapshot >= admitted_at
        if durable and context.has_room(0):
            self._end_doubt([], now)

    def _end_doubt(self, reported: list[OpenSlot], now: float) -> None:
        context = self._context
        for record in context.acceptor.end_doubt(reported):
            # No chosen-slot hint: the values learnt while in doubt are in the snapshot.
            context.votes.append(record, Slot(0))
        context.persisted()
        context.phase = PaxosPhase.FOLLOWING
        context.timeout_at = now + context.random_timeout()
        self.attempt = None

    def membership_changed(self, now: float) -> None:
        """Abandon an attempt started under an earlier membership, whose quorum is obsolete."""
        context, attempt = self._context, self.attempt
        if attempt is None or attempt.replicas == context.state.replicas:
            return
        self.attempt = None
        if context.phase in (PaxosPhase.PRE_VOTING, PaxosPhase.PREPARING):
            context.phase = PaxosPhase.FOLLOWING
        context.timeout_at = now + context.random_timeout()

    def take_over(self, now: float) -> None:
        """Start phase 1 immediately, without a pre-vote, as in a leadership transfer."""
        context = self._context
        if context.may_vote and context.phase in (PaxosPhase.FOLLOWING, PaxosPhase.PRE_VOTING):
            context.timeout_at = now + context.random_timeout()
            self._prepare(now)

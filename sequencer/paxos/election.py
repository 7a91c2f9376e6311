"""Elections: a pre-vote, then Paxos phase 1; how an acceptor's doubt ends; a leader's Paxos term.

Pure. An acceptor in doubt runs the same phase 1 without voting: those who promise its ballot accept
nothing lower any more, so what they tell cannot be overtaken.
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
from corfu.types import Ballot, ReplicaId, Slot

from .acceptor import AcceptorDoubt
from .catchup import CatchupHandler
from .context import TERM_PHASES, NodeEvents, PaxosContext, PaxosPhase
from .proposer import ElectionAttempt, majority_without_doubt, may_vote_again
from .voting import VoteHandler

ROUNDS_IN_DOUBT = 1 << 16
"""Rounds left out after a doubtful restart: the batch that is in doubt may have held promises of
own ballots, but never so many."""

ROUNDS_PER_SLOT = 1 << 24
"""More rounds than are ever used up while no slot is chosen."""


class Election:
    """At most one attempt at a time."""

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
        """When `tick` is wanted; not during a term."""
        if self._context.phase in (PaxosPhase.PREPARING, PaxosPhase.PRE_VOTING):
            return min(self._context.timeout_at, self.repeat_at)
        return min(self._context.timeout_at, self._missed_at)

    @property
    def _missed_at(self) -> float:
        """When a quiet leader is late: long before anybody takes its place."""
        context = self._context
        if not context.waits_longer or context.leader_overdue:
            return math.inf
        settings = context.settings
        return context.leader_heard_at + settings.long_pause_s + settings.heartbeat_s

    def tick(self, now: float) -> None:
        """Start an attempt, or repeat its questions."""
        context = self._context
        if now < context.timeout_at:
            if now >= self.repeat_at and context.phase in (
                PaxosPhase.PREPARING,
                PaxosPhase.PRE_VOTING,
            ):
                self._repeat(now)
            if now >= self._missed_at:
                context.leader_overdue = True
            return
        context.waits_longer = False
        context.timeout_at = now + context.random_timeout()
        if context.acceptor.votes:
            self._start_pre_vote(now)
        elif context.acceptor.doubt is AcceptorDoubt.JOINING:
            # It has no vote to remember: it only waits to be admitted.
            self._try_join(now)
        elif self.attempt is None:
            self._prepare(now)
        else:
            # The same ballot again: those who promised it need not be disturbed once more.
            self._repeat(now)
            self.try_end_doubt(now)

    def _new_attempt(self, now: float) -> ElectionAttempt:
        context = self._context
        # Higher than every ballot that was ever seen or promised here, so never used before.
        context.round_seen = max(context.round_seen, context.acceptor.promised.round)
        if context.state.removed:
            # And higher than every ballot under which earlier members may have proposed a value for
            # a later slot than the membership change. Old and new majorities may not overlap, so no
            # promise tells of such a value; if it came late, it would replace a vote for what the
            # new members chose. Those ballots were begun before the change was chosen, by replicas
            # that had applied less than this one has.
            context.round_seen = max(context.round_seen, context.applied * ROUNDS_PER_SLOT)
        ballot = Ballot(context.round_seen + 1, context.id)
        replicas = context.state.replicas
        return ElectionAttempt(ballot, replicas, context.request(), Slot(context.applied + 1), now)

    def _start_pre_vote(self, now: float) -> None:
        """Ask for pre-votes: a replica that was cut off must not depose a leader that others hear.

        Source: Ongaro, Consensus: Bridging Theory and Practice (2014), section 9.6.
        """
        context = self._context
        self.attempt = self._new_attempt(now)
        self.attempt.granted.add(context.id)
        context.phase = PaxosPhase.PRE_VOTING
        if len(self.attempt.granted) >= context.quorum:
            self._prepare(now)
        else:
            self._repeat(now)

    def on_pre_vote(self, message: PreVote, now: float) -> None:
        """Say whether a promise would be given: not while a leader is heard."""
        context = self._context
        if context.was_replaced:
            # Perhaps nobody else who is left knows that the change was chosen, and the asker
            # looks in vain for a majority of the old members.
            self._catchup.send_progress(message.replica, message.request)
            return
        if context.acceptor.doubt is AcceptorDoubt.JOINING:
            # It may be a member by now, and its vote what the asker lacks: no leader is there to
            # tell it, so it asks who seems to know.
            self._catchup.catch_up(message.replica, now)
            return
        granted = (
            context.may_vote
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
        if context.phase is not PaxosPhase.PRE_VOTING or attempt is None:
            return
        if message.request != attempt.request or not message.granted:
            return
        attempt.granted.add(message.replica)
        if len(attempt.granted) >= context.quorum:
            self._prepare(now)

    def _prepare(self, now: float) -> None:
        """Begin phase 1 with a ballot that was never used."""
        context = self._context
        if not context.has_room(0):
            return
        self.attempt = self._new_attempt(now)
        context.round_seen = self.attempt.ballot.round
        # The own promise goes into the journal before the Prepare leaves: a ballot that others
        # have seen is known after a restart, and the next one is higher.
        context.raise_promise(self.attempt.ballot)
        if context.acceptor.votes:
            context.phase = PaxosPhase.PREPARING
        self._repeat(now)
        self.try_end_doubt(now)

    def _repeat(self, now: float) -> None:
        """Send the attempt's question to all that have not answered it."""
        context, attempt = self._context, self.attempt
        assert attempt is not None
        self.repeat_at = now + context.settings.heartbeat_s
        if context.phase is PaxosPhase.PRE_VOTING:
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
        # The own answer, like the others', counts when it comes: after it is durable.
        if context.acceptor.votes and context.id not in attempt.promises:
            self._vote_handler.on_prepare(prepare, now)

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
        """Take note how much a member knows now of what is chosen."""
        if self.attempt is not None:
            self.attempt.correct_progress(source, chosen_until)

    def try_end_doubt(self, now: float) -> None:
        """End the acceptor's doubt if the answers allow it."""
        context, attempt = self._context, self.attempt
        if context.acceptor.doubt is AcceptorDoubt.JOINING:
            self._try_join(now)
            return
        if context.phase is not PaxosPhase.IN_DOUBT or attempt is None:
            return
        blank = context.acceptor.doubt is AcceptorDoubt.BLANK
        if not may_vote_again(attempt.promises, len(context.others), blank=blank):
            return
        if attempt.promises:
            # Below the others' snapshots votes are forgotten: the chosen values themselves must
            # be durable here before this acceptor may answer for those slots.
            until, source = attempt.known_chosen()
            if context.applied < until:
                self._catchup.catch_up(source, now)
                return
            if context.acceptor.snapshot < until:
                return
        # A forgotten vote may have been given in a group that another member has joined since.
        # Whether it has is known once the change that somebody voted for is applied, or is not;
        # those who remember see to that. If too few do, no vote was forgotten in any group: what
        # is torn was never answered. To wait then would be for ever, as nobody else votes.
        majority_intact = majority_without_doubt(attempt.promises, len(context.others))
        if majority_intact and attempt.has_membership_change(context.applied):
            return
        reported = list(attempt.highest(context.acceptor.snapshot).values())
        if not context.has_room(sum(128 + len(vote.value) for vote in reported)):
            return
        self._end_doubt(reported, now)

    def _try_join(self, now: float) -> None:
        """Begin to vote once this replica is a member by a state that is durable here.

        All that was chosen before it was admitted lies at or below that state's slot, where it
        never votes; above, it starts like an acceptor of a new group, having answered nobody.
        """
        context = self._context
        admitted_at = context.admitted_at
        durable = admitted_at is not None and context.acceptor.snapshot >= admitted_at
        if durable and context.has_room(0):
            self._end_doubt([], now)

    def _end_doubt(self, reported: list[OpenSlot], now: float) -> None:
        context = self._context
        for record in context.acceptor.end_doubt(reported):
            # Without a hint: what was learnt in doubt stands in the snapshot.
            context.votes.append(record, Slot(0))
        context.persisted()
        context.phase = PaxosPhase.FOLLOWING
        context.timeout_at = now + context.random_timeout()
        self.attempt = None

    def membership_changed(self, now: float) -> None:
        """Give up an attempt that asks members of before: their majority is none any more."""
        context, attempt = self._context, self.attempt
        if attempt is None or attempt.replicas == context.state.replicas:
            return
        self.attempt = None
        if context.phase in (PaxosPhase.PRE_VOTING, PaxosPhase.PREPARING):
            context.phase = PaxosPhase.FOLLOWING
        context.timeout_at = now + context.random_timeout()

    def take_over(self, now: float) -> None:
        """Begin phase 1 at once, without pre-votes: the leader itself has asked for it."""
        context = self._context
        if context.may_vote and context.phase in (PaxosPhase.FOLLOWING, PaxosPhase.PRE_VOTING):
            context.timeout_at = now + context.random_timeout()
            self._prepare(now)

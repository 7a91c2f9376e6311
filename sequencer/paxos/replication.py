"""A leader's term in Paxos: recovering open slots, proposing, heartbeats and their rounds.

Once it leads, `PaxosNode` tells the process (`TermStarted`). That runs `LeaderTerm` (`leader`),
which makes the epoch and serves it.

Pure. Begins when a majority has promised the ballot, ends when a higher one is met or no majority
answers any more. It also ends when one of its slots holds a value that is not its own: a leader
must never take a successor's outcome for the outcome of its own proposal.
"""

from __future__ import annotations

from corfu.layout import Replica
from corfu.messages import (
    Accept,
    Accepted,
    Heartbeat,
    HeartbeatAck,
    OpenSlot,
    TakeOver,
)
from corfu.sequencer.state.model import Command, Noop, encode
from corfu.types import Ballot, ReplicaId, Slot

from .catchup import CatchupHandler
from .context import TERM_PHASES, NodeEvents, PaxosContext, PaxosPhase
from .proposer import ElectionAttempt, ProposalCallback, Proposals
from .voting import VoteHandler

PROPOSALS_MAX = 64
"""Most values proposed and not yet applied."""

_UNANSWERED_MAX = 64
"""Heartbeats that are remembered until all have answered one that is as new."""

_REPEATS = 2.2
"""Heartbeats for which there is time between a lost one and the end of a follower's patience."""

_ROUND_TRIP_DECAY = 0.9
"""What is left of a slow answer's time with each quicker one."""

_NEVER = -1e9


class PaxosTerm:
    """The proposals and heartbeats of the own ballot."""

    def __init__(
        self,
        context: PaxosContext,
        catchup: CatchupHandler,
        vote_handler: VoteHandler,
        node: NodeEvents,
    ) -> None:
        self._context = context
        self._catchup = catchup
        self._vote_handler = vote_handler
        self._node = node
        self._proposals = Proposals()
        self._recovering: ElectionAttempt | None = None
        self._votes: dict[Slot, OpenSlot] = {}
        self._replicas: tuple[Replica, ...] = ()
        self._opening_slot: Slot | None = None
        self.heartbeat_round = 0
        """The number of the last heartbeat sent."""
        self.confirmed_round = 0
        """The last one that a majority has answered."""
        self._heartbeat_at = 0.0
        self._round_at = 0.0
        self._unanswered: dict[int, float] = {}
        """When the last heartbeats were sent that somebody has not answered."""
        self._round_trip_s = 0.0
        """How long the answer to a heartbeat takes, from the follower that is furthest away."""
        self._idle = False
        """Nothing is new: the next heartbeat may come later than usual."""
        self._waiting_longer: set[ReplicaId] = set()
        """Followers that have said so with their last answer: the pause may be longer still."""
        self._acked_round: dict[ReplicaId, int] = {}
        self._acked_at: dict[ReplicaId, float] = {}
        self._acked_applied: dict[ReplicaId, Slot] = {}

    @property
    def ballot(self) -> Ballot:
        """The ballot of the term."""
        return self._proposals.ballot

    @property
    def deadline(self) -> float:
        """When the next heartbeat is due."""
        if not self._idle:
            return self._heartbeat_at
        settings, probe_overdue_since = self._context.settings, self._node.host.probe_overdue_since
        pause_s = settings.pause_s
        if all(each.id in self._waiting_longer for each in self._context.others):
            # Each one has answered this very heartbeat, and that it waits longer for the next. One
            # of an older version never says so, and would take a longer pause for a dead leader.
            # Where a loss is noticed late, there must be time to repeat a heartbeat all the same.
            longest_s = settings.election_s_min + settings.extra_wait_s
            longest_s -= self._round_trip_s + _REPEATS * settings.heartbeat_s
            pause_s = max(pause_s, min(settings.long_pause_s, longest_s))
        due = self._round_at + pause_s
        if self._unanswered:
            # Perhaps it is lost.
            due = min(
                due, min(self._unanswered.values()) + self._round_trip_s + settings.heartbeat_s
            )
        if probe_overdue_since is not None:
            # Followers tell with their answers which units they miss.
            due = min(due, probe_overdue_since + settings.heartbeat_s)
        return max(due, self._heartbeat_at)

    def begin(self, attempt: ElectionAttempt, now: float) -> None:
        """Begin a term with a majority's promises."""
        context = self._context
        context.phase = PaxosPhase.CATCHING_UP
        context.leader = context.id
        self._proposals.begin(attempt.ballot, Slot(context.applied + 1))
        self._recovering = attempt
        self._replicas = attempt.replicas
        self._opening_slot = None
        self._acked_round = {}
        self._acked_applied = {}
        self._unanswered = {}
        self._round_trip_s = 0.0
        self._acked_at = dict.fromkeys(attempt.promises, now)
        self.send_heartbeat(now)
        self.recover_slots(now)

    def end(self) -> list[ProposalCallback]:
        """End the term; returns who waits for the outcome of a proposal."""
        self._recovering = None
        return self._proposals.abandon()

    def correct_progress(self, source: ReplicaId, chosen_until: Slot) -> None:
        """Take note how much a member knows now of what is chosen."""
        if self._recovering is not None:
            self._recovering.correct_progress(source, chosen_until)

    def recover_slots(self, now: float) -> None:
        """Propose again what may have been chosen, once all that is known chosen is here."""
        context, attempt = self._context, self._recovering
        if attempt is None:
            return
        # At and below an acceptor's snapshot its votes are forgotten: to propose there would be
        # to choose a second value.
        until, source = attempt.known_chosen()
        if context.applied < until:
            self._catchup.catch_up(source, now)
            return
        if context.phase is PaxosPhase.CATCHING_UP:
            context.phase = PaxosPhase.RECOVERING
            self._proposals.begin(attempt.ballot, Slot(context.applied + 1))
            self._votes = attempt.highest(context.applied)
        last = max(self._votes, default=context.applied)
        noop = encode(Noop())
        # Nothing is proposed behind a change of the members before it is applied: its slots are the
        # new members' to choose, and this term's promises came from the old ones.
        while self._proposals.next <= last and not self._proposals.changing:
            vote = self._votes.get(self._proposals.next)
            # A gap, for which nobody of a majority has voted: nothing was or will be chosen.
            self._propose_value(noop if vote is None else vote.value, None, now)
        if not self._proposals.changing:
            self._recovering = None
            self._opening_slot = self._propose_value(noop, None, now)

    def opened(self) -> bool:
        """Tell if the term's own no-op was applied just now: then it leads."""
        context = self._context
        if context.phase is not PaxosPhase.RECOVERING or self._opening_slot is None:
            return False
        if context.applied < self._opening_slot:
            return False
        # All that earlier leaders may have chosen is applied, and a majority has taken part in
        # this ballot: from here on the state is the newest.
        context.phase = PaxosPhase.LEADING
        return True

    def membership_changed(self) -> bool:
        """Tell if the members are others than those whose promises began the term.

        Then it must end: a majority of the old members is none of the new ones, and nothing that
        it promised speaks for slots behind the change. Source: Lamport, Malkhi, Zhou,
        Reconfiguring a State Machine (2010), section 2, with a window of one slot.
        """
        return self._context.phase in TERM_PHASES and self._replicas != self._context.state.replicas

    def hand_over(self, to: ReplicaId) -> None:
        """Ask a follower to begin an election now; this term goes on until it has."""
        context = self._context
        ask = TakeOver(context.request(), context.id, context.incarnation, self.ballot)
        context.send(to, ask, ordered=False)

    def is_followed_by(self, replica: ReplicaId, now: float, within_s: float) -> bool:
        """Tell if a replica has lately answered a heartbeat, which only one that votes does."""
        return now - self._acked_at.get(replica, _NEVER) < within_s

    def best_successor(self, now: float) -> ReplicaId | None:
        """Return the follower that was heard lately and has applied most; None if none was."""
        settings = self._context.settings
        heard = [
            (self._acked_applied.get(each.id, Slot(0)), each.id)
            for each in self._context.others
            if now - self._acked_at.get(each.id, _NEVER)
            < settings.election_s_min + settings.extra_wait_s
        ]
        return max(heard)[1] if heard else None

    # Proposals.

    def propose(self, command: Command, done: ProposalCallback, now: float) -> None:
        """Propose a command; `done` hears its applied outcome, or None if the term ends first."""
        full = len(self._proposals) >= PROPOSALS_MAX or self._proposals.changing
        if self._context.phase is not PaxosPhase.LEADING or full:
            done(None)
            return
        self._propose_value(encode(command), done, now)

    def finish(self, slot: Slot, value: bytes) -> ProposalCallback | None:
        """Note that a slot was applied; returns whom to tell, if the value is the own one."""
        return self._proposals.finish(slot, value)

    def overtaken(self) -> bool:
        """Tell if another ballot's value was applied at a slot that is this term's to fill."""
        if self._context.phase not in (PaxosPhase.RECOVERING, PaxosPhase.LEADING):
            return False
        return self._proposals.overtaken(self._context.applied)

    def _propose_value(self, value: bytes, done: ProposalCallback | None, now: float) -> Slot:
        if self._idle:
            # Followers hear by a heartbeat what was chosen.
            self._idle = False
            self._heartbeat_at = now + self._context.settings.heartbeat_s
        proposal = self._proposals.add(value, done, now)
        self._send_accept(proposal.slot, value, frozenset(), now)
        return proposal.slot

    def _send_accept(
        self, slot: Slot, value: bytes, accepted_by: frozenset[ReplicaId], now: float
    ) -> None:
        context = self._context
        accept = Accept(
            context.request(), context.id, context.incarnation, self.ballot, slot, value
        )
        for other in context.others:
            if other.id not in accepted_by:
                # Its ballot is durable since the Prepare; the own vote syncs meanwhile.
                context.send(other.id, accept, ordered=False)
        if context.id not in accepted_by:
            self._vote_handler.on_accept(accept, now)

    def on_accepted(self, message: Accepted, now: float) -> None:
        """Count a vote."""
        value = self._proposals.accepted(
            message.replica, message.ballot, message.slot, len(self._context.state.replicas)
        )
        if value is not None:
            self._catchup.learn(message.slot, value, now)

    # Heartbeats.

    def tick(self, now: float) -> None:
        """Send the heartbeat that is due, and again what was not answered; or give up."""
        context = self._context
        if now < self.deadline:
            return
        heard = sorted(
            (self._acked_at.get(each.id, _NEVER) for each in context.state.replicas),
            reverse=True,
        )
        # A leader that hears no majority confirms nothing and chooses nothing, and one whose disk
        # is full cannot vote for what it proposes: it makes room.
        silent_s = now - heard[context.quorum - 1]
        if silent_s > context.settings.election_s_max or not context.has_room(0):
            self._node.step_down(now)
            return
        self._heartbeat_at = now + context.settings.heartbeat_s
        self.send_heartbeat(now)
        self.recover_slots(now)
        for proposal in self._proposals.overdue(now, context.settings.accept_repeat_s):
            self._send_accept(proposal.slot, proposal.value, frozenset(proposal.accepted_by), now)

    def send_heartbeat(self, now: float) -> None:
        """Send a heartbeat now; a majority's answers to it will confirm its round."""
        context = self._context
        self.heartbeat_round += 1
        self._round_at = now
        if not self._proposals:
            # Only `tick` repeats a lost Accept: rounds that clients ask for must not put it off.
            self._heartbeat_at = now + context.settings.heartbeat_s
        self._waiting_longer.clear()
        if context.others:
            self._unanswered[self.heartbeat_round] = now
            # Who answers nothing need not be remembered for ever.
            self._unanswered.pop(self.heartbeat_round - _UNANSWERED_MAX, None)
        heartbeat = Heartbeat(
            context.request(),
            context.id,
            context.incarnation,
            context.state.formatted,
            self.ballot,
            self.heartbeat_round,
            context.applied,
        )
        for other in context.others:
            # Says only what is chosen: a crash takes none of it back.
            context.send(other.id, heartbeat, ordered=False)
        if context.acceptor.promised == self.ballot:
            self._acked_round[context.id] = self.heartbeat_round
            self._acked_at[context.id] = now
        self._count_acks(now)

    def on_heartbeat_ack(self, message: HeartbeatAck, now: float) -> None:
        """Count an answer: its sender had promised nothing higher when it came to it."""
        context = self._context
        if message.ballot != self.ballot:
            return
        self._acked_at[message.replica] = now
        self._acked_applied[message.replica] = message.applied
        sent_at = self._unanswered.get(message.round)
        if sent_at is not None:
            self._round_trip_s = max(now - sent_at, _ROUND_TRIP_DECAY * self._round_trip_s)
        last = self._acked_round.get(message.replica, 0)
        self._acked_round[message.replica] = max(last, min(message.round, self.heartbeat_round))
        if message.units:
            self._node.host.record_unit_views(message.replica, message.units, now)
        elif message.round == self.heartbeat_round and context.state.active.units:
            self._waiting_longer.add(message.replica)
        learner = context.learner
        if message.digest_slot == learner.digest_slot and message.digest != learner.digest:
            context.alarm(
                f"replica {message.replica} has another state at slot {learner.digest_slot}"
            )
        self._count_acks(now)

    def _count_acks(self, now: float) -> None:
        context = self._context
        rounds = sorted(
            (self._acked_round.get(each.id, 0) for each in context.state.replicas), reverse=True
        )
        confirmed = rounds[context.quorum - 1]
        if confirmed > self.confirmed_round:
            self.confirmed_round = confirmed
            if context.phase is PaxosPhase.LEADING:
                self._node.host.on_confirmed(now)
        for round_ in [each for each in self._unanswered if each <= rounds[-1]]:
            del self._unanswered[round_]
        # All have applied all that there is: the next heartbeat has nothing to tell.
        self._idle = (
            context.phase is PaxosPhase.LEADING
            and not self._proposals
            and all(self._acked_applied.get(each.id) == context.applied for each in context.others)
        )

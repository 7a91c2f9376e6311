"""The leader's side of Multi-Paxos: recovery of open slots, proposals and heartbeats.

No I/O. A term begins when a majority has promised the ballot. It ends when a higher ballot is seen,
or when no majority replies any more. It also ends when one of its slots is chosen with another
value, because a leader must never mistake a successor's result for that of its own proposal.

Once the term's no-op is applied, `PaxosNode` emits `TermStarted`. The process then runs
`LeaderTerm` (`leader/term.py`), which creates and serves an epoch.
"""

from __future__ import annotations

import math

from corfu.cluster.features import ClusterFeature
from corfu.cluster.layout import Replica
from corfu.messages import (
    Accept,
    Accepted,
    EarlyHeartbeat,
    Heartbeat,
    HeartbeatAck,
    OpenSlot,
    TakeOver,
)
from corfu.sequencer.state.model import CloseUntil, Command, Noop, ReserveOffsets, encode
from corfu.types import Ballot, ReplicaId, Slot

from .catchup import CatchupHandler
from .context import TERM_PHASES, NodeEvents, PaxosContext, PaxosPhase
from .proposer import ElectionAttempt, ProposalCallback, Proposals
from .voting import VoteHandler

PROPOSALS_MAX = 64
"""Maximum number of values that are proposed and not yet applied."""

_UNANSWERED_MAX = 64
"""Maximum heartbeats remembered while some follower has not acknowledged them."""

_REPEATS = 2.2
"""Heartbeat intervals kept free for retransmissions before a follower's election timeout."""

_ROUND_TRIP_DECAY = 0.9
"""Factor by which the peak round-trip time decays with each faster acknowledgement."""

_ROUTINE_COMMANDS = (CloseUntil, ReserveOffsets)
"""The commands that accompany appends. Followers learn of them with the next usual heartbeat."""

_NEVER = -1e9


class PaxosTerm:
    """The proposals and heartbeats of this replica's ballot, while it is the leader."""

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
        """The number of the latest heartbeat sent."""
        self.confirmed_round = 0
        """The latest heartbeat round that a majority has acknowledged."""
        self._heartbeat_at = 0.0
        self.round_at = 0.0
        """When the latest heartbeat was sent."""
        self._unanswered: dict[int, float] = {}
        """The send times of recent heartbeats that some follower has not acknowledged."""
        self._round_trip_s = 0.0
        """The heartbeat round-trip time to the slowest follower."""
        self._pause_until = -math.inf
        """When the next heartbeat is due while all followers are up to date, or minus infinity."""
        self._awaited_slot = Slot(0)
        """The slot that all followers must have applied before the heartbeats can pause."""
        self._waiting_longer: set[ReplicaId] = set()
        """Followers whose latest acknowledgement announced the longer idle timeout."""
        self._acked_round: dict[ReplicaId, int] = {}
        self._acked_at: dict[ReplicaId, float] = {}
        self._acked_applied: dict[ReplicaId, Slot] = {}
        self._catchup_targets: dict[ReplicaId, tuple[Slot, float]] = {}
        """For each follower, the leader's applied slot and its time. Renewed once it is reached."""

    @property
    def ballot(self) -> Ballot:
        """The ballot of the term."""
        return self._proposals.ballot

    @property
    def deadline(self) -> float:
        """When the next heartbeat is due."""
        return max(self._idle_until, self._heartbeat_at)

    @property
    def _idle_until(self) -> float:
        """When an idle leader must send a heartbeat; minus infinity if it is not idle."""
        if (overdue_since := self._node.host.probe_overdue_since) is None:
            return self._pause_until
        # The followers' acknowledgements report whether they miss the overdue unit too.
        return min(self._pause_until, overdue_since + self._context.settings.heartbeat_s)

    def begin(self, attempt: ElectionAttempt, now: float) -> None:
        """Begin a term with the promises of a majority."""
        context = self._context
        context.phase = PaxosPhase.CATCHING_UP
        context.leader = context.id
        self._proposals.begin(attempt.ballot, Slot(context.applied + 1))
        self._recovering = attempt
        self._replicas = attempt.replicas
        self._opening_slot = None
        self._acked_round = {}
        self._acked_applied = {}
        self._catchup_targets = {}
        self._unanswered = {}
        self._round_trip_s = 0.0
        self._pause_until = -math.inf
        self._awaited_slot = Slot(0)
        self._acked_at = dict.fromkeys(attempt.promises, now)
        self.send_heartbeat(now)
        self.recover_slots(now)

    def end(self) -> list[ProposalCallback]:
        """End the term, and return the callbacks of its pending proposals."""
        self._recovering = None
        return self._proposals.abandon()

    def correct_progress(self, source: ReplicaId, chosen_until: Slot) -> None:
        """Update how far a replica knows the chosen values, after its catch-up reply."""
        if self._recovering is not None:
            self._recovering.correct_progress(source, chosen_until)

    def recover_slots(self, now: float) -> None:
        """Re-propose the values that may have been chosen, after catching up on known ones."""
        context, attempt = self._context, self._recovering
        if attempt is None:
            return
        # An acceptor has discarded its votes up to its snapshot. Proposing there could choose a
        # second value.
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
        # Propose nothing after a membership change until it is applied. The new replicas decide the
        # later slots, and this term's promises came from the old ones.
        while self._proposals.next <= last and not self._proposals.changing:
            vote = self._votes.get(self._proposals.next)
            # Fill a gap with a no-op: no replica of a majority voted there, so nothing was chosen.
            self._propose_value(noop if vote is None else vote.value, None, now)
        if not self._proposals.changing:
            self._recovering = None
            self._opening_slot = self._propose_value(noop, None, now)

    def opened(self) -> bool:
        """Start leading and return True if the term's no-op has just been applied."""
        context = self._context
        if context.phase is not PaxosPhase.RECOVERING or self._opening_slot is None:
            return False
        if context.applied < self._opening_slot:
            return False
        # Everything that earlier leaders may have chosen is applied, and a majority has accepted
        # this ballot. The applied state is now the latest.
        context.phase = PaxosPhase.LEADING
        return True

    def membership_changed(self) -> bool:
        """Return True if the membership has changed since the term began.

        The term must then end: a majority of the old replicas is not a majority of the new ones,
        and its promises do not cover slots after the change. Source: Lamport, Malkhi, Zhou,
        Reconfiguring a State Machine (2010), section 2, with a window of one slot.
        """
        return self._context.phase in TERM_PHASES and self._replicas != self._context.state.replicas

    def hand_over(self, to: ReplicaId) -> None:
        """Ask a follower to start an election now. This term continues until it does."""
        context = self._context
        ask = TakeOver(context.request(), context.id, context.incarnation, self.ballot)
        context.send(to, ask, ordered=False)

    def is_followed_by(self, replica: ReplicaId, now: float, within_s: float) -> bool:
        """Return True if a replica recently acknowledged a heartbeat, which only voters do."""
        return now - self._acked_at.get(replica, _NEVER) < within_s

    def has_promise_of(self, replica: ReplicaId) -> bool:
        """Return True if a replica has promised this ballot, which ended its earlier terms."""
        return replica == self._context.id or replica in self._acked_at

    def is_applied_by_majority(self, slot: Slot) -> bool:
        """Return True if a majority has applied a slot, with the same hash as this leader."""
        context = self._context
        agreeing = sum(self._acked_applied.get(each.id, -1) >= slot for each in context.others)
        return 1 + agreeing >= context.quorum

    def follower_lags(self) -> dict[ReplicaId, float]:
        """Return for how many seconds each lagging follower has reported that it lacks a slot."""
        return {
            replica: self._acked_at[replica] - since
            for replica, (_, since) in self._catchup_targets.items()
            if self._acked_at[replica] > since
        }

    def best_successor(self, now: float) -> ReplicaId | None:
        """Return the recently active follower that has applied most; None if there is none."""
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
        """Propose a command. `done` gets its result, or None if the term ends first."""
        full = len(self._proposals) >= PROPOSALS_MAX or self._proposals.changing
        if self._context.phase is not PaxosPhase.LEADING or full:
            done(None)
            return
        slot = self._propose_value(encode(command), done, now)
        if not isinstance(command, _ROUTINE_COMMANDS):
            self._awaited_slot = slot

    def finish(self, slot: Slot, value: bytes) -> ProposalCallback | None:
        """Complete an applied slot; return its callback if the value was proposed here."""
        done = self._proposals.finish(slot, value)
        self._pause_until = self._end_of_pause()
        return done

    def overtaken(self) -> bool:
        """Return True if another ballot's value was applied at one of this term's slots."""
        if self._context.phase not in (PaxosPhase.RECOVERING, PaxosPhase.LEADING):
            return False
        return self._proposals.overtaken(self._context.applied)

    def _propose_value(self, value: bytes, done: ProposalCallback | None, now: float) -> Slot:
        if self._pause_until > -math.inf:
            # `tick` retransmits a lost Accept, and its heartbeat tells followers what was chosen.
            self._heartbeat_at = min(self.deadline, now + self._context.settings.heartbeat_s)
            self._pause_until = -math.inf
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
                # The ballot has been durable since the Prepare, so the local vote can sync in
                # parallel.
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
        """Send a due heartbeat and retransmit unacknowledged Accepts, or step down."""
        context = self._context
        if now < self.deadline:
            return
        heard = sorted(
            (self._acked_at.get(each.id, _NEVER) for each in context.state.replicas),
            reverse=True,
        )
        # A leader without a majority can neither confirm nor choose anything, and one with a full
        # disk cannot vote for its own proposals. Let another replica lead.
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
        """Send a heartbeat now. Its round is confirmed once a majority acknowledges it."""
        context = self._context
        is_upgraded = context.learner.directory.is_enabled(ClusterFeature.RELEASE_0_7)
        kind = EarlyHeartbeat if is_upgraded and now < self._idle_until else Heartbeat
        self.heartbeat_round += 1
        self.round_at = now
        self._awaited_slot = max(self._awaited_slot, context.applied)
        if not self._proposals:
            # Only `tick` retransmits a lost Accept, so rounds that clients trigger must not delay
            # it.
            self._heartbeat_at = now + context.settings.heartbeat_s
        self._waiting_longer.clear()
        if context.others:
            self._unanswered[self.heartbeat_round] = now
            # Bound the memory used while a follower is down.
            self._unanswered.pop(self.heartbeat_round - _UNANSWERED_MAX, None)
        heartbeat = kind(
            context.request(),
            context.id,
            context.incarnation,
            context.state.formatted,
            self.ballot,
            self.heartbeat_round,
            context.applied,
        )
        for other in context.others + context.joining:
            # A heartbeat reports only chosen slots, which no crash can undo.
            context.send(other.id, heartbeat, ordered=False)
        if context.acceptor.promised == self.ballot:
            self._acked_round[context.id] = self.heartbeat_round
            self._acked_at[context.id] = now
        self._count_acks(now)

    def on_heartbeat_ack(self, message: HeartbeatAck, now: float) -> None:
        """Count an acknowledgement, which shows that its sender had promised nothing higher."""
        context = self._context
        if message.ballot != self.ballot:
            return
        self._acked_at[message.replica] = now
        self._acked_applied[message.replica] = message.applied
        target = self._catchup_targets.get(message.replica)
        if target is None or message.applied >= target[0]:
            self._catchup_targets[message.replica] = context.applied, now
        sent_at = self._unanswered.get(message.round)
        if sent_at is not None:
            self._round_trip_s = max(now - sent_at, _ROUND_TRIP_DECAY * self._round_trip_s)
        last = self._acked_round.get(message.replica, 0)
        self._acked_round[message.replica] = max(last, min(message.round, self.heartbeat_round))
        if message.units:
            self._node.host.record_unit_views(message.replica, message.units, now)
        elif message.round == self.heartbeat_round and context.state.active.units:
            self._waiting_longer.add(message.replica)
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
        self._pause_until = self._end_of_pause()

    def _end_of_pause(self) -> float:
        context, settings, others = self._context, self._context.settings, self._context.others
        # Idle: the followers have applied everything except the latest routine commands.
        if (
            context.phase is not PaxosPhase.LEADING
            or self._proposals
            or any(self._acked_applied.get(each.id, -1) < self._awaited_slot for each in others)
        ):
            return -math.inf
        pause_s = settings.pause_s
        if all(each.id in self._waiting_longer for each in others):
            # Every follower has acknowledged the latest heartbeat and announced the longer timeout.
            # Even on a slow network there must be time to retransmit a lost heartbeat.
            longest_s = settings.election_s_min + settings.extra_wait_s
            longest_s -= self._round_trip_s + _REPEATS * settings.heartbeat_s
            pause_s = max(pause_s, min(settings.long_pause_s, longest_s))
        # An unanswered heartbeat may have been lost.
        lost_at = min(self._unanswered.values(), default=math.inf) + self._round_trip_s
        return min(self.round_at + pause_s, lost_at + settings.heartbeat_s)

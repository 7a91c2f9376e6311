"""One replica's Multi-Paxos node, which receives every Paxos message and timer.

Synchronous, with no I/O. It combines election, voting, catch-up and the leader's term, and switches
between them.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from corfu.cluster.layout import Replica
from corfu.config import HUNG_S
from corfu.errors import WireError
from corfu.messages import (
    NO_DIGEST_SLOT,
    Accept,
    Accepted,
    Catchup,
    Chosen,
    Diverged,
    EarlyHeartbeat,
    Expelled,
    HashedAccept,
    Heartbeat,
    HeartbeatAck,
    Nack,
    PaxosMessage,
    Prepare,
    PreVote,
    PreVoted,
    Promise,
    StopVoting,
    TakeOver,
)
from corfu.sequencer.events import FolderOutdated, PendingEffects, ReplicaRemoved, TermStarted
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.membership import REMOVED_MAX, is_listed, is_only_replica
from corfu.sequencer.state.model import Command, ReplicaState, changes_membership, decode
from corfu.types import Address, Ballot, Incarnation, ReplicaId, RequestId, Slot

from .acceptor import AcceptorDoubt
from .catchup import CatchupHandler
from .context import TERM_PHASES, VOTES_BYTES_MAX, PaxosContext, PaxosHost, PaxosPhase
from .divergence import DivergenceDetector
from .election import ROUNDS_PER_SLOT, Election
from .learner import AppliedSlot
from .proposer import ElectionAttempt, ProposalCallback
from .replication import PaxosTerm
from .storage import ReplicaIdentity, RestoredReplica
from .voting import VoteHandler

# Validation of Paxos messages, beyond their checksum.
#
# Dropping a message is always safe: no vote is cast, no promise counted and nothing learnt.

ROUNDS_AHEAD_MAX = 1 << 56
"""How far another replica's ballot may be above all rounds known here.

A membership change skips 2^24 rounds per slot (`election.ROUNDS_PER_SLOT`), so this allows for a
replica that is 2^32 slots ahead. Rounds are u64: without a bound, one bad number could use them all
up, and no leader could ever be elected again.
"""


SLOTS_AHEAD_MAX = 1 << 16
"""How far a vote may be above its voter's applied slot. A leader has far fewer slots open.

The next leader fills every gap below the highest vote, so one bad slot number would keep it busy
forever. A replica that lags further catches up before it votes.
"""


def message_problem(message: PaxosMessage, round_known: int, applied: int) -> str | None:
    """Return why a message must be dropped; None if it is valid.

    Args:
        message: A message from another replica.
        round_known: The highest round that can have been used, as far as this replica knows.
        applied: This replica's applied slot.
    """
    for name in ("ballot", "promised"):
        ballot = getattr(message, name, None)
        if ballot is not None and ballot.round > round_known + ROUNDS_AHEAD_MAX:
            return f"a ballot of round {ballot.round}, where {round_known} is the highest known"
    if isinstance(message, Accept) and message.slot > applied + SLOTS_AHEAD_MAX:
        return f"a vote for slot {message.slot}, where {applied} are applied"
    if isinstance(message, Promise):
        above = max(message.chosen_until, message.snapshot) + SLOTS_AHEAD_MAX
        if any(vote.slot > above for vote in message.accepted):
            return f"votes above slot {above}"
    # Never vote for, or pass on, a value that is not a command. Once chosen, it would permanently
    # stop every replica that tries to apply it.
    try:
        for value in _values(message):
            decode(value)
    except WireError as error:
        return f"an unknown command: {error}"
    return None


def _values(message: PaxosMessage) -> list[bytes]:
    match message:
        case Accept():
            return [message.value]
        case Promise():
            return [vote.value for vote in message.accepted]
        case Chosen():
            return [chosen.value for chosen in message.values]
        case _:
            return []


class PaxosNode:
    """Multi-Paxos for one replica. All handlers put their effects into the outbox."""

    def __init__(
        self,
        *,
        identity: ReplicaIdentity,
        session: Incarnation,
        settings: SequencerSettings,
        restored: RestoredReplica,
        rng: random.Random,
        outbox: PendingEffects,
        host: PaxosHost,
        now: float,
    ) -> None:
        self._context = PaxosContext(
            identity=identity,
            session=session,
            settings=settings,
            restored=restored,
            rng=rng,
            outbox=outbox,
            now=now,
        )
        self.host = host
        """The enclosing replica, which receives Paxos events and knows the units' health."""
        self._out = outbox
        self._catchup = CatchupHandler(self._context, self)
        self._vote_handler = VoteHandler(self._context, self._catchup, self)
        self._election = Election(self._context, self._catchup, self._vote_handler, self, now)
        self._term = PaxosTerm(self._context, self._catchup, self._vote_handler, self)
        self.divergence = DivergenceDetector(self._context, self._term, self)
        self.foreign = 0
        """The number of messages received from replicas that are not in the cluster."""
        self.joined_at = now
        """When this process learned of its admission, or else when it started."""
        self.heard_at: dict[ReplicaId, float] = {}
        self._hosts: dict[ReplicaId, str] = {}
        """The host from which each replica, including this one, last sent a message."""
        self._last_heartbeat: tuple[Ballot, int, float] | None = None
        self._journal_progress = 0, now
        """The journal's `commits_done`, and when a heartbeat last found it idle or advanced."""
        self._handlers: dict[type[PaxosMessage], Callable[[Any, float], None]] = {
            PreVote: self._election.on_pre_vote,
            PreVoted: self._election.on_pre_voted,
            Prepare: self._vote_handler.on_prepare,
            Promise: self._election.on_promise,
            Accept: self._vote_handler.on_accept,
            HashedAccept: self._vote_handler.on_accept,
            Accepted: self._on_accepted,
            Nack: self._on_nack,
            Heartbeat: self._on_heartbeat,
            EarlyHeartbeat: self._on_heartbeat,
            HeartbeatAck: self._on_heartbeat_ack,
            Catchup: self._catchup.on_catchup,
            TakeOver: self._on_take_over,
            Expelled: self._on_expelled,
            Diverged: self.divergence.on_diverged,
            StopVoting: self.divergence.on_stop_voting,
        }

    # Interface for the replica.

    @property
    def id(self) -> ReplicaId:
        """This replica's id."""
        return self._context.id

    @property
    def incarnation(self) -> Incarnation:
        """The incarnation of this replica's data folder."""
        return self._context.incarnation

    @property
    def votes(self) -> bool:
        """Whether this replica's promises and votes count."""
        return self._context.may_vote

    @property
    def state(self) -> ReplicaState:
        """The applied state."""
        return self._context.learner.state

    @property
    def catchup(self) -> CatchupHandler:
        """The catch-up handler, which also offers and downloads images."""
        return self._catchup

    @property
    def applied(self) -> Slot:
        """The slot up to which all values are chosen and applied."""
        return self._context.applied

    @property
    def phase(self) -> PaxosPhase:
        """This replica's current role in leader election."""
        return self._context.phase

    @property
    def leader(self) -> ReplicaId | None:
        """The current leader, as far as this replica knows."""
        return self._context.leader

    @property
    def leader_heard_at(self) -> float:
        """When a leader was last heard from; initially, when this process started."""
        return self._context.leader_heard_at

    @property
    def chosen_until(self) -> Slot:
        """The slot up to which this replica knows that all values are chosen."""
        return max(self.applied, self._catchup.chosen_until)

    @property
    def snapshot(self) -> Slot:
        """The slot of the latest durable snapshot."""
        return self._context.acceptor.snapshot

    @property
    def ballot(self) -> Ballot:
        """The ballot of the current term, if there is one; else the promised ballot."""
        in_term = self._context.phase in TERM_PHASES
        return self._term.ballot if in_term else self._context.acceptor.promised

    @property
    def leads(self) -> bool:
        """Whether this replica leads: its no-op is applied, and it has seen no higher ballot."""
        return self._context.phase is PaxosPhase.LEADING

    @property
    def is_nearly_full(self) -> bool:
        """Whether acceptors may soon refuse a large value, which would delay tokens behind it."""
        return self._context.votes_bytes > VOTES_BYTES_MAX * 3 // 4

    @property
    def admitted(self) -> bool:
        """Whether the applied state lists, or once listed, this replica in the cluster."""
        return self._context.admitted_at is not None

    @property
    def is_membership_durable(self) -> bool:
        """Whether a durable snapshot has the current membership."""
        return self._context.is_membership_durable

    @property
    def doubt(self) -> AcceptorDoubt:
        """Why the acceptor must not vote; `NONE` if it may."""
        return self._context.acceptor.doubt

    @property
    def heartbeat_round(self) -> int:
        """The latest heartbeat round that this replica started."""
        return self._term.heartbeat_round

    @property
    def confirmed_round(self) -> int:
        """The latest heartbeat round that a majority has acknowledged."""
        return self._term.confirmed_round

    @property
    def heartbeat_sent_at(self) -> float:
        """When this replica last sent a heartbeat."""
        return self._term.round_at

    @property
    def deadline(self) -> float:
        """When `tick` must run next."""
        in_term = self._context.phase in TERM_PHASES
        return self._term.deadline if in_term else self._election.deadline

    @property
    def follows_idle_leader(self) -> bool:
        """Whether this replica follows an idle leader, which misses no replica and no unit."""
        return self._context.leader_is_idle and self.phase is PaxosPhase.FOLLOWING

    def lacks_leader(self, now: float) -> bool:
        """Return True if no other replica is known to lead at the moment."""
        context = self._context
        if context.leader is None or context.leader == context.id:
            return True
        settings = context.settings
        return now - context.leader_heard_at > settings.long_pause_s + settings.heartbeat_s

    def new_request(self) -> RequestId:
        """Return a new, unique request id."""
        return self._context.request()

    def alarm(self, text: str) -> None:
        """Raise an alarm, once per distinct text."""
        self._context.alarm(text)

    def address_of(self, replica: Replica) -> Address:
        """Return a replica's current address, which differs from the listed one if it moved."""
        return self._context.address_of(replica)

    def record_address(self, replica: Replica) -> None:
        """Record a replica's verified new address, which the membership list lacks so far."""
        self._context.record_address(replica)

    def propose(self, command: Command, done: ProposalCallback, now: float) -> None:
        """Propose a command. `done` gets its result, or None if the term ends first.

        `done` gets None immediately if this replica does not lead, or too many proposals are in
        flight.
        """
        self._term.propose(command, done, now)

    def send_heartbeat(self, now: float) -> None:
        """Start a heartbeat round now. Only valid during a term."""
        assert self._context.phase in TERM_PHASES
        self._term.send_heartbeat(now)

    def is_silent(self, host: str, now: float, least_s: float) -> bool:
        """Return True if `host` runs only other replicas, all silent for `least_s` seconds."""
        there = [each.id for each in self.state.replicas if self._hosts.get(each.id) == host]
        if not there or self.id in there:
            return False
        return all(now - self.heard_at[id_] >= least_s for id_ in there)

    def is_followed_by(self, replica: ReplicaId, now: float, within_s: float) -> bool:
        """Return True if this replica leads, and `replica` recently acknowledged it as a voter."""
        return self.leads and self._term.is_followed_by(replica, now, within_s)

    def has_promise_of(self, replica: ReplicaId) -> bool:
        """Return True if this replica leads, and `replica` is known to have promised its ballot."""
        return self.leads and self._term.has_promise_of(replica)

    def follower_lags(self) -> dict[ReplicaId, float]:
        """Return the seconds by which followers lag behind this leader; empty unless it leads."""
        return self._term.follower_lags() if self.leads else {}

    def hand_over(self, to: ReplicaId | None, now: float) -> bool:
        """Transfer leadership to `to`, or to the most up-to-date follower if `to` is None.

        Returns False if this replica does not lead, or there is no such follower.
        """
        successor = self._term.best_successor(now) if to is None else to
        if not self.leads or successor is None or successor == self.id:
            return False
        self._term.hand_over(successor)
        return True

    def snapshot_wanted(self) -> tuple[Slot, ReplicaState] | None:
        """Return the slot and state to write as a snapshot now; None if none is due."""
        context = self._context
        behind = context.applied - context.acceptor.snapshot
        # State that was installed, or learnt while in doubt, is not in the journal as local votes.
        # Only a snapshot makes it durable.
        urgent = context.installed > context.acceptor.snapshot or not context.acceptor.votes
        # Likewise, only a snapshot keeps old versions out of a folder whose directory is open.
        urgent |= context.learner.directory.opened_at > context.acceptor.snapshot
        # Without a snapshot, a restart may find an earlier membership, whose majority is gone.
        urgent |= not context.is_membership_durable
        urgent |= context.votes_bytes > VOTES_BYTES_MAX // 2
        if behind >= context.settings.snapshot_slots or (behind and urgent):
            return context.applied, context.state
        return None

    def snapshot_saved(self, slot: Slot, now: float) -> None:
        """Discard the votes up to `slot`, now that its snapshot is durable."""
        self._context.acceptor.forget(slot)
        self._context.votes.release(slot)
        self._election.try_end_doubt(now)

    def on_units_changed(self, now: float) -> None:
        """Handle a probe's result, for which the replicas of a new cluster wait."""
        self._election.try_end_doubt(now)

    def step_down(self, now: float, *, rest_s: float = 0.0) -> None:
        """Stop leading or campaigning, and delay the next election by an extra `rest_s`."""
        context = self._context
        led = self.leads
        if context.acceptor.votes:
            context.phase = PaxosPhase.FOLLOWING
            context.timeout_at = now + context.random_timeout() + rest_s
        else:
            # The ballot was too low. Retry soon, as the cluster lacks a vote until the doubt ends.
            context.phase = PaxosPhase.IN_DOUBT
            context.timeout_at = now + context.random_start()
        if context.leader == context.id:
            context.leader = None
        self._election.attempt = None
        dropped = self._term.end()
        if led:
            self.host.on_deposed()
        for done in dropped:
            done(None)

    # Events.

    def handle(self, message: PaxosMessage, sender: Address, now: float) -> None:
        """Handle a message from another replica, or from this one after a journal commit."""
        # A sender must match the membership list in both id and incarnation to vote or get replies,
        # because a reformatted replica has forgotten its votes.
        if not self._context.is_in_cluster(message.replica, message.incarnation):
            self.foreign += 1
            self._on_foreign(message, sender, now)
            return
        if (
            isinstance(message, PreVote | Prepare | Heartbeat)
            and message.formatted != self.state.formatted
        ):
            self._alarm_bootstrap(message, sender)
            return
        self.heard_at[message.replica] = now
        self._hosts[message.replica] = sender.host
        self._context.heard_from(message.replica, sender)
        if not (self._is_valid(message) and self.divergence.admits(message, now)):
            return
        if isinstance(message, Chosen):
            self._catchup.on_chosen(message, sender, now)
        else:
            self._handlers[type(message)](message, now)

    def _alarm_bootstrap(self, message: PaxosMessage, sender: Address) -> None:
        self._context.alarm(
            f"replica {message.replica} at {sender} was formatted with another bootstrap: keep"
            " the folders that have served clients, and format the new ones with their bootstrap"
        )

    def _is_valid(self, message: PaxosMessage) -> bool:
        context = self._context
        known = max(context.round_seen, context.acceptor.promised.round)
        why = message_problem(
            message, max(known, context.applied * ROUNDS_PER_SLOT), context.applied
        )
        if why is not None:
            context.alarm(f"replica {message.replica} sent {why}: dropped")
        return why is None

    def _on_foreign(self, message: PaxosMessage, sender: Address, now: float) -> None:
        """Handle a message from a replica that is not in the local membership list."""
        context = self._context
        for gone in self.state.removed:
            if (gone.id, gone.incarnation) == (message.replica, message.incarnation):
                # The sender was removed, and would campaign forever. But until the new replicas
                # have created an epoch, it may be the only one left that knows the new membership.
                if context.is_membership_durable and not is_listed(
                    self.state.active.replicas, gone
                ):
                    reply = Expelled(
                        message.request, context.id, context.incarnation, gone.incarnation
                    )
                    context.send_to(gone.address, reply)
                return
        if isinstance(message, Catchup):
            is_joining = any(each.incarnation == message.incarnation for each in context.joining)
            if is_joining and self.divergence.admits(message, now):
                self._catchup.on_catchup(message, now)
        elif is_only_replica(self.state, context.id):
            self._check_only_replica(message, sender)
        else:
            self._learn_from_unlisted(message, sender, now)
        if message.replica in {known.id for known in self.state.replicas}:
            # A joining replica has a new id, and a replica that lost its folder gets the same
            # incarnation again. So the cluster can never use this sender.
            self._alarm_bootstrap(message, sender)

    def _check_only_replica(self, message: PaxosMessage, sender: Address) -> None:
        """Stop this replica if the cluster has grown, and this folder has forgotten that.

        Rule `only-replica-recovers-alone`: every change of a cluster of one needs this replica's
        vote, so an intact folder has the change in its state or among its votes.
        """
        state, votes = self.state, self._context.acceptor.accepted
        # A replica that was never admitted sends neither of these messages.
        if not isinstance(message, Heartbeat | PreVote) or message.formatted != state.formatted:
            return
        may_be_removed = len(state.removed) >= REMOVED_MAX
        may_be_added = any(
            slot > self.applied and changes_membership(value) for slot, (_, value) in votes.items()
        )
        if not (may_be_removed or may_be_added):
            evidence = f"the addition of replica {message.replica} at {sender}"
            self._out.notify(FolderOutdated(evidence))

    def _learn_from_unlisted(self, message: PaxosMessage, sender: Address, now: float) -> None:
        context = self._context
        # The sender may have joined since. Any replica may report chosen values, since they never
        # change, but its votes and promises count only once it is listed here too. Catch up from a
        # candidate as well if no leader is alive, because its majority may need this replica.
        if isinstance(message, PreVote | Prepare | Heartbeat):
            if isinstance(message, Heartbeat):
                wanted = message.chosen_until > context.applied
            else:
                wanted = now - context.leader_heard_at >= context.settings.election_s_min
            if wanted and message.formatted == self.state.formatted:
                self._catchup.catch_up_from(sender, now)
        elif (
            isinstance(message, Chosen)
            and self._catchup.was_asked_for(message)
            and self._is_valid(message)
            and self.divergence.admits(message, now)
        ):
            self._catchup.on_chosen(message, sender, now)

    def _on_expelled(self, message: Expelled, now: float) -> None:
        # The sender reports only an applied removal, which is chosen and therefore final.
        if message.expelled == self._context.incarnation:
            self._out.notify(ReplicaRemoved())

    def _on_take_over(self, message: TakeOver, now: float) -> None:
        # Obey only the current leader: a stale request must not depose anyone.
        if message.ballot == self._context.acceptor.promised:
            self._election.take_over(now)

    def tick(self, now: float) -> None:
        """Run the timer of the current role."""
        if self._context.phase in TERM_PHASES:
            self._term.tick(now)
        else:
            self._election.tick(now)

    def _on_accepted(self, message: Accepted, now: float) -> None:
        if self._context.phase in TERM_PHASES:
            self._term.on_accepted(message, now)

    def _on_heartbeat_ack(self, message: HeartbeatAck, now: float) -> None:
        if self._context.phase in TERM_PHASES:
            self._term.on_heartbeat_ack(message, now)

    def _on_nack(self, message: Nack, now: float) -> None:
        self._context.round_seen = max(self._context.round_seen, message.promised.round)
        if message.ballot == self._used_ballot() and message.promised > message.ballot:
            self.step_down(now)

    def _on_heartbeat(self, message: Heartbeat, now: float) -> None:
        context = self._context
        if message.replica == context.id:
            return
        promised = context.acceptor.promised
        if message.ballot < promised:
            if context.may_vote:
                context.nack(message.replica, message.ballot)
            return
        if message.chosen_until < context.learner.directory.opened_at:
            # A leader of an old version could never catch up, and would block other elections. Do
            # not follow it, and let the other replicas catch up so that they do not either.
            for other in context.others:
                self._catchup.send_progress(other.id, message.request)
            return
        if message.ballot > promised:
            if not context.has_room(0):
                return
            self.observe_ballot(message.ballot, now)
            context.raise_promise(message.ballot)
        self.observe_leader(message.replica, now, waits_longer=self._follows_pause(message, now))
        context.leader_is_idle = context.waits_longer or isinstance(message, EarlyHeartbeat)
        self._catchup.learn_from_heartbeat(message, now)
        # An acceptor in doubt may have forgotten a higher promise, so it acknowledges no leader.
        if context.may_vote:
            own = context.learner.applied_hash
            ack = HeartbeatAck(
                message.request,
                context.id,
                context.incarnation,
                message.ballot,
                message.round,
                context.applied,
                own.slot if own.hash else NO_DIGEST_SLOT,
                own.hash,
                # An empty list of units announces the longer timeout. An idle leader misses no
                # unit, and any other leader sends its next heartbeat soon.
                () if context.waits_longer else self.host.unit_views(now),
            )
            # Rule `acks-pass-slow-disks`.
            is_hung = self._is_journal_hung(now)
            context.send(message.replica, ack, ordered=is_hung or not context.is_promise_durable)

    def _is_journal_hung(self, now: float) -> bool:
        """Return True if one commit has been in flight during the heartbeats of `HUNG_S`."""
        journal = self._context.votes.journal
        commits_done, since = self._journal_progress
        if not journal.committing or journal.commits_done != commits_done:
            self._journal_progress = journal.commits_done, now
            return False
        return now - since >= HUNG_S

    def _follows_pause(self, heartbeat: Heartbeat, now: float) -> bool:
        """Return True if the gap since the previous heartbeat shows that the leader is idle."""
        settings, last = self._context.settings, self._last_heartbeat
        if last is not None and heartbeat.ballot == last[0] and heartbeat.round <= last[1]:
            # A delayed or duplicate heartbeat; a newer one was already acknowledged.
            return self._context.waits_longer
        self._last_heartbeat = heartbeat.ballot, heartbeat.round, now
        if last is None or heartbeat.ballot != last[0]:
            return False
        return now - last[2] > (settings.heartbeat_s + settings.pause_s) / 2

    # Events from the roles (`NodeEvents`).

    def observe_ballot(self, ballot: Ballot, now: float) -> None:
        """Step down if `ballot` is higher than that of this replica's attempt or term."""
        context = self._context
        context.round_seen = max(context.round_seen, ballot.round)
        own = self._used_ballot()
        if own is not None and ballot > own and context.phase is not PaxosPhase.IN_DOUBT:
            self.step_down(now)
        elif context.phase is PaxosPhase.PRE_VOTING and ballot > context.acceptor.promised:
            # Another candidate is further. A late pre-vote must not make this replica overtake it.
            context.phase = PaxosPhase.FOLLOWING
            self._election.attempt = None

    def _used_ballot(self) -> Ballot | None:
        """Return the ballot that other replicas may have promised to this one, if any."""
        if self._context.phase in TERM_PHASES:
            return self._term.ballot
        attempt = self._election.attempt
        if attempt is None or self._context.phase is PaxosPhase.PRE_VOTING:
            return None
        return attempt.ballot

    def observe_leader(self, replica: ReplicaId, now: float, *, waits_longer: bool) -> None:
        """Reset the election timeout, to the longer idle timeout if `waits_longer` is set."""
        context = self._context
        was_idle = context.leader_is_idle and context.leader == replica
        context.leader = replica
        context.leader_heard_at = now
        context.waits_longer = waits_longer
        context.leader_is_idle = waits_longer or was_idle
        if context.phase is PaxosPhase.PRE_VOTING:
            context.phase = PaxosPhase.FOLLOWING
            self._election.attempt = None
        if context.phase is PaxosPhase.FOLLOWING:
            context.timeout_at = now + context.random_timeout()

    def on_elected(self, attempt: ElectionAttempt, now: float) -> None:
        """Begin a term, since a majority has promised the ballot."""
        self._term.begin(attempt, now)

    def on_slots_applied(self, applied: list[AppliedSlot], now: float) -> None:
        """Complete the proposals of newly applied slots, and notify the replica."""
        for each in applied:
            done = self._term.finish(each.slot, each.value)
            if done is not None:
                done(each.outcome)
        if not self.admitted:
            self._context.check_admission()
            self.joined_at = now
        self._election.membership_changed(now)
        if self._term.overtaken():
            # A late catch-up reply can reveal a successor before the successor's own messages do.
            self.step_down(now)
        elif self._term.membership_changed():
            self.step_down(now)
            # Campaign among the new replicas immediately, so that none waits for a timeout.
            self._election.take_over(now)
        elif self._context.phase is PaxosPhase.RECOVERING:
            self._term.recover_slots(now)
        if self._term.opened():
            self._out.notify(TermStarted(self._term.ballot))
        self.host.on_applied(now)

    def on_catchup_reply(self, source: ReplicaId, chosen_until: Slot, now: float) -> None:
        """Resume the recovery steps that were waiting for chosen values."""
        self._election.correct_progress(source, chosen_until)
        self._term.correct_progress(source, chosen_until)
        self._election.try_end_doubt(now)
        self._term.recover_slots(now)

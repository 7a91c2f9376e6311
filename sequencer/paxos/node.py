"""This replica's part in the Paxos group: every Paxos message comes here, and every timer.

Pure and synchronous. Composes elections, voting, learning and the leader's term, and decides when
one gives way to another.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from corfu.errors import WireError
from corfu.layout import Replica
from corfu.messages import (
    Accept,
    Accepted,
    Catchup,
    Chosen,
    Expelled,
    Heartbeat,
    HeartbeatAck,
    Nack,
    PaxosMessage,
    Prepare,
    PreVote,
    PreVoted,
    Promise,
    TakeOver,
)
from corfu.sequencer.events import PendingEffects, ReplicaRemoved, TermStarted
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.machine import is_listed
from corfu.sequencer.state.model import Command, ReplicaState, decode
from corfu.types import Address, Ballot, Incarnation, ReplicaId, RequestId, Slot

from .acceptor import AcceptorDoubt
from .catchup import CatchupHandler
from .context import TERM_PHASES, VOTES_BYTES_MAX, PaxosContext, PaxosHost, PaxosPhase
from .election import ROUNDS_PER_SLOT, Election
from .learner import AppliedSlot
from .proposer import ElectionAttempt, ProposalCallback
from .replication import PaxosTerm
from .storage import ReplicaIdentity, RestoredReplica
from .voting import VoteHandler

# What a member's message must not contain, whatever its checksum says.
#
# Pure. Dropping a message is always safe: no vote is given, no promise counted, nothing learnt.

ROUNDS_AHEAD_MAX = 1 << 56
"""How far above all rounds known here another member's ballot may lie.

A change of members skips 2^24 rounds for each slot (`election.ROUNDS_PER_SLOT`), so this leaves
room for one who is 2^32 slots ahead. Rounds are u64: without a bound one bad number would use up
all there are, and nobody could lead ever again.
"""


SLOTS_AHEAD_MAX = 1 << 16
"""How far above what its voter has applied a vote may stand; a leader has far fewer slots open.

The next leader fills every gap below the highest vote, so one bad slot would keep it busy for ever.
A replica that is further behind fetches what is chosen before it votes.
"""


def message_problem(message: PaxosMessage, round_known: int, applied: int) -> str | None:
    """Return why a message is to be dropped; None if it is not.

    Args:
        message: What a member sent.
        round_known: The highest round that can have been used, as far as is known here.
        applied: Up to which slot all is applied here.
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
    # A vote for what is no command must not be given or passed on: once chosen it stands in the
    # log, and stops every replica that comes to apply it, for ever.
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
    """Paxos for one replica. Every handler puts its effects into the outbox."""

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
        """What this is a part of: it hears how the group fares, and knows how the units are."""
        self._out = outbox
        self._catchup = CatchupHandler(self._context, self)
        self._vote_handler = VoteHandler(self._context, self._catchup, self)
        self._election = Election(self._context, self._catchup, self._vote_handler, self, now)
        self._term = PaxosTerm(self._context, self._catchup, self._vote_handler, self)
        self.foreign = 0
        """Messages dropped because their sender is no member."""
        self.heard_at: dict[ReplicaId, float] = {}
        self._hosts: dict[ReplicaId, str] = {}
        """From which host each member was heard last, this one included."""
        self._last_heartbeat: tuple[Ballot, int, float] | None = None
        self._handlers: dict[type[PaxosMessage], Callable[[Any, float], None]] = {
            PreVote: self._election.on_pre_vote,
            PreVoted: self._election.on_pre_voted,
            Prepare: self._vote_handler.on_prepare,
            Promise: self._election.on_promise,
            Accept: self._vote_handler.on_accept,
            Accepted: self._on_accepted,
            Nack: self._on_nack,
            Heartbeat: self._on_heartbeat,
            HeartbeatAck: self._on_heartbeat_ack,
            Catchup: self._catchup.on_catchup,
            TakeOver: self._on_take_over,
            Expelled: self._on_expelled,
        }

    # What others ask of it.

    @property
    def id(self) -> ReplicaId:
        """The own replica id."""
        return self._context.id

    @property
    def incarnation(self) -> Incarnation:
        """Which folder this replica has."""
        return self._context.incarnation

    @property
    def votes(self) -> bool:
        """Tell if its promises and votes count."""
        return self._context.may_vote

    @property
    def state(self) -> ReplicaState:
        """The applied state."""
        return self._context.learner.state

    @property
    def catchup(self) -> CatchupHandler:
        """What offers and fetches images."""
        return self._catchup

    @property
    def applied(self) -> Slot:
        """Every slot up to it is chosen and applied."""
        return self._context.applied

    @property
    def phase(self) -> PaxosPhase:
        """What it is doing about leadership."""
        return self._context.phase

    @property
    def leader(self) -> ReplicaId | None:
        """Who leads, as far as it knows."""
        return self._context.leader

    @property
    def leader_heard_at(self) -> float:
        """When a leader was last heard, or this process began."""
        return self._context.leader_heard_at

    @property
    def chosen_until(self) -> Slot:
        """Every slot up to it is chosen, as far as this replica has heard."""
        return max(self.applied, self._catchup.chosen_until)

    @property
    def snapshot(self) -> Slot:
        """Up to where the durable snapshot goes."""
        return self._context.acceptor.snapshot

    @property
    def ballot(self) -> Ballot:
        """The ballot it leads with, else the one it promised."""
        in_term = self._context.phase in TERM_PHASES
        return self._term.ballot if in_term else self._context.acceptor.promised

    @property
    def leads(self) -> bool:
        """Tell if its no-op was applied under its ballot, and no higher ballot was met since."""
        return self._context.phase is PaxosPhase.LEADING

    @property
    def is_nearly_full(self) -> bool:
        """Tell if acceptors may soon refuse a large value, and tokens would wait behind it."""
        return self._context.votes_bytes > VOTES_BYTES_MAX * 3 // 4

    @property
    def admitted(self) -> bool:
        """Tell if this replica is, or was, a member by what it has applied."""
        return self._context.admitted_at is not None

    @property
    def doubt(self) -> AcceptorDoubt:
        """Whether its acceptor votes."""
        return self._context.acceptor.doubt

    @property
    def heartbeat_round(self) -> int:
        """The last heartbeat round that it began."""
        return self._term.heartbeat_round

    @property
    def confirmed_round(self) -> int:
        """The last of its heartbeat rounds that a majority has answered."""
        return self._term.confirmed_round

    @property
    def deadline(self) -> float:
        """When `tick` is wanted."""
        in_term = self._context.phase in TERM_PHASES
        return self._term.deadline if in_term else self._election.deadline

    @property
    def follows_idle_leader(self) -> bool:
        """Tell if it follows a leader that misses nobody: no replica, and no unit."""
        context = self._context
        idle = context.waits_longer and not context.leader_overdue
        return idle and self.phase is PaxosPhase.FOLLOWING

    def lacks_leader(self, now: float) -> bool:
        """Tell if no other replica is known to lead just now."""
        context = self._context
        if context.leader is None or context.leader == context.id:
            return True
        settings = context.settings
        return now - context.leader_heard_at > settings.long_pause_s + settings.heartbeat_s

    def new_request(self) -> RequestId:
        """Return a request id never used before."""
        return self._context.request()

    def address_of(self, replica: Replica) -> Address:
        """Return where a member is: at the address in the members list, unless it has moved."""
        return self._context.address_of(replica)

    def record_address(self, replica: Replica) -> None:
        """Note that a member was found at another address than the members list names."""
        self._context.record_address(replica)

    def propose(self, command: Command, done: ProposalCallback, now: float) -> None:
        """Propose a command; `done` hears its applied outcome, or None if the term ends first.

        None comes at once if this replica does not lead, or too much is under way.
        """
        self._term.propose(command, done, now)

    def send_heartbeat(self, now: float) -> None:
        """Begin a heartbeat round now; only during a term."""
        assert self._context.phase in TERM_PHASES
        self._term.send_heartbeat(now)

    def is_silent(self, host: str, now: float, least_s: float) -> bool:
        """Tell if others are at a host, and none of them was heard for `least_s` seconds."""
        there = [each.id for each in self.state.replicas if self._hosts.get(each.id) == host]
        if not there or self.id in there:
            return False
        return all(now - self.heard_at[id_] >= least_s for id_ in there)

    def is_followed_by(self, replica: ReplicaId, now: float, within_s: float) -> bool:
        """Tell if this replica leads, and another one that votes has lately answered it."""
        return self.leads and self._term.is_followed_by(replica, now, within_s)

    def hand_over(self, to: ReplicaId | None, now: float) -> bool:
        """Ask a follower (None: the one that is best off) to lead; False if there is none."""
        successor = self._term.best_successor(now) if to is None else to
        if not self.leads or successor is None or successor == self.id:
            return False
        self._term.hand_over(successor)
        return True

    def snapshot_wanted(self) -> tuple[Slot, ReplicaState] | None:
        """Return what should be written to the snapshot file now, if anything."""
        context = self._context
        behind = context.applied - context.acceptor.snapshot
        # What was installed, or learnt in doubt, stands in no journal as this replica's votes:
        # only a snapshot makes it lasting.
        urgent = context.installed > context.acceptor.snapshot or not context.acceptor.votes
        # And only a snapshot keeps old versions out of a folder whose directory is open.
        urgent |= context.learner.directory.opened_at > context.acceptor.snapshot
        urgent |= context.votes_bytes > VOTES_BYTES_MAX // 2
        if behind >= context.settings.snapshot_slots or (behind and urgent):
            return context.applied, context.state
        return None

    def snapshot_saved(self, slot: Slot, now: float) -> None:
        """Note that the state as of `slot` is durably on disk: the votes below may go."""
        self._context.acceptor.forget(slot)
        self._context.votes.release(slot)
        self._election.try_end_doubt(now)

    def step_down(self, now: float, *, rest_s: float = 0.0) -> None:
        """Stop leading, or trying to; start no election for `rest_s` more than usual."""
        context = self._context
        led = self.leads
        if context.acceptor.votes:
            context.phase = PaxosPhase.FOLLOWING
            context.timeout_at = now + context.random_timeout() + rest_s
        else:
            # Its ballot was too low. Until its doubt ends the group has one vote less.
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
        """Handle a message of another member, or of its own from behind the journal."""
        # Who is not a member (id and incarnation) neither votes nor is told anything: a replica
        # formatted anew has forgotten its votes.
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
        if not self._is_valid(message):
            return
        if isinstance(message, Chosen):
            self._catchup.on_chosen(message, sender, now)
        else:
            self._handlers[type(message)](message, now)

    def _alarm_bootstrap(self, message: PaxosMessage, sender: Address) -> None:
        self._context.alarm(
            f"replica {message.replica} at {sender} was formatted with another bootstrap: format"
            " it anew, with that of the others"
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
        """Handle a message of a replica that is no member, as far as is known here."""
        context = self._context
        for gone in self.state.removed:
            if (gone.id, gone.incarnation) == (message.replica, message.incarnation):
                # It was replaced, and would ask for votes for ever. But before the new members have
                # made an epoch it may be the only one left who knows that they are the members.
                if not is_listed(self.state.active.replicas, gone):
                    reply = Expelled(
                        message.request, context.id, context.incarnation, gone.incarnation
                    )
                    context.send_to(gone.address, reply)
                return
        if message.replica in {known.id for known in self.state.replicas}:
            # A joining replica has an id of its own, and a member that lost its folder the same
            # incarnation again. So the group can never use this one.
            self._alarm_bootstrap(message, sender)
        # It may have become a member since: of what is chosen anybody may tell, for that never
        # changes. Votes and promises are counted only once it is a member here, too. A candidate
        # is asked as well, where no leader is heard: its majority may need this replica.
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
        ):
            self._catchup.on_chosen(message, sender, now)

    def _on_expelled(self, message: Expelled, now: float) -> None:
        # A member says so only of what it has applied, so it is chosen: there is no way back.
        if message.expelled == self._context.incarnation:
            self._out.notify(ReplicaRemoved())

    def _on_take_over(self, message: TakeOver, now: float) -> None:
        # Only at the word of the leader that it follows: an old one's must depose nobody.
        if message.ballot == self._context.acceptor.promised:
            self._election.take_over(now)

    def tick(self, now: float) -> None:
        """Do what is due."""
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
            # A leader of an old version would never catch up, and keep all others from leading.
            # It is not followed, nor by the others once they know as much.
            for other in context.others:
                self._catchup.send_progress(other.id, message.request)
            return
        if message.ballot > promised:
            if not context.has_room(0):
                return
            self.observe_ballot(message.ballot, now)
            context.raise_promise(message.ballot)
        self.observe_leader(message.replica, now, waits_longer=self._leader_is_idle(message, now))
        self._catchup.learn_from_heartbeat(message, now)
        # One in doubt may have promised a higher ballot and not know it: it confirms nobody.
        if context.may_vote:
            ack = HeartbeatAck(
                message.request,
                context.id,
                context.incarnation,
                message.ballot,
                message.round,
                context.applied,
                context.learner.digest_slot,
                context.learner.digest,
                # To tell nothing of the units is to say that it waits longer. A quiet leader misses
                # no unit; the next heartbeat of any other comes soon.
                () if context.waits_longer else self.host.unit_views(now),
            )
            context.send(message.replica, ack)

    def _leader_is_idle(self, heartbeat: Heartbeat, now: float) -> bool:
        """Tell if a heartbeat came so late after the one before that its leader seems quiet."""
        settings, last = self._context.settings, self._last_heartbeat
        if last is not None and heartbeat.ballot == last[0] and heartbeat.round <= last[1]:
            # An old one that comes late, or again: the newest was answered already.
            return self._context.waits_longer
        self._last_heartbeat = heartbeat.ballot, heartbeat.round, now
        if last is None or heartbeat.ballot != last[0]:
            return False
        return now - last[2] > (settings.heartbeat_s + settings.pause_s) / 2

    # What the roles tell each other.

    def observe_ballot(self, ballot: Ballot, now: float) -> None:
        """Somebody uses `ballot`: stop an own attempt, or term, under a lower one."""
        self._context.round_seen = max(self._context.round_seen, ballot.round)
        own = self._used_ballot()
        if own is not None and ballot > own and self._context.phase is not PaxosPhase.IN_DOUBT:
            self.step_down(now)

    def _used_ballot(self) -> Ballot | None:
        """Return the ballot that others may have promised to this replica."""
        if self._context.phase in TERM_PHASES:
            return self._term.ballot
        attempt = self._election.attempt
        if attempt is None or self._context.phase is PaxosPhase.PRE_VOTING:
            return None
        return attempt.ballot

    def observe_leader(self, replica: ReplicaId, now: float, *, waits_longer: bool = False) -> None:
        """A leader is alive: no election now; `waits_longer`: nor as soon as usual."""
        context = self._context
        context.leader = replica
        context.leader_heard_at = now
        context.waits_longer = waits_longer
        context.leader_overdue = False
        if context.phase is PaxosPhase.PRE_VOTING:
            context.phase = PaxosPhase.FOLLOWING
            self._election.attempt = None
        if context.phase is PaxosPhase.FOLLOWING:
            context.timeout_at = now + context.random_timeout()

    def on_elected(self, attempt: ElectionAttempt, now: float) -> None:
        """A majority has promised: the term begins."""
        self._term.begin(attempt, now)

    def on_slots_applied(self, applied: list[AppliedSlot], now: float) -> None:
        """Tell who proposed what was applied, and that the state changed."""
        for each in applied:
            done = self._term.finish(each.slot, each.value)
            if done is not None:
                done(each.outcome)
        self._context.check_admission()
        self._election.membership_changed(now)
        if self._term.overtaken():
            # A late answer to a catch-up may tell of a successor before its own messages do.
            self.step_down(now)
        elif self._term.membership_changed():
            self.step_down(now)
            # It asks the new members at once; nobody else is to wait for a timeout.
            self._election.take_over(now)
        elif self._context.phase is PaxosPhase.RECOVERING:
            self._term.recover_slots(now)
        if self._term.opened():
            self._out.notify(TermStarted(self._term.ballot))
        self.host.on_applied(now)

    def on_catchup_reply(self, source: ReplicaId, chosen_until: Slot, now: float) -> None:
        """Go on with what waited for chosen values."""
        self._election.correct_progress(source, chosen_until)
        self._term.correct_progress(source, chosen_until)
        self._election.try_end_doubt(now)
        self._term.recover_slots(now)

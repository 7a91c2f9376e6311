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


def objection(message: PaxosMessage, round_known: int, applied: int) -> str | None:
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
        core: PaxosHost,
        now: float,
    ) -> None:
        self._member = PaxosContext(
            identity=identity,
            session=session,
            settings=settings,
            restored=restored,
            rng=rng,
            outbox=outbox,
            now=now,
        )
        self.core = core
        """What this is a part of: it hears how the group fares, and knows how the units are."""
        self._out = outbox
        self._learning = CatchupHandler(self._member, self)
        self._voting = VoteHandler(self._member, self._learning, self)
        self._election = Election(self._member, self._learning, self._voting, self, now)
        self._term = PaxosTerm(self._member, self._learning, self._voting, self)
        self.foreign = 0
        """Messages dropped because their sender is no member."""
        self.heard_at: dict[ReplicaId, float] = {}
        self._hosts: dict[ReplicaId, str] = {}
        """From which host each member was heard last, this one included."""
        self._last_beat: tuple[Ballot, int, float] | None = None
        self._handlers: dict[type[PaxosMessage], Callable[[Any, float], None]] = {
            PreVote: self._election.on_pre_vote,
            PreVoted: self._election.on_pre_voted,
            Prepare: self._voting.on_prepare,
            Promise: self._election.on_promise,
            Accept: self._voting.on_accept,
            Accepted: self._on_accepted,
            Nack: self._on_nack,
            Heartbeat: self._on_heartbeat,
            HeartbeatAck: self._on_heartbeat_ack,
            Catchup: self._learning.on_catchup,
            TakeOver: self._on_take_over,
            Expelled: self._on_expelled,
        }

    # What others ask of it.

    @property
    def id(self) -> ReplicaId:
        """The own replica id."""
        return self._member.id

    @property
    def incarnation(self) -> Incarnation:
        """Which folder this replica has."""
        return self._member.incarnation

    @property
    def votes(self) -> bool:
        """Tell if its promises and votes count."""
        return self._member.may_vote

    @property
    def state(self) -> ReplicaState:
        """The applied state."""
        return self._member.learner.state

    @property
    def learning(self) -> CatchupHandler:
        """What offers and fetches images."""
        return self._learning

    @property
    def applied(self) -> Slot:
        """Every slot up to it is chosen and applied."""
        return self._member.applied

    @property
    def phase(self) -> PaxosPhase:
        """What it is doing about leadership."""
        return self._member.phase

    @property
    def leader(self) -> ReplicaId | None:
        """Who leads, as far as it knows."""
        return self._member.leader

    @property
    def leader_heard_at(self) -> float:
        """When a leader was last heard, or this process began."""
        return self._member.leader_heard_at

    @property
    def chosen_until(self) -> Slot:
        """Every slot up to it is chosen, as far as this replica has heard."""
        return max(self.applied, self._learning.chosen_until)

    @property
    def snapshot(self) -> Slot:
        """Up to where the durable snapshot goes."""
        return self._member.acceptor.snapshot

    @property
    def ballot(self) -> Ballot:
        """The ballot it leads with, else the one it promised."""
        in_term = self._member.phase in TERM_PHASES
        return self._term.ballot if in_term else self._member.acceptor.promised

    @property
    def leads(self) -> bool:
        """Tell if its no-op was applied under its ballot, and no higher ballot was met since."""
        return self._member.phase is PaxosPhase.LEADING

    @property
    def is_nearly_full(self) -> bool:
        """Tell if acceptors may soon refuse a large value, and tokens would wait behind it."""
        return self._member.votes_bytes > VOTES_BYTES_MAX * 3 // 4

    @property
    def admitted(self) -> bool:
        """Tell if this replica is, or was, a member by what it has applied."""
        return self._member.admitted_at is not None

    @property
    def doubt(self) -> AcceptorDoubt:
        """Whether its acceptor votes."""
        return self._member.acceptor.doubt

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
        in_term = self._member.phase in TERM_PHASES
        return self._term.deadline if in_term else self._election.deadline

    @property
    def follows_quiet_leader(self) -> bool:
        """Tell if it follows a leader that misses nobody: no replica, and no unit."""
        member = self._member
        quiet = member.waits_longer and not member.misses_leader
        return quiet and self.phase is PaxosPhase.FOLLOWING

    def lacks_leader(self, now: float) -> bool:
        """Tell if no other replica is known to lead just now."""
        member = self._member
        if member.leader is None or member.leader == member.id:
            return True
        settings = member.settings
        return now - member.leader_heard_at > settings.long_pause_s + settings.heartbeat_s

    def new_request(self) -> RequestId:
        """Return a request id never used before."""
        return self._member.request()

    def place_of(self, replica: Replica) -> Address:
        """Return where a member is: at the address in the members list, unless it has moved."""
        return self._member.place_of(replica)

    def record_address(self, replica: Replica) -> None:
        """Note that a member was found at another address than the members list names."""
        self._member.record_address(replica)

    def propose(self, command: Command, done: ProposalCallback, now: float) -> None:
        """Propose a command; `done` hears its applied outcome, or None if the term ends first.

        None comes at once if this replica does not lead, or too much is under way.
        """
        self._term.propose(command, done, now)

    def send_heartbeat(self, now: float) -> None:
        """Begin a heartbeat round now; only during a term."""
        assert self._member.phase in TERM_PHASES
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
        heir = self._term.best_successor(now) if to is None else to
        if not self.leads or heir is None or heir == self.id:
            return False
        self._term.hand_over(heir)
        return True

    def snapshot_wanted(self) -> tuple[Slot, ReplicaState] | None:
        """Return what should be written to the snapshot file now, if anything."""
        member = self._member
        behind = member.applied - member.acceptor.snapshot
        # What was installed, or learnt in doubt, stands in no journal as this replica's votes:
        # only a snapshot makes it lasting.
        urgent = member.installed > member.acceptor.snapshot or not member.acceptor.votes
        # And only a snapshot keeps old versions out of a folder whose directory is open.
        urgent |= member.learner.directory.opened_at > member.acceptor.snapshot
        urgent |= member.votes_bytes > VOTES_BYTES_MAX // 2
        if behind >= member.settings.snapshot_slots or (behind and urgent):
            return member.applied, member.state
        return None

    def snapshot_saved(self, slot: Slot, now: float) -> None:
        """Note that the state as of `slot` is durably on disk: the votes below may go."""
        self._member.acceptor.forget(slot)
        self._member.votes.release(slot)
        self._election.try_end_doubt(now)

    def step_down(self, now: float, *, rest_s: float = 0.0) -> None:
        """Stop leading, or trying to; start no election for `rest_s` more than usual."""
        member = self._member
        led = self.leads
        if member.acceptor.votes:
            member.phase = PaxosPhase.FOLLOWING
            member.timeout_at = now + member.random_timeout() + rest_s
        else:
            # Its ballot was too low. Until its doubt ends the group has one vote less.
            member.phase = PaxosPhase.IN_DOUBT
            member.timeout_at = now + member.random_start()
        if member.leader == member.id:
            member.leader = None
        self._election.attempt = None
        dropped = self._term.end()
        if led:
            self.core.on_deposed()
        for done in dropped:
            done(None)

    # Events.

    def handle(self, message: PaxosMessage, sender: Address, now: float) -> None:
        """Handle a message of another member, or of its own from behind the journal."""
        # Who is not a member (id and incarnation) neither votes nor is told anything: a replica
        # formatted anew has forgotten its votes.
        if not self._member.is_member(message.replica, message.incarnation):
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
        self._member.heard_from(message.replica, sender)
        if not self._is_sane(message):
            return
        if isinstance(message, Chosen):
            self._learning.on_chosen(message, sender, now)
        else:
            self._handlers[type(message)](message, now)

    def _alarm_bootstrap(self, message: PaxosMessage, sender: Address) -> None:
        self._member.alarm(
            f"replica {message.replica} at {sender} was formatted with another bootstrap: format"
            " it anew, with that of the others"
        )

    def _is_sane(self, message: PaxosMessage) -> bool:
        member = self._member
        known = max(member.round_seen, member.acceptor.promised.round)
        why = objection(message, max(known, member.applied * ROUNDS_PER_SLOT), member.applied)
        if why is not None:
            member.alarm(f"replica {message.replica} sent {why}: dropped")
        return why is None

    def _on_foreign(self, message: PaxosMessage, sender: Address, now: float) -> None:
        """Handle a message of a replica that is no member, as far as is known here."""
        member = self._member
        for gone in self.state.removed:
            if (gone.id, gone.incarnation) == (message.replica, message.incarnation):
                # It was replaced, and would ask for votes for ever. But before the new members have
                # made an epoch it may be the only one left who knows that they are the members.
                if not is_listed(self.state.active.replicas, gone):
                    told = Expelled(
                        message.request, member.id, member.incarnation, gone.incarnation
                    )
                    member.send_to(gone.address, told)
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
                wanted = message.chosen_until > member.applied
            else:
                wanted = now - member.leader_heard_at >= member.settings.election_s_min
            if wanted and message.formatted == self.state.formatted:
                self._learning.catch_up_from(sender, now)
        elif (
            isinstance(message, Chosen)
            and self._learning.was_asked_for(message)
            and self._is_sane(message)
        ):
            self._learning.on_chosen(message, sender, now)

    def _on_expelled(self, message: Expelled, now: float) -> None:
        # A member says so only of what it has applied, so it is chosen: there is no way back.
        if message.expelled == self._member.incarnation:
            self._out.notify(ReplicaRemoved())

    def _on_take_over(self, message: TakeOver, now: float) -> None:
        # Only at the word of the leader that it follows: an old one's must depose nobody.
        if message.ballot == self._member.acceptor.promised:
            self._election.take_over(now)

    def tick(self, now: float) -> None:
        """Do what is due."""
        if self._member.phase in TERM_PHASES:
            self._term.tick(now)
        else:
            self._election.tick(now)

    def _on_accepted(self, message: Accepted, now: float) -> None:
        if self._member.phase in TERM_PHASES:
            self._term.on_accepted(message, now)

    def _on_heartbeat_ack(self, message: HeartbeatAck, now: float) -> None:
        if self._member.phase in TERM_PHASES:
            self._term.on_heartbeat_ack(message, now)

    def _on_nack(self, message: Nack, now: float) -> None:
        self._member.round_seen = max(self._member.round_seen, message.promised.round)
        if message.ballot == self._used_ballot() and message.promised > message.ballot:
            self.step_down(now)

    def _on_heartbeat(self, message: Heartbeat, now: float) -> None:
        member = self._member
        if message.replica == member.id:
            return
        promised = member.acceptor.promised
        if message.ballot < promised:
            if member.may_vote:
                member.nack(message.replica, message.ballot)
            return
        if message.chosen_until < member.learner.directory.opened_at:
            # A leader of an old version would never catch up, and keep all others from leading.
            # It is not followed, nor by the others once they know as much.
            for other in member.others:
                self._learning.tell_applied(other.id, message.request)
            return
        if message.ballot > promised:
            if not member.has_room(0):
                return
            self.met_higher(message.ballot, now)
            member.raise_promise(message.ballot)
        self.heard_leader(message.replica, now, waits_longer=self._leader_pauses(message, now))
        self._learning.take_notice(message, now)
        # One in doubt may have promised a higher ballot and not know it: it confirms nobody.
        if member.may_vote:
            ack = HeartbeatAck(
                message.request,
                member.id,
                member.incarnation,
                message.ballot,
                message.round,
                member.applied,
                member.learner.digest_slot,
                member.learner.digest,
                # To tell nothing of the units is to say that it waits longer. A quiet leader misses
                # no unit; the next heartbeat of any other comes soon.
                () if member.waits_longer else self.core.unit_views(now),
            )
            member.send(message.replica, ack)

    def _leader_pauses(self, beat: Heartbeat, now: float) -> bool:
        """Tell if a heartbeat came so late after the one before that its leader seems quiet."""
        settings, last = self._member.settings, self._last_beat
        if last is not None and beat.ballot == last[0] and beat.round <= last[1]:
            # An old one that comes late, or again: the newest was answered already.
            return self._member.waits_longer
        self._last_beat = beat.ballot, beat.round, now
        if last is None or beat.ballot != last[0]:
            return False
        return now - last[2] > (settings.heartbeat_s + settings.pause_s) / 2

    # What the roles tell each other.

    def met_higher(self, ballot: Ballot, now: float) -> None:
        """Somebody uses `ballot`: stop an own attempt, or term, under a lower one."""
        self._member.round_seen = max(self._member.round_seen, ballot.round)
        own = self._used_ballot()
        if own is not None and ballot > own and self._member.phase is not PaxosPhase.IN_DOUBT:
            self.step_down(now)

    def _used_ballot(self) -> Ballot | None:
        """Return the ballot that others may have promised to this replica."""
        if self._member.phase in TERM_PHASES:
            return self._term.ballot
        attempt = self._election.attempt
        if attempt is None or self._member.phase is PaxosPhase.PRE_VOTING:
            return None
        return attempt.ballot

    def heard_leader(self, replica: ReplicaId, now: float, *, waits_longer: bool = False) -> None:
        """A leader is alive: no election now; `waits_longer`: nor as soon as usual."""
        member = self._member
        member.leader = replica
        member.leader_heard_at = now
        member.waits_longer = waits_longer
        member.misses_leader = False
        if member.phase is PaxosPhase.PRE_VOTING:
            member.phase = PaxosPhase.FOLLOWING
            self._election.attempt = None
        if member.phase is PaxosPhase.FOLLOWING:
            member.timeout_at = now + member.random_timeout()

    def on_elected(self, attempt: ElectionAttempt, now: float) -> None:
        """A majority has promised: the term begins."""
        self._term.begin(attempt, now)

    def applied_slots(self, applied: list[AppliedSlot], now: float) -> None:
        """Tell who proposed what was applied, and that the state changed."""
        for each in applied:
            done = self._term.finish(each.slot, each.value)
            if done is not None:
                done(each.outcome)
        self._member.look_for_own_place()
        self._election.members_changed(now)
        if self._term.overtaken():
            # A late answer to a catch-up may tell of a successor before its own messages do.
            self.step_down(now)
        elif self._term.members_changed():
            self.step_down(now)
            # It asks the new members at once; nobody else is to wait for a timeout.
            self._election.take_over(now)
        elif self._member.phase is PaxosPhase.RECOVERING:
            self._term.recover_slots(now)
        if self._term.opened():
            self._out.notify(TermStarted(self._term.ballot))
        self.core.on_applied(now)

    def caught_up(self, source: ReplicaId, chosen_until: Slot, now: float) -> None:
        """Go on with what waited for chosen values."""
        self._election.correct_progress(source, chosen_until)
        self._term.correct_progress(source, chosen_until)
        self._election.try_end_doubt(now)
        self._term.recover_slots(now)

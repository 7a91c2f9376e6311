"""This replica among the others: its memory, its role of the moment, and how it talks to them."""

from __future__ import annotations

import enum
import random
from typing import TYPE_CHECKING

from msgspec import Struct

from corfu import schema
from corfu.config import PART_BYTES_MAX
from corfu.errors import WireError
from corfu.layout import Replica
from corfu.messages import (
    Accept,
    Accepted,
    Catchup,
    Chosen,
    GetImage,
    GetRetention,
    Heartbeat,
    ImagePart,
    Message,
    Nack,
    PaxosMessage,
    Prepare,
    Promise,
    SetGoal,
    SetRetention,
    Trim,
)
from corfu.ports import Effect, Persist, Send, Tell
from corfu.types import Address, Ballot, Incarnation, ReplicaId, RequestId, Slot

from .directory import Directory
from .roles import AcceptedRecord, PromisedRecord, majority
from .settings import SequencerSettings
from .state import ReplicaState, decode_image, encode_image, opens_directory
from .storage import ReplicaIdentity, Restored

if TYPE_CHECKING:
    from .group import PaxosGroup


class Phase(enum.Enum):
    """What this replica is doing about leadership."""

    FOLLOWING = 1
    IN_DOUBT = 2
    """Its acceptor is in doubt: it asks the others what they hold, and votes for nobody."""
    ASKING = 3
    """Pre-vote: would a majority promise?"""
    PREPARING = 4
    CATCHING_UP = 5
    """Has its majority; fetches what is chosen."""
    RECOVERING = 6
    """Proposes what was voted for, and a no-op of its own."""
    LEADING = 7


ALARMS_MAX = 1000
"""Different alarms that one process raises."""

VOTES_BYTES_MAX = 512 << 10
"""A Promise tells all votes above the snapshot, in one message: rule `votes-fit-a-promise`."""

_SMALL_BYTES = 256
"""Of such values the slots between two snapshots hold too few to matter."""

WITH_BALLOT = frozenset({Phase.CATCHING_UP, Phase.RECOVERING, Phase.LEADING})
"""The phases of a term: a majority has promised the own ballot."""


class PaxosMember:
    """What all Paxos roles of this replica share."""

    def __init__(
        self,
        *,
        identity: ReplicaIdentity,
        session: Incarnation,
        settings: SequencerSettings,
        restored: Restored,
        rng: random.Random,
        outbox: PendingEffects,
        now: float,
    ) -> None:
        self.id = identity.replica
        self.incarnation = identity.incarnation
        self.settings = settings
        self.acceptor = restored.acceptor
        self.learner = restored.learner
        self.votes = restored.votes
        self.phase = Phase.FOLLOWING
        self.leader: ReplicaId | None = None
        self.leader_heard_at = now
        self.waits_longer = False
        """Whether it waits longer for the next heartbeat, and has told the leader that it does."""
        self.misses_leader = False
        """Whether that heartbeat is late: what its leader saw to it may have to do soon."""
        self.timeout_at = now + settings.election_s_max
        self.round_seen = self.acceptor.promised.round
        self.installed = self.acceptor.snapshot
        self.admitted_at: Slot | None = None
        self._found: dict[Incarnation, Address] = {}
        """Where members are that have moved, until the members list says so."""
        self.look_for_own_place()
        self._session = session
        self._rng = rng
        self._out = outbox
        self._sequence = 0
        self._alarmed: set[str] = set()

    @property
    def state(self) -> ReplicaState:
        """The applied state."""
        return self.learner.state

    @property
    def applied(self) -> Slot:
        """Every slot up to it is chosen and applied."""
        return self.learner.applied

    @property
    def quorum(self) -> int:
        """How many members are a majority."""
        return majority(len(self.state.replicas))

    @property
    def others(self) -> list[Replica]:
        """The other members."""
        return [member for member in self.state.replicas if member.id != self.id]

    def is_member(self, id_: ReplicaId, incarnation: Incarnation) -> bool:
        """Tell if exactly this replica belongs to the group."""
        return any(m.id == id_ and m.incarnation == incarnation for m in self.state.replicas)

    def look_for_own_place(self) -> None:
        """Note the first slot after which this replica is known to be a member."""
        if self.admitted_at is None and self.is_member(self.id, self.incarnation):
            self.admitted_at = self.applied

    @property
    def was_replaced(self) -> bool:
        """Tell if this replica was a member, and by what it has applied is none any more."""
        return self.admitted_at is not None and not self.is_member(self.id, self.incarnation)

    @property
    def may_vote(self) -> bool:
        """Tell if its answers count."""
        # A member votes only with a state that admits it: it then knows all that was chosen
        # before it was a member.
        return self.acceptor.votes and self.is_member(self.id, self.incarnation)

    def has_room(self, body_bytes: int) -> bool:
        """Tell if a vote of this size can be journalled; else it is not given."""
        if self.votes.has_room(body_bytes):
            return True
        refused = self.votes.journal.spare_refused
        if refused is not None:
            self.alarm(
                f"no new journal file can be made ({refused.strerror or refused}): this replica "
                "gives no votes until that is mended"
            )
        return False

    @property
    def votes_bytes(self) -> int:
        """How large the values accepted above the snapshot are together."""
        return sum(len(value) for _, value in self.acceptor.accepted.values())

    def fits_promise(self, slot: Slot, value: bytes) -> bool:
        """Tell if a Promise would have room for this vote, too; else it is not given yet."""
        # The lowest slot always: only once that is chosen can a snapshot make room.
        if len(value) <= _SMALL_BYTES or slot == self.acceptor.snapshot + 1:
            return True
        _, replaced = self.acceptor.accepted.get(slot, (None, b""))
        return len(value) <= len(replaced) or self.votes_bytes + len(value) <= VOTES_BYTES_MAX

    def raise_promise(self, ballot: Ballot) -> None:
        """Promise `ballot`, which is at least what is promised, and journal it."""
        record = self.acceptor.promise(ballot)
        if record is not None:
            self.journal(record)

    def journal(self, record: PromisedRecord | AcceptedRecord) -> None:
        """Journal a vote."""
        # No hint while an installed state is on no disk: after a restart the votes for the slots
        # it covers would be taken for what was chosen there.
        hint = self.applied if self.installed <= self.acceptor.snapshot else Slot(0)
        self.votes.append(record, hint)
        self._out.persist()

    def persisted(self) -> None:
        """Note that something else was journalled."""
        self._out.persist()

    def request(self) -> RequestId:
        """Return a request id never used before."""
        self._sequence += 1
        return RequestId(self._session, self._sequence)

    def send(self, to: ReplicaId, message: PaxosMessage, *, ordered: bool = True) -> None:
        """Send to a member, itself included."""
        for member in self.state.replicas:
            if member.id == to:
                self._out.send(self.place_of(member), message, ordered=ordered)

    def place_of(self, member: Replica) -> Address:
        """Return where a member is: at the address in the members list, unless it has moved."""
        return self._found.get(member.incarnation, member.address)

    def found(self, member: Replica) -> None:
        """Note that a member was found at another address than the members list names."""
        self._found[member.incarnation] = member.address

    def heard_from(self, replica: ReplicaId, sender: Address) -> None:
        """Note where a member's message came from: it may have moved back."""
        if self._found:
            for member in self.state.replicas:
                if member.id == replica and member.address == sender:
                    self._found.pop(member.incarnation, None)

    def send_to(self, address: Address, message: Message) -> None:
        """Send to a replica that is no member, as far as is known here."""
        self._out.send(address, message, ordered=False)

    def nack(self, to: ReplicaId, ballot: Ballot) -> None:
        """Refuse a ballot that is lower than the promised one."""
        nack = Nack(self.request(), self.id, self.incarnation, ballot, self.acceptor.promised)
        self.send(to, nack, ordered=False)

    def random_timeout(self) -> float:
        """Return how long to wait for a leader this time."""
        settings = self.settings
        longest_s = settings.election_s_max - (
            settings.extra_wait_s / 2 if self.waits_longer else 0
        )
        return self._rng.uniform(self.silent_s_min, longest_s)

    @property
    def silent_s_min(self) -> float:
        """For how long a leader must not have been heard before another one may be elected."""
        settings = self.settings
        return settings.election_s_min + (settings.extra_wait_s if self.waits_longer else 0)

    def random_start(self) -> float:
        """Return a short random wait, so that replicas started together do not collide."""
        return self._rng.uniform(0, self.settings.heartbeat_s)

    def alarm(self, text: str) -> None:
        """Raise an alarm, each text once."""
        # Texts hold numbers that others chose: of very many, the first ones say enough.
        if text not in self._alarmed and len(self._alarmed) < ALARMS_MAX:
            self._alarmed.add(text)
            self._out.notify(Alarm(text))


# How chosen values reach this replica: by the leader's notice, or fetched from who has them.
#
# Pure. Applied results are handed on in slot order.

_LONG_AGO = -1e9

IMAGE_S = 2.0
"""An image counts as under way for so long after its last part, at both ends."""


class _Offered(Struct):
    """An image that others fetch. The directory goes on changing meanwhile; this does not."""

    slot: Slot
    data: bytes
    used_at: float


class _Fetched(Struct):
    """An image that this replica fetches, one part after the other."""

    source: Address
    offer: Chosen
    request: RequestId
    data: bytearray
    heard_at: float
    asked_at: float


class Learning:
    """Feeds the learner."""

    def __init__(self, member: PaxosMember, group: PaxosGroup) -> None:
        self._member = member
        self._group = group
        self._asked_at = _LONG_AGO
        self._asked: RequestId | None = None
        self._offered: _Offered | None = None
        self._fetched: _Fetched | None = None
        self.chosen_until = Slot(0)
        """Highest slot up to which a leader said that all is chosen."""

    def learn(self, slot: Slot, value: bytes, now: float) -> None:
        """Note that a value is chosen; apply what can be applied."""
        member = self._member
        vote = member.acceptor.accepted.get(slot)
        if slot > member.applied and (vote is None or vote[1] != value):
            # After a restart the journal must tell the chosen value, not the vote that lost.
            if not member.has_room(len(value)):
                return
            member.votes.append_chosen(slot, value)
            member.persisted()
        applied = member.learner.learn(slot, value)
        if applied:
            self._group.applied_slots(applied, now)

    def take_notice(self, message: Heartbeat, now: float) -> None:
        """Apply what the leader says is chosen."""
        member = self._member
        self.chosen_until = max(self.chosen_until, message.chosen_until)
        while member.applied < message.chosen_until:
            vote = member.acceptor.accepted.get(Slot(member.applied + 1))
            # Only a value accepted at the notice's own ballot is the one that the leader chose;
            # one from an older ballot may be of a leader that lost.
            if vote is None or vote[0] != message.ballot:
                self.catch_up(message.replica, now)
                return
            self.learn(Slot(member.applied + 1), vote[1], now)

    def catch_up(self, source: ReplicaId, now: float) -> None:
        """Ask a member for what is missing; one question at a time."""
        for known in self._member.state.replicas:
            if known.id == source:
                self.catch_up_from(self._member.place_of(known), now)

    def catch_up_from(self, source: Address, now: float) -> None:
        """Ask the replica at an address, which need not be a member as far as is known here."""
        member = self._member
        fetched = self._fetching(now)
        if fetched is not None:
            if now - fetched.asked_at >= member.settings.election_s_min:
                self._ask_for_part(fetched, now)
            return
        if now - self._asked_at < member.settings.heartbeat_s:
            return
        self._asked_at = now
        self._asked = member.request()
        ask = Catchup(self._asked, member.id, member.incarnation, Slot(member.applied + 1))
        member.send_to(source, ask)

    def was_asked_for(self, message: Chosen) -> bool:
        """Tell if this is the answer to the last question."""
        return message.request == self._asked

    def on_catchup(self, message: Catchup, now: float) -> None:
        """Send a member what it lacks, or a first part of it."""
        member = self._member
        values = member.learner.missed(message.from_slot, member.settings.catchup_bytes_max)
        slot, state = self.offer(message.from_slot, now) if values is None else (Slot(0), b"")
        reply = Chosen(
            message.request,
            member.id,
            member.incarnation,
            slot,
            state,
            values or (),
            member.applied,
        )
        # What is chosen stays chosen: it need not wait for this replica's disk.
        member.send(message.replica, reply, ordered=False)

    def tell_applied(self, to: ReplicaId, request: RequestId) -> None:
        """Tell a member how far the log is known here, so that it fetches what it lacks."""
        member = self._member
        told = Chosen(request, member.id, member.incarnation, Slot(0), b"", (), member.applied)
        member.send(to, told, ordered=False)

    def on_chosen(self, message: Chosen, sender: Address, now: float) -> None:
        """Take in what another member sent."""
        member = self._member
        before = member.applied
        if message.snapshot_slot > member.applied:
            if not message.snapshot:
                self._fetch(message, sender, now)
                return
            try:
                state = schema.unpack(ReplicaState, message.snapshot)
            except WireError as error:
                member.alarm(f"replica {message.replica} sent no state: {error}")
                return
            self._install(message.snapshot_slot, state, Directory(), now)
        for chosen in message.values:
            if chosen.slot > member.applied:
                self.learn(chosen.slot, chosen.value, now)
        told_only = not message.values and not message.snapshot_slot
        if member.applied < message.chosen_until and (told_only or before < member.applied):
            self._asked_at = _LONG_AGO
            self.catch_up(message.replica, now)
        self._group.caught_up(message.replica, message.chosen_until, now)

    def _install(self, slot: Slot, state: ReplicaState, directory: Directory, now: float) -> None:
        self._member.learner.install(slot, state, directory)
        self._member.installed = slot
        self._group.applied_slots([], now)

    def offer(self, at_least: Slot, now: float) -> tuple[Slot, bytes]:
        """Return a slot and the packed state as of it; b"" if an image is to be fetched instead."""
        learner, offered = self._member.learner, self._offered
        if not learner.directory.is_open:
            return learner.applied, schema.pack(learner.state)
        # Who comes while another one fetches gets the same: else each would undo the other's work.
        if offered is None or offered.slot < at_least or now - offered.used_at > IMAGE_S:
            data = encode_image(learner.applied, learner.state, learner.directory)
            offered = self._offered = _Offered(learner.applied, data, now)
        return offered.slot, b""

    def on_get_image(self, message: GetImage, sender: Address, now: float) -> None:
        """Send a part of the image that was offered."""
        member, offered, at = self._member, self._offered, message.at
        if offered is not None and offered.slot == message.slot:
            offered.used_at = now
            data = offered.data[at : at + min(member.settings.catchup_bytes_max, PART_BYTES_MAX)]
            member.send_to(sender, ImagePart(message.request, at, len(offered.data), data))

    def _fetching(self, now: float) -> _Fetched | None:
        """Return the image that is under way, unless its source is silent or it is of no use."""
        fetched = self._fetched
        if fetched is not None and (
            now - fetched.heard_at > IMAGE_S or fetched.offer.snapshot_slot <= self._member.applied
        ):
            self._fetched = None
        return self._fetched

    def _fetch(self, offer: Chosen, source: Address, now: float) -> None:
        if self._fetching(now) is None:
            self._fetched = _Fetched(source, offer, self._member.request(), bytearray(), now, now)
            self._ask_for_part(self._fetched, now)

    def _ask_for_part(self, fetched: _Fetched, now: float) -> None:
        fetched.asked_at = now
        ask = GetImage(fetched.request, fetched.offer.snapshot_slot, len(fetched.data))
        self._member.send_to(fetched.source, ask)

    def on_image_part(self, message: ImagePart, now: float) -> None:
        """Take the next part of an image; install it once it is whole."""
        member, fetched = self._member, self._fetching(now)
        if fetched is None or (message.request, message.at) != (fetched.request, len(fetched.data)):
            return
        fetched.data += message.data
        fetched.heard_at = now
        if message.data and len(fetched.data) < message.total:
            # The link tells messages in fragments apart by their request ids.
            fetched.request = member.request()
            self._ask_for_part(fetched, now)
            return
        self._fetched, offer = None, fetched.offer
        try:
            slot, state, directory = decode_image(bytes(fetched.data))
        except WireError as error:
            member.alarm(f"replica {offer.replica} sent no directory: {error}")
            return
        if slot > member.applied:
            self._install(slot, state, directory, now)
        # For what was chosen meanwhile.
        self._asked_at = _LONG_AGO
        self.catch_up_from(fetched.source, now)


# The acceptor's answers: Promise, Accepted, Nack.
#
# Pure. Each is sent behind the journal, so it leaves only once it is durable; the own vote too, by
# way of the own address. Source: Lamport, Paxos Made Simple (2001), section 2.


class Voting:
    """Answers phase 1 and phase 2."""

    def __init__(self, member: PaxosMember, learning: Learning, group: PaxosGroup) -> None:
        self._member = member
        self._learning = learning
        self._group = group

    def on_prepare(self, message: Prepare, now: float) -> None:
        """Promise, if nothing higher is promised."""
        member = self._member
        acceptor = member.acceptor
        if not member.may_vote:
            # No promise, and nothing is changed: only what is still held, for another in doubt.
            member.send(message.replica, self._promise(message, doubt=True))
            return
        if message.ballot < acceptor.promised:
            member.nack(message.replica, message.ballot)
            return
        if message.ballot > acceptor.promised:
            if not member.has_room(0):
                return
            self._group.met_higher(message.ballot, now)
            member.raise_promise(message.ballot)
        if message.replica != member.id and not self._may_be_too_old(message):
            member.timeout_at = now + member.random_timeout()
        member.send(message.replica, self._promise(message, doubt=False))

    def _may_be_too_old(self, message: Prepare) -> bool:
        """Tell if a candidate has yet to apply the opening of the directory.

        One of an old version never will, and asks on and on: nobody puts off an election for it.
        """
        member = self._member
        return message.from_slot <= member.learner.directory.opened_at or any(
            opens_directory(vote.value) for vote in member.acceptor.open_slots(message.from_slot)
        )

    def _promise(self, message: Prepare, *, doubt: bool) -> Promise:
        member = self._member
        return Promise(
            message.request,
            member.id,
            member.incarnation,
            message.ballot,
            member.acceptor.snapshot,
            member.applied,
            doubt,
            member.acceptor.open_slots(message.from_slot),
        )

    def on_accept(self, message: Accept, now: float) -> None:
        """Accept, if nothing higher is promised and the slot is still open here."""
        member = self._member
        acceptor = member.acceptor
        if not member.may_vote:
            return
        if message.ballot < acceptor.promised:
            member.nack(message.replica, message.ballot)
            return
        if message.slot <= acceptor.snapshot:
            # Chosen long ago; the vote for it is forgotten and must not be given again.
            ask = Catchup(message.request, message.replica, message.incarnation, message.slot)
            self._learning.on_catchup(ask, now)
            return
        known = member.learner.value(message.slot)
        if known is not None and known != message.value:
            member.alarm(f"slot {message.slot}: another value is proposed than was chosen")
            return
        if not member.has_room(len(message.value)):
            return
        if not member.fits_promise(message.slot, message.value):
            return
        self._group.met_higher(message.ballot, now)
        record = acceptor.accept(message.ballot, message.slot, message.value)
        if record is not None:
            member.journal(record)
        if message.replica != member.id:
            self._group.heard_leader(message.replica, now)
        reply = Accepted(
            message.request, member.id, member.incarnation, message.ballot, message.slot
        )
        member.send(message.replica, reply)


# What a replica's core wants of others: sends and commits of the driver, the rest of its process.
#
# All of it is collected while an event is handled, from every part of the core, and carried out in
# this order.


class TermBegins(Struct, frozen=True):
    """This replica leads with `ballot`: the procedures of a term are to run."""

    ballot: Ballot


class TermEnded(Struct, frozen=True):
    """It no longer leads: nothing of the term may go on."""


class StateChanged(Struct, frozen=True):
    """Something was applied: a snapshot may be wanted, or another layout."""


class UnitsChanged(Struct, frozen=True):
    """A unit gave reason to look at it."""


class TrimAsked(Struct, frozen=True):
    """A client asks to trim; only while this replica grants."""

    request: Trim
    sender: Address


class GoalAsked(Struct, frozen=True):
    """An operator states a goal; only while this replica leads."""

    request: SetGoal
    sender: Address


class RetentionAsked(Struct, frozen=True):
    """An operator asks for the retention, or sets it; only while this replica leads."""

    request: GetRetention | SetRetention
    sender: Address


class MemberElsewhere(Struct, frozen=True):
    """A member says that it is at another address than the members list names."""

    member: Replica


class KeysAsked(Struct, frozen=True):
    """A request about keys has come."""

    request: Message
    sender: Address


class OrderCame(Struct, frozen=True):
    """An order has come, for the log; it is carried out elsewhere."""

    order: Message
    sender: Address


class NoMember(Struct, frozen=True):
    """Another replica has taken the place of this one: its process is to end."""


class Alarm(Struct, frozen=True):
    """Something happened that an operator must know."""

    text: str


ToldOfTerm = StateChanged | UnitsChanged | TrimAsked | GoalAsked | RetentionAsked
"""What the procedures of a term are told as well."""

Told = (
    TermBegins | TermEnded | ToldOfTerm | MemberElsewhere | KeysAsked | OrderCame | NoMember | Alarm
)
"""What the process is told."""


class PendingEffects:
    """The effects of one event; drained at its end."""

    def __init__(self) -> None:
        self._effects: list[Effect] = []

    def send(self, to: Address, message: Message, *, ordered: bool = True) -> None:
        """Send, after all that was journalled before unless `ordered` is False."""
        self._effects.append(Send(to, message, ordered))

    def persist(self) -> None:
        """Note that something was journalled."""
        self._effects.append(Persist())

    def notify(self, what: Told) -> None:
        """Tell the process."""
        self._effects.append(Tell(what))

    def drain(self) -> list[Effect]:
        """Return the collected effects and start anew."""
        effects, self._effects = self._effects, []
        return effects

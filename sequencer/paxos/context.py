"""This replica among the others: its memory, its role of the moment, and how it talks to them."""

from __future__ import annotations

import enum
import random
from typing import Protocol

from corfu.layout import Replica
from corfu.messages import (
    Message,
    Nack,
    PaxosMessage,
    UnitView,
)
from corfu.sequencer.events import Alarm, PendingEffects
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.model import ReplicaState
from corfu.types import Address, Ballot, Incarnation, ReplicaId, RequestId, Slot

from .acceptor import AcceptedRecord, PromisedRecord
from .learner import AppliedSlot
from .proposer import ElectionAttempt, majority
from .storage import ReplicaIdentity, RestoredReplica


class PaxosPhase(enum.Enum):
    """What this replica is doing about leadership."""

    FOLLOWING = 1
    IN_DOUBT = 2
    """Its acceptor is in doubt: it asks the others what they hold, and votes for nobody."""
    PRE_VOTING = 3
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

TERM_PHASES = frozenset({PaxosPhase.CATCHING_UP, PaxosPhase.RECOVERING, PaxosPhase.LEADING})
"""The phases of a term: a majority has promised the own ballot."""


class PaxosHost(Protocol):
    """The replica around a Paxos node, as Paxos sees it. All calls are synchronous."""

    @property
    def probe_overdue_since(self) -> float | None:
        """The time from which a storage unit's probe reply is overdue; None if none is."""
        ...

    def unit_views(self, now: float) -> tuple[UnitView, ...]:
        """Return this replica's view of the storage units, to report to the leader."""
        ...

    def record_unit_views(
        self, replica: ReplicaId, views: tuple[UnitView, ...], now: float
    ) -> None:
        """Record a follower's view of the storage units."""
        ...

    def on_applied(self, now: float) -> None:
        """Handle a change of the applied state."""
        ...

    def on_confirmed(self, now: float) -> None:
        """Handle a heartbeat round that a majority has acknowledged."""
        ...

    def on_deposed(self) -> None:
        """Handle the loss of leadership."""
        ...


class NodeEvents(Protocol):
    """The Paxos node as its roles see it: the events that one role reports to the others."""

    @property
    def host(self) -> PaxosHost:
        """The replica that hosts the node."""
        ...

    def observe_ballot(self, ballot: Ballot, now: float) -> None:
        """Handle a ballot seen in a message, which may be higher than this node's own."""
        ...

    def observe_leader(self, replica: ReplicaId, now: float) -> None:
        """Handle a message from the current leader."""
        ...

    def on_elected(self, attempt: ElectionAttempt, now: float) -> None:
        """Begin a term, since a majority has promised the ballot."""
        ...

    def step_down(self, now: float) -> None:
        """Stop leading, or stop campaigning."""
        ...

    def on_slots_applied(self, applied: list[AppliedSlot], now: float) -> None:
        """Handle newly applied slots; the list is empty after a snapshot was installed."""
        ...

    def on_catchup_reply(self, source: ReplicaId, chosen_until: Slot, now: float) -> None:
        """Handle the end of a catch-up reply from `source`."""
        ...


class PaxosContext:
    """What all Paxos roles of this replica share."""

    def __init__(
        self,
        *,
        identity: ReplicaIdentity,
        session: Incarnation,
        settings: SequencerSettings,
        restored: RestoredReplica,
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
        self.phase = PaxosPhase.FOLLOWING
        self.leader: ReplicaId | None = None
        self.leader_heard_at = now
        self.waits_longer = False
        """Whether it waits longer for the next heartbeat, and has told the leader that it does."""
        self.leader_overdue = False
        """Whether that heartbeat is late: what its leader saw to it may have to do soon."""
        self.timeout_at = now + settings.election_s_max
        self.round_seen = self.acceptor.promised.round
        self.installed = self.acceptor.snapshot
        self.admitted_at: Slot | None = None
        self._moved_to: dict[Incarnation, Address] = {}
        """Where members are that have moved, until the members list says so."""
        self.check_admission()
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
        return [known for known in self.state.replicas if known.id != self.id]

    def is_in_cluster(self, id_: ReplicaId, incarnation: Incarnation) -> bool:
        """Tell if exactly this replica belongs to the group."""
        return any(m.id == id_ and m.incarnation == incarnation for m in self.state.replicas)

    def check_admission(self) -> None:
        """Note the first slot after which this replica is known to be a member."""
        if self.admitted_at is None and self.is_in_cluster(self.id, self.incarnation):
            self.admitted_at = self.applied

    @property
    def was_replaced(self) -> bool:
        """Tell if this replica was a member, and by what it has applied is none any more."""
        return self.admitted_at is not None and not self.is_in_cluster(self.id, self.incarnation)

    @property
    def may_vote(self) -> bool:
        """Tell if its answers count."""
        # A member votes only with a state that admits it: it then knows all that was chosen
        # before it was a member.
        return self.acceptor.votes and self.is_in_cluster(self.id, self.incarnation)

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
        for known in self.state.replicas:
            if known.id == to:
                self._out.send(self.address_of(known), message, ordered=ordered)

    def address_of(self, known: Replica) -> Address:
        """Return where a member is: at the address in the members list, unless it has moved."""
        return self._moved_to.get(known.incarnation, known.address)

    def record_address(self, known: Replica) -> None:
        """Note that a member was found at another address than the members list names."""
        self._moved_to[known.incarnation] = known.address

    def heard_from(self, replica: ReplicaId, sender: Address) -> None:
        """Note where a member's message came from: it may have moved back."""
        if self._moved_to:
            for known in self.state.replicas:
                if known.id == replica and known.address == sender:
                    self._moved_to.pop(known.incarnation, None)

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

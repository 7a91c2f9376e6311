"""The state and interfaces that all Paxos roles of one replica share."""

from __future__ import annotations

import enum
import random
from typing import Protocol

from msgspec.structs import replace

from corfu.cluster.layout import Replica
from corfu.messages import (
    Accept,
    HashedAccept,
    Message,
    Nack,
    PaxosMessage,
    UnitView,
)
from corfu.sequencer.events import Alarm, PendingEffects
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.membership import joining_replicas
from corfu.sequencer.state.model import ReplicaState
from corfu.types import Address, Ballot, Incarnation, ReplicaId, RequestId, Slot, UnitId

from .acceptor import AcceptedRecord, PromisedRecord
from .learner import AppliedSlot
from .proposer import ElectionAttempt, majority
from .storage import ReplicaIdentity, RestoredReplica


class PaxosPhase(enum.Enum):
    """A replica's current role in leader election."""

    FOLLOWING = 1
    IN_DOUBT = 2
    """The acceptor is in doubt: the replica asks the others for their votes, and casts none."""
    PRE_VOTING = 3
    """Pre-vote: the replica asks whether a majority would promise."""
    PREPARING = 4
    CATCHING_UP = 5
    """Elected by a majority, and fetching the chosen values that it lacks."""
    RECOVERING = 6
    """Re-proposing the reported votes, followed by a no-op of its own."""
    LEADING = 7


ALARMS_MAX = 1000
"""Maximum number of distinct alarms that one process raises."""

VOTES_BYTES_MAX = 512 << 10
"""Limit on the votes above the snapshot, which one Promise carries: `votes-fit-a-promise`."""

SMALL_VALUE_BYTES = 256
"""Values up to this size are exempt from the limit: too few fit between snapshots to matter."""

TERM_PHASES = frozenset({PaxosPhase.CATCHING_UP, PaxosPhase.RECOVERING, PaxosPhase.LEADING})
"""The phases of a leader's term, in which a majority has promised this replica's ballot."""


class PaxosHost(Protocol):
    """The replica around a Paxos node, as Paxos sees it. All calls are synchronous."""

    @property
    def probe_overdue_since(self) -> float | None:
        """The time from which a storage unit's probe reply is overdue; None if none is."""
        ...

    def units_ahead(self) -> list[UnitId]:
        """Return the units that report an epoch which the applied state has not assigned."""
        ...

    def may_found_cluster(self) -> bool:
        """Return True if the storage units report that they have served no other replicas."""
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

    def observe_leader(self, replica: ReplicaId, now: float, *, waits_longer: bool) -> None:
        """Handle a message from the current leader, with the idle timeout if `waits_longer`."""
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
    """The state shared by a replica's Paxos roles, with helpers to journal and send."""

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
        self.diverged_at: Slot | None = None
        """The slot whose hash a leader has rejected. The process then never votes again."""
        self.leader: ReplicaId | None = None
        self.leader_heard_at = now
        self.waits_longer = False
        """Whether this follower uses the longer idle timeout, and has told the leader so."""
        self.leader_is_idle = False
        """Whether the leader misses no replica and no unit, and its heartbeat is not overdue."""
        self.timeout_at = now + settings.election_s_max
        self.round_seen = self.acceptor.promised.round
        self._promise_durable_at = 0
        """The journal's `commits_done` at which the promised ballot is durable."""
        self._journalled_ballot = self.acceptor.promised
        self.installed = self.acceptor.snapshot
        self.admitted_at: Slot | None = None
        self._moved_to: dict[Incarnation, Address] = {}
        """New addresses of replicas that have moved, until the membership list has them."""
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
        """The slot up to which all values are chosen and applied."""
        return self.learner.applied

    @property
    def quorum(self) -> int:
        """The number of replicas in a majority."""
        return majority(len(self.state.replicas))

    @property
    def others(self) -> list[Replica]:
        """The other replicas of the cluster."""
        return [known for known in self.state.replicas if known.id != self.id]

    @property
    def joining(self) -> list[Replica]:
        """The replicas that learn the chosen values without voting, before their admission."""
        state = self.learner.state
        return joining_replicas(state) if state.goals else []

    @property
    def is_membership_durable(self) -> bool:
        """Whether a durable snapshot has the current membership: rule `membership-is-stored`."""
        return self.learner.reconfigured_at <= self.acceptor.snapshot

    def is_in_cluster(self, id_: ReplicaId, incarnation: Incarnation) -> bool:
        """Return True if the membership list has this replica id with this incarnation."""
        return any(m.id == id_ and m.incarnation == incarnation for m in self.state.replicas)

    def check_admission(self) -> None:
        """Record the first applied slot at which this replica is in the membership list."""
        if self.admitted_at is None and self.is_in_cluster(self.id, self.incarnation):
            self.admitted_at = self.applied

    @property
    def was_removed(self) -> bool:
        """Whether the applied state has removed this replica from the cluster."""
        return any(each.incarnation == self.incarnation for each in self.state.removed)

    @property
    def may_vote(self) -> bool:
        """Whether this replica's promises and votes count."""
        # A replica votes only once its applied state admits it. It then knows everything that was
        # chosen before it joined.
        is_intact = self.acceptor.votes and self.diverged_at is None
        return is_intact and self.is_in_cluster(self.id, self.incarnation)

    def has_room(self, body_bytes: int) -> bool:
        """Return True if the journal has room for a vote of this size; if not, none is cast."""
        if self.votes.has_room(body_bytes):
            return True
        refused = self.votes.journal.spare_refused
        if refused is not None:
            self.alarm(
                f"no new journal file can be made ({refused.strerror or refused}): this replica "
                "does not vote until the cause is fixed"
            )
        return False

    @property
    def votes_bytes(self) -> int:
        """The total size of the values accepted above the snapshot."""
        return sum(len(value) for _, value in self.acceptor.accepted.values())

    def fits_promise(self, slot: Slot, value: bytes) -> bool:
        """Return True if a Promise has room for this vote too; if not, the vote must wait."""
        # The lowest slot always fits: a snapshot can free room only after that slot is chosen.
        if len(value) <= SMALL_VALUE_BYTES or slot == self.acceptor.snapshot + 1:
            return True
        _, replaced = self.acceptor.accepted.get(slot, (None, b""))
        return len(value) <= len(replaced) or self.votes_bytes + len(value) <= VOTES_BYTES_MAX

    def raise_promise(self, ballot: Ballot) -> None:
        """Promise `ballot`, which must be at least the promised ballot, and journal it."""
        record = self.acceptor.promise(ballot)
        if record is not None:
            self.journal(record)

    def journal(self, record: PromisedRecord | AcceptedRecord) -> None:
        """Journal a promise or vote."""
        # Give no chosen-slot hint while an installed snapshot is not yet on disk. After a restart,
        # the local votes for the slots that it covers would be mistaken for the chosen values.
        hint = self.applied if self.installed <= self.acceptor.snapshot else Slot(0)
        self.votes.append(record, hint)
        if self._journalled_ballot != self.acceptor.promised:
            self._journalled_ballot = self.acceptor.promised
            self._promise_durable_at = self.votes.journal.commits_needed
        self._out.persist()

    @property
    def is_promise_durable(self) -> bool:
        """Whether a restart would find the ballot that is promised now."""
        is_journalled = self._journalled_ballot == self.acceptor.promised
        return is_journalled and self.votes.journal.commits_done >= self._promise_durable_at

    def persisted(self) -> None:
        """Request a commit for records that were appended to the journal directly."""
        self._out.persist()

    def request(self) -> RequestId:
        """Return a new, unique request id."""
        self._sequence += 1
        return RequestId(self._session, self._sequence)

    def send(self, to: ReplicaId, message: PaxosMessage, *, ordered: bool = True) -> None:
        """Send a message to a member, which may be this replica, or to a joining replica."""
        message = self.with_hash(message)
        for known in self.state.replicas:
            if known.id == to:
                self._out.send(self.address_of(known), message, ordered=ordered)
                return
        for known in self.joining:
            if known.id == to:
                self._out.send(known.address, message, ordered=ordered)

    def with_hash(self, message: PaxosMessage) -> PaxosMessage:
        """Return a message with this replica's `applied_hash`, once the hash chain has begun."""
        own = self.learner.applied_hash
        if own.hash and hasattr(message, "applied_hash"):
            return replace(message, applied_hash=(own,))
        if own.hash and isinstance(message, Accept):
            sender = message.request, message.replica, message.incarnation
            return HashedAccept(*sender, message.ballot, message.slot, message.value, (own,))
        return message

    def address_of(self, known: Replica) -> Address:
        """Return a replica's current address, which differs from the listed one if it moved."""
        return self._moved_to.get(known.incarnation, known.address)

    def record_address(self, known: Replica) -> None:
        """Record a replica's verified new address, which the membership list lacks so far."""
        self._moved_to[known.incarnation] = known.address

    def heard_from(self, replica: ReplicaId, sender: Address) -> None:
        """Forget a replica's new address if it has sent a message from its listed one again."""
        if self._moved_to:
            for known in self.state.replicas:
                if known.id == replica and known.address == sender:
                    self._moved_to.pop(known.incarnation, None)

    def send_to(self, address: Address, message: Message) -> None:
        """Send a message to an address, which need not belong to a listed replica."""
        self._out.send(address, message, ordered=False)

    def nack(self, to: ReplicaId, ballot: Ballot) -> None:
        """Reject a ballot that is lower than the promised one."""
        nack = Nack(self.request(), self.id, self.incarnation, ballot, self.acceptor.promised)
        self.send(to, nack, ordered=False)

    def random_timeout(self) -> float:
        """Return a randomised election timeout."""
        settings = self.settings
        longest_s = settings.election_s_max - (
            settings.extra_wait_s / 2 if self.waits_longer else 0
        )
        return self._rng.uniform(self.silent_s_min, longest_s)

    @property
    def silent_s_min(self) -> float:
        """How long the leader must be silent before another one may be elected."""
        settings = self.settings
        return settings.election_s_min + (settings.extra_wait_s if self.waits_longer else 0)

    def random_start(self) -> float:
        """Return a short random delay, so that replicas started together do not collide."""
        return self._rng.uniform(0, self.settings.heartbeat_s)

    def alarm(self, text: str) -> None:
        """Raise an alarm, once per distinct text."""
        # Texts contain numbers that peers chose, so their count must be bounded.
        if text not in self._alarmed and len(self._alarmed) < ALARMS_MAX:
            self._alarmed.add(text)
            self._out.notify(Alarm(text))

"""Model node: one replica's Paxos core, with its journal on a disk that can crash.

The production code is `PaxosNode` with all its parts, the vote journal, the committer and
`restore`. The model omits time. Each action that a timer would start (a ballot, a heartbeat) is a
move that is possible at any moment, and no code that these moves reach compares times.
"""

from __future__ import annotations

import random
from collections.abc import Hashable
from typing import NamedTuple

from corfu.core.effects import Effect, Notify, Send
from corfu.journal.format import JournalRecord, JournalSettings
from corfu.messages import Heartbeat, HeartbeatAck, OpenSlot, PaxosMessage, Promise, UnitView
from corfu.sequencer.events import Alarm, PendingEffects, ReplicaRemoved
from corfu.sequencer.paxos.acceptor import Acceptor, AcceptorDoubt
from corfu.sequencer.paxos.catchup import CatchupHandler
from corfu.sequencer.paxos.context import TERM_PHASES, PaxosContext
from corfu.sequencer.paxos.election import Election
from corfu.sequencer.paxos.learner import Learner
from corfu.sequencer.paxos.node import PaxosNode
from corfu.sequencer.paxos.proposer import ElectionAttempt, Proposal
from corfu.sequencer.paxos.replication import PaxosTerm
from corfu.sequencer.paxos.storage import ReplicaIdentity, VoteJournal, format_folder, restore
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.model import ApplyResult, ReplicaState, ReserveOffsets, first_state
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.types import Ballot, Epoch, Incarnation, Offset, ReplicaId, Slot
from tests.unit.corfu.disk_faults import durable_copy
from tests.unit.sequencer.replica_bench import CLUSTER, bootstrap, incarnation, replica_address

from .canonical import Canonical
from .disk import DiskSide
from .machine import Envelope, Event, InternalAction, Outcome
from .model import DISK_DONE

SETTINGS = SequencerSettings(journal=JournalSettings(file_bytes=32 << 10))
REPLICAS = (1, 2, 3)

BALLOT = "starts a ballot"
PROPOSE = "proposes a value"
BEAT = "sends a heartbeat"
CRASH = "crashes and restarts, the batch in flight lost"
CRASH_KEPT = "crashes and restarts, the batch in flight on disk"

Vote = tuple[Slot, Ballot, bytes]

_REQUESTS_PER_ROUND = 64


class Durable(NamedTuple):
    """The state that the journal's records describe, which is what a restart recovers."""

    promised: Ballot
    accepted: tuple[Vote, ...]
    chosen: tuple[tuple[Slot, bytes], ...]
    hint: Slot


class VotePersisted(NamedTuple):
    """A vote that is durable now."""

    number: int
    slot: Slot
    ballot: Ballot
    value: bytes


class PromiseSent(NamedTuple):
    """A promise that is sent, with the votes that it reports."""

    number: int
    ballot: Ballot
    accepted: tuple[OpenSlot, ...]


class Facts(NamedTuple):
    """What the invariants see of a replica."""

    number: int
    durable: Durable
    applied: tuple[tuple[Slot, bytes], ...]


def name_of(number: int) -> str:
    return f"r{number}"


def _blank_images() -> dict[int, SimDisk]:
    """Return the folders of an initialised cluster in which no replica is in doubt or has voted."""
    images = {}
    for number in REPLICAS:
        disk = images[number] = SimDisk()
        identity = ReplicaIdentity(CLUSTER, ReplicaId(number), incarnation(number))
        state = first_state(bootstrap(len(REPLICAS)).layout())
        format_folder(disk, identity, Slot(0), state, SETTINGS.journal, AcceptorDoubt.NONE)
    return images


_IMAGES = _blank_images()
_ADDRESSES = {replica_address(number): name_of(number) for number in REPLICAS}
_NUMBERS = {name_of(number): replica_address(number) for number in REPLICAS}


def _ignore(outcome: ApplyResult | None) -> None:
    pass


class ReplicaNode:
    """A replica, which also acts as the host of its Paxos node."""

    def __init__(self, number: int, *, ballots: int, proposals: int) -> None:
        """Create a replica with limits on the ballots that it starts and the values it proposes."""
        self.number = number
        self._disk = durable_copy(_IMAGES[number])
        self._ballots = ballots
        self._proposals = proposals
        self._proposed = 0
        self._beaten = Slot(0)
        self._clock = 0.0
        self._life = 0
        self._alarms: list[str] = []
        self._durable = self._batch = self._memory = Durable(
            Ballot(0, ReplicaId(0)), (), (), Slot(0)
        )
        # Keep all votes: one batch may hold two for a slot, and both are acknowledged.
        self._votes: list[Vote] = []
        self._batch_votes: list[Vote] = []
        self._start()

    def _start(self) -> None:
        self._life += 1
        identity = ReplicaIdentity(CLUSTER, ReplicaId(self.number), incarnation(self.number))
        restored = restore(self._disk, identity, SETTINGS)
        self._acceptor = restored.acceptor
        self._learner = restored.learner
        self._side = DiskSide(self._disk, restored.votes.journal, self._cut)
        self._outbox = PendingEffects()
        self._watch(restored.votes)
        self._paxos = PaxosNode(
            identity=identity,
            session=Incarnation(b"%08d%08d" % (self.number, self._life)),
            settings=SETTINGS,
            restored=restored,
            rng=random.Random(0),
            outbox=self._outbox,
            host=self,
            now=self._clock,
        )

    def _watch(self, votes: VoteJournal) -> None:
        """Track each journalled record, to know what a restart would recover."""
        put = votes._put

        def booked(record: JournalRecord) -> None:
            put(record)
            self._memory = _with(self._memory, record)
            if record.kind == _ACCEPTED:
                self._votes.append(_vote(record))

        votes._put = booked  # type: ignore[method-assign]

    def _cut(self) -> None:
        self._batch, self._batch_votes, self._votes = self._memory, self._votes, []

    # The `Node` interface.

    def apply(self, event: Event) -> Outcome:
        self._clock += 1.0
        before = self._durable
        told: list[Hashable] = []
        votes: list[Vote] = []
        context = self._paxos._context
        # Request ids restart at the same number in each ballot round, so that they do not
        # distinguish otherwise equal states.
        context._sequence = context.round_seen * _REQUESTS_PER_ROUND
        if isinstance(event, Envelope):
            assert isinstance(event.message, PaxosMessage)
            self._paxos.handle(event.message, _NUMBERS[event.source], self._clock)
            left = self._side.run(self._drain())
        elif event.name in (CRASH, CRASH_KEPT):
            left = []
            wrong = self._crash(kept=event.name == CRASH_KEPT)
            if wrong:
                return Outcome(wrong=wrong)
            # A vote that a later one in its batch replaced was never acknowledged, and is lost.
            votes = [vote for vote in self._durable.accepted if vote not in before.accepted]
        else:
            if event.name == DISK_DONE:
                votes = self._batch_votes
            left = self._do(event.name)
        if self._paxos.phase not in TERM_PHASES:
            self._beaten = Slot(0)
        wrong = self._broken(before)
        told += [VotePersisted(self.number, *vote) for vote in votes]
        sends = self._sends(left, beat=isinstance(event, InternalAction) and event.name == BEAT)
        told += [
            PromiseSent(self.number, send.message.ballot, send.message.accepted)
            for send in sends
            if isinstance(send.message, Promise)
        ]
        return Outcome(tuple(sends), tuple(told), wrong)

    def _do(self, name: str) -> list[Send]:
        if name == DISK_DONE:
            self._durable = self._batch
            return self._side.finish()
        if name == BALLOT:
            self._ballots -= 1
            self._paxos._election.take_over(self._clock)
        elif name == PROPOSE:
            self._proposed += 1
            # Use distinct values, so that a conflict in one slot is visible.
            until = Offset(1000 * self.number + self._proposed)
            command = ReserveOffsets(Epoch(0), self._paxos.ballot, until)
            self._paxos.propose(command, _ignore, self._clock)
        else:
            assert name == BEAT
            self._beaten = self._paxos.applied
            self._paxos.send_heartbeat(self._clock)
        return self._side.run(self._drain())

    def _crash(self, *, kept: bool) -> str:
        self._side.crash(kept=kept)
        if kept:
            self._durable = self._batch
        self._batch = self._memory = self._durable
        self._batch_votes, self._votes = [], []
        self._start()
        found = self._acceptor
        accepted = tuple((slot, *found.accepted[slot]) for slot in sorted(found.accepted))
        # Restored state must be durable before the first reply. Here it already is.
        if (found.promised, accepted, found.doubt) != (
            self._durable.promised,
            self._durable.accepted,
            AcceptorDoubt.NONE,
        ):
            return (
                f"r{self.number}: a restart finds {found.promised} {accepted}, not {self._durable}"
            )
        return ""

    def _broken(self, before: Durable) -> str:
        if self._alarms:
            return f"r{self.number}: alarm: {self._alarms[0]}"
        if self._durable.promised < before.promised:
            return f"r{self.number}: the durable promise went back from {before.promised}"
        if self._acceptor.promised < self._durable.promised:
            return f"r{self.number}: the promise went back to {self._acceptor.promised}"
        return ""

    def _sends(self, left: list[Send], *, beat: bool) -> list[Envelope]:
        """Return the messages that enter the network.

        Two kinds are dropped, as a network may do: heartbeat replies, which only confirm rounds,
        and the first heartbeats of a term, which announce no chosen values.
        """
        sends = []
        for send in left:
            if isinstance(send.message, HeartbeatAck):
                continue
            if isinstance(send.message, Heartbeat) and not beat:
                continue
            sends.append(Envelope(name_of(self.number), _ADDRESSES[send.to], send.message))
        return sends

    def canonical(self) -> str:
        return _CANONICAL.text(
            (
                self._paxos,
                self._durable,
                (self._batch, self._batch_votes) if self._side.busy else None,
                (self._memory, self._votes),
                self._side.held,
                self._ballots,
                self._proposed,
                self._beaten,
                self._life,
            )
        )

    def own(self) -> tuple[InternalAction, ...]:
        moves = [InternalAction(CRASH, "crash")]
        if self._side.busy:
            moves += [InternalAction(CRASH_KEPT, "crash"), InternalAction(DISK_DONE)]
        if self._ballots and self._paxos.phase not in TERM_PHASES:
            moves.append(InternalAction(BALLOT, "ballot"))
        if self._paxos.leads:
            if self._proposed < self._proposals:
                moves.append(InternalAction(PROPOSE, "value"))
            if self._beaten < self._paxos.applied:
                moves.append(InternalAction(BEAT, "beat"))
        return tuple(moves)

    def facts(self) -> Facts:
        kept = self._learner._kept
        return Facts(self.number, self._durable, tuple((slot, kept[slot]) for slot in sorted(kept)))

    def is_idle(self) -> bool:
        return not self._side.busy

    def _drain(self) -> list[Effect]:
        """Return the pending effects. Any notification to the process is treated as an alarm."""
        effects = self._outbox.drain()
        for effect in effects:
            if isinstance(effect, Notify) and isinstance(effect.event, Alarm | ReplicaRemoved):
                self._alarms.append(repr(effect.event))
        return effects

    # Callbacks from the Paxos node to its host.

    probe_overdue_since = None

    def on_deposed(self) -> None:
        pass

    def on_applied(self, now: float) -> None:
        pass

    def on_confirmed(self, now: float) -> None:
        pass

    def unit_views(self, now: float) -> tuple[UnitView, ...]:
        return ()

    def record_unit_views(
        self, replica: ReplicaId, views: tuple[UnitView, ...], now: float
    ) -> None:
        pass


_PROMISED, _ACCEPTED, _CHOSEN = 1, 2, 3


def _vote(record: JournalRecord) -> Vote:
    ballot = Ballot(
        int.from_bytes(record.entry_id[:8], "big"),
        ReplicaId(int.from_bytes(record.entry_id[8:], "big")),
    )
    return Slot(record.offset), ballot, record.body


def _with(durable: Durable, record: JournalRecord) -> Durable:
    """Return the journal's state after one more record; see docs/internals/formats.md."""
    slot, ballot, _ = _vote(record)
    if record.kind == _PROMISED:
        return durable._replace(promised=max(durable.promised, ballot))
    if record.kind == _CHOSEN:
        chosen = {**dict(durable.chosen), slot: record.body}
        return durable._replace(chosen=tuple(sorted(chosen.items())))
    assert record.kind == _ACCEPTED
    accepted = {vote[0]: vote for vote in durable.accepted}
    held = accepted.get(slot)
    if held is None or held[1] <= ballot:
        accepted[slot] = (slot, ballot, record.body)
    return durable._replace(
        promised=max(durable.promised, ballot),
        accepted=tuple(accepted[at] for at in sorted(accepted)),
        hint=max(durable.hint, Slot(record.epoch)),
    )


# Omitted: times, which no explored code compares; journal positions, because the files are far
# larger than the data; and request counters, which restart in each round.
_CANONICAL = Canonical(
    handlers={
        ReplicaState: lambda state: state.digest(),
        SequencerSettings: lambda settings: None,
        VoteJournal: lambda votes: None,
        ReplicaNode: lambda node: node.number,
        random.Random: lambda rng: None,
        PendingEffects: lambda outbox: len(outbox._effects),
        Promise: lambda promise: (
            promise.ballot,
            promise.doubt,
            promise.accepted,
            promise.chosen_until,
            promise.snapshot,
        ),
    },
    left_out={
        PaxosNode: frozenset({"_handlers", "heard_at", "_last_heartbeat", "_journal_progress"}),
        PaxosContext: frozenset(
            {
                "timeout_at",
                "leader_heard_at",
                "waits_longer",
                "leader_is_idle",
                "_sequence",
                "_alarmed",
                "leader",
            }
        ),
        Election: frozenset({"repeat_at"}),
        ElectionAttempt: frozenset({"asked_at"}),
        Proposal: frozenset({"sent_at"}),
        CatchupHandler: frozenset({"_asked_at", "_asked"}),
        Learner: frozenset({"digest", "digest_slot", "directory"}),
        PaxosTerm: frozenset(
            {
                "heartbeat_round",
                "confirmed_round",
                "_heartbeat_at",
                "round_at",
                "_unanswered",
                "_round_trip_s",
                "_pause_until",
                "_waiting_longer",
                "_acked_round",
                "_acked_at",
                "_acked_applied",
            }
        ),
        Acceptor: frozenset(),
    },
)

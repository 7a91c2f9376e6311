"""Test helpers: one replica, whose messages and commits a test controls."""

from __future__ import annotations

import random
from collections.abc import Sequence

from corfu.core.effects import Effect, Notify, Send
from corfu.formats import schema
from corfu.journal.execute import execute_all
from corfu.messages import (
    Accept,
    Chosen,
    ChosenValue,
    Heartbeat,
    Message,
    OpenSlot,
    Prepare,
    PreVote,
    PreVoted,
    Probe,
    Promise,
)
from corfu.sequencer.events import Alarm
from corfu.sequencer.paxos.acceptor import AcceptorDoubt
from corfu.sequencer.paxos.storage import read_identity, restore
from corfu.sequencer.process import format_replica
from corfu.sequencer.replica import ReplicaCore
from corfu.sequencer.state.model import Noop, RegisterUnit, encode, first_state
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.types import Ballot, ReplicaId, RequestId, Slot
from tests.unit.sequencer.replica_bench import (
    SETTINGS,
    bootstrap,
    incarnation,
    probed,
    replica_address,
)
from tests.unit.sequencer.state.states import unit

FORMATTED = first_state(bootstrap().layout()).formatted

NOOP = encode(Noop())


def value(number: int) -> bytes:
    return encode(RegisterUnit(unit(number)))


class SingleReplica:
    """Replica 1; its disk is synced after each event unless `lazy`."""

    def __init__(self, *, settled: bool = True) -> None:
        self.disk = SimDisk()
        self.now = 0.0
        self.lazy = False
        self.alarms: list[str] = []
        self._sequence = 0
        format_replica(
            self.disk,
            replica=ReplicaId(1),
            incarnation=incarnation(1),
            bootstrap=bootstrap(),
            settings=SETTINGS,
        )
        self.start()
        for effect in self.core.tick(self.now):
            if isinstance(effect, Send) and isinstance(effect.message, Probe):
                self.take(probed(effect.message))
        if settled:
            self.settle()

    def start(self) -> None:
        identity = read_identity(self.disk)
        self.core = ReplicaCore(
            identity=identity,
            session=incarnation(500 + self._sequence),
            settings=SETTINGS,
            restored=restore(self.disk, identity, SETTINGS),
            rng=random.Random(1),
            now=self.now,
        )
        self.group = self.core.paxos
        self.member = self.group._context

    def settle(self) -> None:
        prepare = self.until(Prepare)
        self.take(self.promise(2, prepare, doubt=True))
        assert self.doubt() is AcceptorDoubt.NONE

    def run(self, effects: Sequence[Effect]) -> list[Send]:
        """Commit, then deliver what it sends to itself; returns all sends but those to units."""
        reported = [effect.event for effect in effects if isinstance(effect, Notify)]
        self.alarms += [what.text for what in reported if isinstance(what, Alarm)]
        sends = [
            effect
            for effect in effects
            if isinstance(effect, Send) and not isinstance(effect.message, Probe)
        ]
        if not self.lazy:
            self.commit()
            for send in list(sends):
                if send.to == replica_address(1):
                    sends += self.take(send.message, 1)
        return sends

    def commit(self) -> None:
        while self.core.journal.dirty:
            execute_all(self.disk, self.core.journal.cut())
            self.core.journal.committed()

    def take(self, message: Message, source: int = 2) -> list[Send]:
        return self.run(self.core.handle(message, replica_address(source), self.now))

    def until(self, kind: type[Message]) -> Message:
        """Advance time until the replica sends a message of this kind, and return it."""
        for _ in range(100):
            assert self.core.deadline is not None
            self.now = max(self.now, self.core.deadline)
            sends = self.run(self.core.tick(self.now))
            if kind in kinds(sends):
                return self.only(kind, sends)
        raise AssertionError(f"no {kind.__name__} was sent")

    def only(self, kind: type[Message], sends: list[Send]) -> Message:
        return next(send.message for send in sends if isinstance(send.message, kind))

    def restart(self, *, power: bool = True) -> None:
        if power:
            self.disk.power_cut(random.Random(2))
        else:
            self.disk.kill()
        self.start()

    def request(self) -> RequestId:
        self._sequence += 1
        return RequestId(incarnation(2), self._sequence)

    def doubt(self) -> AcceptorDoubt:
        return self.group.doubt

    # Messages from the other replicas.

    def promise(
        self,
        number: int,
        prepare: Message,
        *accepted: OpenSlot,
        chosen_until: int = 0,
        snapshot: int = 0,
        doubt: bool = False,
    ) -> Promise:
        assert isinstance(prepare, Prepare)
        return Promise(
            prepare.request, ReplicaId(number), incarnation(number), prepare.ballot,
            Slot(snapshot), Slot(chosen_until), doubt, accepted,
        )  # fmt: skip

    def prepare(self, ballot: Ballot) -> Prepare:
        id_ = ballot.replica
        return Prepare(self.request(), id_, incarnation(id_), FORMATTED, ballot, Slot(1))

    def accept(self, ballot: Ballot, slot: int, what: bytes) -> Accept:
        id_ = ballot.replica
        return Accept(self.request(), id_, incarnation(id_), ballot, Slot(slot), what)

    def beat(self, ballot: Ballot, chosen_until: int) -> Heartbeat:
        id_ = ballot.replica
        return Heartbeat(
            self.request(), id_, incarnation(id_), FORMATTED, ballot, 1, Slot(chosen_until)
        )

    def chosen(self, *values: tuple[int, bytes], snapshot: int = 0, until: int = 0) -> Chosen:
        state = schema.pack(self.core.state) if snapshot else b""
        return Chosen(
            self.request(), ReplicaId(2), incarnation(2), Slot(snapshot), state,
            tuple(ChosenValue(Slot(slot), what) for slot, what in values), Slot(until),
        )  # fmt: skip


def kinds(sends: list[Send]) -> list[type[Message]]:
    return [type(send.message) for send in sends]


def candidate(single: SingleReplica) -> Prepare:
    """Win the pre-vote; returns the Prepare."""
    ask = single.until(PreVote)
    assert isinstance(ask, PreVote)
    granted = PreVoted(
        ask.request, ReplicaId(2), incarnation(2), ask.ballot, granted=True,
        promised=Ballot(0, ReplicaId(0)),
    )  # fmt: skip
    prepare = single.only(Prepare, single.take(granted))
    assert isinstance(prepare, Prepare)
    return prepare

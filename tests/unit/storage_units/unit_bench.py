"""Test harness: storage units on simulated disks, whose effects the test executes explicitly."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field
from types import ModuleType
from typing import ClassVar

from msgspec.structs import replace

from corfu import codec
from corfu.cluster.layout import Layout, Leader, Replica, Segment, Unit
from corfu.core.effects import Effect, Fetch, Persist, Send, SendEncoded
from corfu.formats.entry_ids import with_predecessor
from corfu.journal.execute import execute_all
from corfu.journal.recovery import allocate_spares
from corfu.messages import (
    Durable,
    Fill,
    FillList,
    Forward,
    Install,
    Message,
    Ping,
    Probe,
    Probed,
    Read,
    Reason,
    Refused,
    Seal,
    TrimTo,
    Write,
    Written,
)
from corfu.storage_units.process import format_unit
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.identity import UnitIdentity, read_identity
from corfu.storage_units.storage.index_file import FileIndex, IndexEncoder
from corfu.storage_units.storage.recovery import recover_store
from corfu.storage_units.unit import StorageUnit
from corfu.types import (
    Address,
    Ballot,
    ClusterId,
    EntryId,
    Epoch,
    Incarnation,
    Offset,
    ReplicaId,
    RequestId,
    State,
    SyncMode,
    UnitId,
)
from tests.unit.corfu.disk_faults import CrashingDisk
from tests.unit.storage_units.fast_path_bench import FastPathBench

CLUSTER = ClusterId(b"cluster!")
LEADER = Address("10.0.0.1", 9700)
CLIENT = Address("10.0.9.1", 5000)
SETTINGS = UnitSettings(journal_file_bytes=16384, parallel_persist=False)
WINDOW_END = Offset(5000)

_sequence = itertools.count(1)


def request() -> RequestId:
    return RequestId(Incarnation(b"client-incarnati"), next(_sequence))


def entry_id(number: int) -> EntryId:
    return EntryId(number.to_bytes(16, "big"))


def unit_value(id_: int, incarnation: bytes | None = None) -> Unit:
    own = incarnation or b"unit-%011d" % id_
    return Unit(UnitId(id_), Incarnation(own), Address(f"10.0.1.{id_}", 9710))


def layout(
    epoch: int,
    *chains: Sequence[int],
    first_offset: int = 0,
    segments: tuple[Segment, ...] | None = None,
    sync: SyncMode = SyncMode.ALWAYS,
) -> Layout:
    named = tuple(tuple(UnitId(id_) for id_ in chain) for chain in chains)
    found = segments or (Segment(Offset(0), None, named),)
    ids = sorted({id_ for segment in found for chain in segment.chains for id_ in chain})
    return Layout(
        CLUSTER,
        Epoch(epoch),
        Offset(first_offset),
        Leader(ReplicaId(1), Ballot(epoch, ReplicaId(1))),
        (Replica(ReplicaId(1), Incarnation(b"replica-00000001"), LEADER),),
        tuple(unit_value(id_) for id_ in ids),
        sync,
        1,
        found,
    )


PARALLEL = replace(SETTINGS, parallel_persist=True)
THREE = layout(1, [1, 2, 3])


def write(offset: int, number: int, epoch: int = 1, entry: bytes | None = None) -> Write:
    return Write(
        request(),
        Epoch(epoch),
        Offset(offset),
        entry_id(number),
        WINDOW_END,
        b"entry %d" % number if entry is None else entry,
    )


def successor(offset: int, predecessor: int, epoch: int = 1, entry: bytes | None = None) -> Write:
    """Return the Write of an entry that names a predecessor."""
    message = write(offset, offset + 1, epoch, entry)
    return replace(message, entry_id=with_predecessor(message.entry_id, offset - predecessor))


def fill(start: int, end: int | None = None, epoch: int = 1, *, only: bool = False) -> Fill:
    stop = start + 1 if end is None else end
    return Fill(request(), Epoch(epoch), Offset(start), Offset(stop), only)


def read(start: int, end: int | None = None, epoch: int = 1, wait_ms: int = 0) -> Read:
    stop = start + 1 if end is None else end
    return Read(request(), Epoch(epoch), Offset(start), Offset(stop), 1 << 20, wait_ms)


def forward(message: Write, *, durable_above: bool = False) -> Forward:
    head = (message.request, message.epoch, message.offset, message.entry_id)
    return Forward(*head, CLIENT, message.entry, durable_above)


def notice(*messages: Write, epoch: int | None = None) -> Durable:
    entries = tuple((each.offset, each.entry_id) for each in messages)
    return Durable(request(), Epoch(epoch or messages[0].epoch), entries[0][0], entries)


def written(message: Write) -> Written:
    return Written(message.request, message.epoch, message.offset, message.entry_id)


def refused(message: Write | Fill | FillList, reason: Reason) -> Refused:
    return Refused(message.request, message.epoch, message.offset, reason)


def decoded(effects):
    return [each for effect in effects for each in _decoded(effect)]


def _decoded(send):
    """Return a `Send` for each part of a reply of the fast path; any other effect as it is."""
    if not isinstance(send, SendEncoded):
        return [send]
    wires = send.reply.messages()
    messages = [codec.decode_body(*wire[:4], memoryview(wire.body)) for wire in wires]
    assert [codec.encode(each).body for each in messages] == [wire.body for wire in wires]
    assert send.reply.sizes == [len(wire.body) for wire in wires]
    return [Send(send.to, message, send.ordered) for message in messages]


@dataclass(slots=True)
class Bench:
    """One unit with its simulated disk, its core and its outgoing messages."""

    id: int
    disk: CrashingDisk = field(default_factory=CrashingDisk)
    settings: UnitSettings = SETTINGS
    sync: SyncMode = SyncMode.ALWAYS
    alarms: list[str] = field(default_factory=list)
    now: float = 0.0
    starts: int = 0
    held: list[Send] = field(default_factory=list)
    native: ClassVar[ModuleType | None] = None
    """The Rust extension that units use, or None for Python; see `conftest`."""
    fast_path: FastPathBench | None = None
    """The fast-path endpoint, if `native` is set."""
    _unit: StorageUnit | None = None

    @classmethod
    def fresh(cls, id_: int, settings: UnitSettings = SETTINGS) -> Bench:
        bench = cls(id_, settings=settings)
        own = unit_value(id_)
        format_unit(
            bench.disk,
            cluster=CLUSTER,
            unit=own.id,
            incarnation=own.incarnation,
            sync=bench.sync,
            settings=settings,
        )
        bench.start()
        return bench

    @classmethod
    def serving(cls, id_: int, first: Layout, settings: UnitSettings = SETTINGS) -> Bench:
        """Return a new unit on which a layout is installed."""
        bench = cls.fresh(id_, settings)
        bench.epoch(first)
        return bench

    @property
    def unit(self) -> StorageUnit:
        assert self._unit is not None
        return self._unit

    @property
    def identity(self) -> UnitIdentity:
        return read_identity(self.disk)

    @property
    def session(self) -> Incarnation:
        """The session of the running process."""
        return Incarnation(b"session-%04d-%03d" % (self.id, self.starts))

    @property
    def address(self) -> Address:
        return unit_value(self.id).address

    def start(self) -> None:
        """Start a process on the folder, as after a crash."""
        self.starts += 1
        self.held = []
        store = recover_store(self.disk, self.identity, self.settings, self.native, paged=True)
        allocate_spares(self.disk, store.journal)
        self._unit = StorageUnit(
            store,
            self.settings,
            session=self.session,
            log=self.alarms.append,
            native=self.native,
        )
        self.unit.free_bytes = self.disk.free_bytes()
        if self.native is not None:
            self.fast_path = FastPathBench(self.native, CLUSTER, (CLIENT, LEADER))

    def effects(self, message: Message, sender: Address = CLIENT) -> list[Effect]:
        """Pass a message to the Python handlers, and return the effects without executing them."""
        return decoded(self.unit.handle(message, sender, self.now))

    def give(self, message: Message, sender: Address = CLIENT) -> list[Send]:
        """Deliver a message, execute fetches and commits, and return everything that is sent."""
        fast_path = self.fast_path
        if fast_path is not None and fast_path.offer(self.unit, message, sender, self.now):
            return fast_path.left(ordered=False) + self.run(self.unit.after_fast_path(self.now))
        return self.run(self.effects(message, sender))

    def run(self, effects: Sequence[Effect]) -> list[Send]:
        sends: list[Send] = []
        self.unit.timers.check()
        queue = list(effects)
        while queue or self.unit.has_work:
            if not queue:
                sends += self.next_turn()
                queue = self.unit.work(self.now)
                continue
            effect = queue.pop(0)
            match effect:
                case Send() | SendEncoded():
                    sends += decoded([effect])
                case Fetch():
                    data = self._read(effect)
                    queue += self.unit.fetched(effect.ticket, data, self.now)
                case Persist():
                    pass
        self.commit()
        if self.fast_path is not None:
            self.fast_path.release(self.now)
            sends += self.fast_path.left(ordered=True)
        later = self.unit.durable(self.now)
        return sends + self.run(later) if later else sends

    def next_turn(self):
        """Let the fast path begin a turn of the event loop; return what it sends."""
        return [] if self.fast_path is None else self.fast_path.turn(self.unit, self.now)

    def reply(self, message: Message, sender: Address = CLIENT) -> Message:
        """Deliver a message; return the only message sent, ignoring pings and full-disk reports."""
        sent = [each.message for each in self.give(message, sender)]
        (only,) = [
            each
            for each in sent
            if not isinstance(each, Ping | Refused) or each.request == message.request
        ]
        return only

    def commit(self) -> None:
        journal = self.unit.journal
        operations = journal.cut()
        if operations:
            execute_all(self.disk, operations)
            journal.committed()
        allocate_spares(self.disk, journal)

    def mark(self) -> None:
        """Write a mark, as an idle process does."""
        operations = self.unit.journal.mark()
        if operations:
            execute_all(self.disk, operations)
            self.unit.journal.committed()

    def maintain(self) -> None:
        """Process finished journal files and write their index files, until no work is left."""
        self.run(self.unit.maintain(self.now))
        while (work := self.unit.store.files.next_index()) is not None:
            serial, operations = work
            execute_all(self.disk, operations)
            self.unit.store.files.index_done(serial, None)

    def epoch(self, new: Layout, **marks: int) -> None:
        """Seal the unit and install a layout."""
        self.seal(new.epoch, **marks)
        self.install(new, **marks)

    def seal(self, epoch: int, trim_mark: int = 0, closed_until: int = 0) -> Message:
        return self.reply(self.seal_message(epoch, trim_mark, closed_until), LEADER)

    def seal_message(
        self, epoch: int, trim_mark: int = 0, closed_until: int = 0, sealed_for: int = 0
    ) -> Seal:
        own = unit_value(self.id)
        return Seal(
            request(),
            Epoch(epoch),
            own.id,
            own.incarnation,
            self.session,
            Epoch(sealed_for),
            Offset(trim_mark),
            Offset(closed_until),
            (),
        )

    def install(self, new: Layout, trim_mark: int = 0, closed_until: int = 0) -> Message:
        return self.reply(self.install_message(new, trim_mark, closed_until), LEADER)

    def install_message(self, new: Layout, trim_mark: int = 0, closed_until: int = 0) -> Install:
        own = unit_value(self.id)
        return Install(
            request(),
            own.id,
            own.incarnation,
            new,
            Offset(trim_mark),
            Offset(closed_until),
            WINDOW_END,
            (),
        )

    def probe_message(self, closed_until: int = 0) -> Probe:
        own = unit_value(self.id)
        return Probe(
            request(), own.id, own.incarnation, Offset(0), Offset(closed_until), WINDOW_END
        )

    def probed(self) -> Probed:
        answer = self.reply(self.probe_message(), LEADER)
        assert isinstance(answer, Probed)
        return answer

    def state(self, offset: int) -> State:
        return self.unit.store.state(Offset(offset))

    def trim_message(self, mark: int, closed_until: int) -> TrimTo:
        own = unit_value(self.id)
        return TrimTo(request(), own.id, own.incarnation, Offset(mark), Offset(closed_until))

    def _read(self, fetch: Fetch) -> bytes | None:
        try:
            return self.disk.read(fetch.name, fetch.position, fetch.length)
        except OSError:
            return None


@dataclass(slots=True)
class Chain:
    """Units that deliver messages to each other immediately, and collect all other messages."""

    benches: dict[int, Bench]
    dropped: set[tuple[int, int]] = field(default_factory=set)
    """(from, to) pairs between which messages are dropped."""

    @classmethod
    def fresh(cls, new: Layout) -> Chain:
        chain = cls({unit.id: Bench.fresh(unit.id) for unit in new.units})
        chain.epoch(new)
        return chain

    def __getitem__(self, id_: int) -> Bench:
        return self.benches[id_]

    def epoch(self, new: Layout, **marks: int) -> None:
        for unit in new.units:
            self.benches[unit.id].epoch(new, **marks)

    def give(self, id_: int, message: Message, sender: Address = CLIENT) -> list[Message]:
        """Deliver a message to one unit, and return what clients and the leader receive."""
        out: list[Message] = []
        by_address = {bench.address: bench for bench in self.benches.values()}
        queue = [(id_, send) for send in self.benches[id_].give(message, sender)]
        while queue:
            origin, send = queue.pop(0)
            bench = by_address.get(send.to)
            if bench is None:
                out.append(send.message)
            elif (origin, bench.id) not in self.dropped:
                source = self.benches[origin].address
                queue += [(bench.id, each) for each in bench.give(send.message, source)]
        return out

    def reply(self, id_: int, message: Message, sender: Address = CLIENT) -> Message:
        (only,) = self.give(id_, message, sender)
        return only


def parallel_unit(number: int) -> Bench:
    """Return a unit of the chain `THREE` that forwards an entry while it syncs it."""
    return Bench.serving(number, THREE, PARALLEL)


def encode_index(index: FileIndex, unit: UnitId, incarnation: Incarnation) -> bytes:
    encoder = IndexEncoder()
    encoder.add_entries(index.offsets, index.cells, index.names)
    encoder.add_runs(index.runs)
    return b"".join(encoder.pieces(index.serial, index.closed_until, unit, incarnation))


def with_incarnation(message: Seal, incarnation: bytes) -> Seal:
    return replace(message, incarnation=Incarnation(incarnation))


OTHER = Incarnation(b"another-incarnat")


def control_refusal(message: Message, reason: Reason, epoch: int) -> Refused:
    return Refused(message.request, Epoch(epoch), Offset(0), reason)

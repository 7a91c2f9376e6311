"""Crash subjects: storage units and sequencer replicas, from a recorded cluster."""

from __future__ import annotations

from msgspec import structs

from corfu.errors import CorruptionError
from corfu.journal.format import DamagedRecordError
from corfu.ports import Disk
from corfu.sequencer.paxos import storage as replica_identity
from corfu.sequencer.paxos.storage import SNAPSHOT_NAME, RestoredReplica, read_applied, restore
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage import identity as unit_identity
from corfu.storage_units.storage.identity import FolderError
from corfu.storage_units.storage.index import cell_location, entry_digest
from corfu.storage_units.storage.recovery import recover_store
from corfu.storage_units.storage.store import Store
from corfu.types import Offset, Slot, State
from tests.crash.cluster import recording
from tests.crash.promises import CHOSEN_FROM, JUNK, OFFERED, STATE_FROM, data
from tests.crash.subject import TRIMMED, Subject, Value, View, WriteHistory
from tests.crash.trace import Trace


class UnitSubject(Subject):
    """A storage unit: its identity, journal and index files."""

    name = "unit"
    refusals = (CorruptionError, FolderError)

    def __init__(self) -> None:
        self._settings = UnitSettings()
        self._end = 0

    def record(self, seed: int) -> Trace:
        """Return the trace of one unit. The seed selects the cluster and the unit."""
        done = recording(seed // 3)
        self._settings = done.unit_settings
        trace = done.units[seed % 3]
        assert isinstance(trace.ever, WriteHistory)
        self._end = max(trace.ever.values, default=0) + 1
        return trace

    def recover(self, disk: Disk) -> View:
        """See `Subject`."""
        identity = unit_identity.read_identity(disk)
        store = recover_store(disk, identity, self._settings)
        unit_state, damage = store.unit_state, store.damage
        values: dict[int, Value] = {}
        suspected = {int(offset) for offset in damage.offsets}
        unreadable: list[str] = []
        for number in range(unit_state.trim_mark, self._end):
            offset = Offset(number)
            if offset in store.tentative:
                # It counts as EMPTY until the upstream unit confirms again that it is durable
                # there.
                values[number] = _entry(disk, store, offset)
                continue
            match store.state(offset):
                case State.DATA:
                    try:
                        values[number] = _entry(disk, store, offset)
                    except (DamagedRecordError, OSError) as error:
                        # A file that has an index file is not read at startup. A later read or
                        # scrub finds the damage and reports DAMAGED.
                        suspected.add(number)
                        unreadable.append(f"read: {error}")
                case State.JUNK:
                    values[number] = JUNK
                case State.DAMAGED | State.LOST:
                    suspected.add(number)
                case State.EMPTY | State.TRIMMED:
                    pass
        installed = -1 if unit_state.layout is None else unit_state.layout.epoch
        marks = {
            TRIMMED: (unit_state.trim_mark - 1,),
            "sealed": (int(unit_state.sealed),),
            "layout": (int(installed),),
            "lives": (len(identity.earlier),),
        }
        damaged, torn = list(unreadable), list[str]()
        for line in damage.log_lines:
            # A new incarnation cannot use the index files of an earlier one: nothing is damaged.
            foreign = line.startswith("index-") and bool(identity.earlier)
            (torn if foreign or " is torn at " in line else damaged).append(line)
        return View(
            values,
            marks,
            frozenset(suspected),
            damage.unknown,
            tuple(damaged),
            tuple(torn),
        )

    def covers(self, found: Value, wanted: Value) -> bool:
        """Accept any value in place of an offered entry, which the chain may overrule."""
        return found == wanted or wanted[0] == OFFERED


def _entry(disk: Disk, store: Store, offset: Offset) -> Value:
    """Read an entry through its index cell, as a client's read does."""
    cell = store.index.get(offset)
    name, position, length = store.journal.locate(cell_location(cell))
    record, body = store.parse(cell, memoryview(disk.read(name, position, length)))
    held = store.memory.name(offset)
    value = data(record.entry_id, entry_digest(bytes(body)))
    if record.offset != offset or (held is not None and (*held[:2],) != value[1:]):
        raise AssertionError(f"offset {offset} is {held}, and its record is of {record.offset}")
    return value


class ReplicaSubject(Subject):
    """A sequencer replica: its identity, journal, snapshot and directory."""

    name = "replica"
    refusals = (CorruptionError,)

    def __init__(self) -> None:
        self._settings = SequencerSettings()

    def record(self, seed: int) -> Trace:
        """Return the trace of one replica. The fourth is the replica that joins the cluster."""
        done = recording(seed // 4)
        # So that the learner keeps every value that it has applied, however late the snapshot is.
        self._settings = structs.replace(done.replica_settings, snapshot_slots=1000)
        return done.replicas[seed % 4 % len(done.replicas)]

    def recover(self, disk: Disk) -> View:
        """See `Subject`."""
        identity = replica_identity.read_identity(disk)
        restored = restore(disk, identity, self._settings)
        acceptor = restored.acceptor
        values: dict[int, Value] = {
            slot: (*ballot, value) for slot, (ballot, value) in acceptor.accepted.items()
        }
        values |= _learnt(restored)
        # The snapshot that `restore` has unpacked, identified by its slot and verified digest.
        rows = read_applied(disk, identity)[2].pack()
        values[STATE_FROM + acceptor.snapshot] = (disk.read(SNAPSHOT_NAME, 10, 16), rows)
        marks = {
            "promised": (acceptor.promised.round, int(acceptor.promised.replica)),
            TRIMMED: (int(acceptor.snapshot),),
        }
        return View(values, marks, frozenset(), not acceptor.votes)

    def covers(self, found: Value, wanted: Value) -> bool:
        """Accept a vote with a higher ballot in place of an older one."""
        return found == wanted or found[:2] > wanted[:2]

    def excused(self, found: View) -> bool:
        """Return True if the acceptor is in doubt, and therefore does not vote."""
        return found.unknown


def _learnt(restored: RestoredReplica) -> dict[int, Value]:
    learner, snapshot = restored.learner, restored.acceptor.snapshot
    values: dict[int, Value] = {}
    for number in range(snapshot + 1, learner.applied + 1):
        value = learner.value(Slot(number))
        assert value is not None
        values[CHOSEN_FROM + number] = (value,)
    return values

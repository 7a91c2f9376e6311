"""Model node: one storage unit's core, with its journal on a disk that can crash.

The production code is `StorageUnit` with all its parts, its store, the committer and recovery. The
model omits time (no reply in these models depends on it), pings, housekeeping and scrubbing.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from corfu.cluster.layout import Layout
from corfu.core.effects import Effect, Send
from corfu.core.link_meter import LinkMeter
from corfu.core.timers import Timer, Timers
from corfu.journal.planner import Journal
from corfu.journal.recovery import allocate_spares
from corfu.messages import Entries, Filled, Install, Message, Seal, Stored, Written
from corfu.storage_units.handlers.context import UnitContext
from corfu.storage_units.handlers.control import ControlHandler
from corfu.storage_units.handlers.notices import NoticeHandler
from corfu.storage_units.pings import SuccessorMonitor
from corfu.storage_units.process import format_unit
from corfu.storage_units.repair.damage_repair import DamageRepairer
from corfu.storage_units.repair.rebuild import RebuildHandler
from corfu.storage_units.repair.resolve import ResolveHandler
from corfu.storage_units.repair.scrub import Scrubber
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.identity import UnitIdentity, read_identity
from corfu.storage_units.storage.index import STATE_MASK, OffsetIndex
from corfu.storage_units.storage.recovery import recover_store
from corfu.storage_units.storage.store import Store
from corfu.storage_units.unit import StorageUnit
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.types import Address, Epoch, Incarnation, Offset, RequestId, State, SyncMode
from tests.unit.corfu.disk_faults import durable_copy
from tests.unit.storage_units.unit_bench import CLUSTER, LEADER, WINDOW_END, unit_value

from .canonical import Canonical
from .chain_observations import (
    ADDRESSES,
    NAMES,
    OFFSETS,
    EmptyReported,
    Value,
    ValueReported,
    values_of,
)
from .disk import DiskSide
from .machine import Envelope, Event, InternalAction, Outcome
from .model import DISK_DONE

SETTINGS = UnitSettings(journal_file_bytes=16 << 10, parallel_persist=False)
PARALLEL = UnitSettings(journal_file_bytes=16 << 10, parallel_persist=True)
UNITS = (1, 2, 3)

CRASH = "crashes and restarts, the batch in flight lost"
CRASH_KEPT = "crashes and restarts, the batch in flight on disk"


class View(NamedTuple):
    """A unit's held values, tentative values and epoch state."""

    values: tuple[tuple[Offset, Value], ...]
    tentative: tuple[tuple[Offset, Value], ...]
    sealed: Epoch
    installed: Epoch
    frozen: bool

    def value(self, offset: Offset) -> Value | None:
        return dict(self.values).get(offset)

    def kept(self, offset: Offset) -> Value | None:
        """Return the held or tentative value at an offset. Both are in the journal."""
        return self.value(offset) or dict(self.tentative).get(offset)


class Facts(NamedTuple):
    """A unit's state for the invariants: in memory, which may be ahead, and on disk."""

    memory: View
    durable: View


def _images() -> dict[int, SimDisk]:
    images = {}
    for number in UNITS:
        disk = images[number] = SimDisk()
        own = unit_value(number)
        format_unit(
            disk,
            cluster=CLUSTER,
            unit=own.id,
            incarnation=own.incarnation,
            sync=SyncMode.ALWAYS,
            settings=SETTINGS,
        )
    return images


_IMAGES = _images()
_IDENTITIES: dict[int, UnitIdentity] = {
    number: read_identity(disk) for number, disk in _IMAGES.items()
}


class UnitNode:
    """A unit that serves the first epoch when the search begins."""

    def __init__(self, number: int, first: Layout, settings: UnitSettings = SETTINGS) -> None:
        self.number = number
        self._settings = settings
        self.name = f"u{number}"
        self._disk = durable_copy(_IMAGES[number])
        self._life = 0
        self._alarms: list[str] = []
        self._start()
        own = unit_value(number)
        for message in (seal_message(number, first), install_message(number, first)):
            assert message.unit == own.id
            self._side.run(self._handle(message, LEADER))
            while self._side.busy:
                self._side.finish()
        self._durable = self._batch = self._view()

    def _start(self) -> None:
        self._life += 1
        store = recover_store(self._disk, _IDENTITIES[self.number], self._settings)
        allocate_spares(self._disk, store.journal)
        self._session = Incarnation(b"unit-%03d-life-%03d" % (self.number, self._life))
        unit = StorageUnit(store, self._settings, session=self._session, log=self._alarms.append)
        unit.free_bytes = 1 << 30
        self._unit = unit
        self._side = DiskSide(self._disk, store.journal, self._cut, lambda: unit.durable(0.0))
        # Free leftover files immediately after recovery, so that they are not part of the state.
        self._side.run(())
        while self._side.busy:
            self._side.finish()

    def _cut(self) -> None:
        self._batch = self._view()

    def _view(self) -> View:
        store = self._unit.store
        unit_state = store.unit_state
        held: list[tuple[Offset, Value]] = []
        for offset in OFFSETS:
            state = store.state(offset)
            if state is State.EMPTY:
                continue
            name = store.entry_name(offset)
            assert name is not None
            held.append((offset, Value(state, name.entry_id)))
        tentative = tuple(
            (offset, Value(State.DATA, store.tentative.entries[offset].name.entry_id))
            for offset in OFFSETS
            if offset in store.tentative
        )
        installed = Epoch(0) if unit_state.layout is None else unit_state.layout.epoch
        return View(tuple(held), tentative, unit_state.sealed, installed, unit_state.frozen)

    # The `Node` interface.

    def apply(self, event: Event) -> Outcome:
        before = self._view()
        message: Message | None = None
        if isinstance(event, Envelope):
            assert isinstance(event.message, Message)
            message = event.message
            effects = self._handle(message, ADDRESSES[event.source])
            left = self._side.run(effects)
        elif event.name == DISK_DONE:
            self._durable = self._batch
            left = self._side.finish()
        else:
            assert event.name in (CRASH, CRASH_KEPT)
            return Outcome(wrong=self._crash(kept=event.name == CRASH_KEPT))
        sends = tuple(Envelope(self.name, NAMES[send.to], send.message) for send in left)
        told = tuple(each for send in left for each in self._tells(send))
        return Outcome(sends, told, self._broken(before, message) or self._unstored(left))

    def _handle(self, message: Message, sender: Address) -> list[Effect]:
        if isinstance(message, Seal):
            # The leader has first asked this process for its session. That step has no effect here.
            message = replace(message, session=self._session)
        effects = self._unit.handle(message, sender, 0.0)
        while self._unit.has_work:
            effects += self._unit.work(0.0)
        return effects

    def _crash(self, *, kept: bool) -> str:
        self._side.crash(kept=kept)
        if kept:
            self._durable = self._batch
        self._start()
        self._batch = self._view()
        if _remembered(self._batch) != _remembered(self._durable):
            return f"{self.name}: a restart finds {self._batch}, durable was {self._durable}"
        for offset, value in self._batch.values:
            if self._durable.value(offset) is None:
                return f"{self.name}: a restart holds {value} at {offset}, which was tentative"
        self._durable = self._batch
        return ""

    def _broken(self, before: View, message: Message | None) -> str:
        if self._alarms:
            return f"{self.name}: {self._alarms[0]}"
        after = self._view()
        if after.sealed < before.sealed:
            return f"{self.name}: the sealed epoch went back"
        for offset in OFFSETS:
            was, now = before.value(offset), after.value(offset)
            if was is not None and now != was and (now is None or now.state is not State.TRIMMED):
                return f"{self.name}: offset {offset} changed from {was} to {now}"
            if before.kept(offset) is not None and after.kept(offset) is None:
                return f"{self.name}: what was kept at {offset} is gone"
            if was is None and now is not None:
                # Installing a layout makes a head hold its tentative entries.
                of = message.layout if isinstance(message, Install) else message
                epoch = getattr(of, "epoch", None)
                if epoch != before.sealed:
                    return f"{self.name}: stored {now} for epoch {epoch}, sealed at {before.sealed}"
        return ""

    def _unstored(self, left: Sequence[Send]) -> str:
        """Report a Stored that is sent for a non-durable entry. It may be replaced later."""
        for message in [send.message for send in left if isinstance(send.message, Stored)]:
            kept = self._durable.kept(message.offset)
            if kept != Value(State.DATA, message.entry_id):
                return f"{self.name} says {message}, durable is {kept}"
        return ""

    def _tells(self, send: Send) -> list[Hashable]:
        """Return the final values that an outgoing message reports to a client."""
        message = send.message
        if send.to in (unit_value(number).address for number in UNITS):
            return []
        told: list[Hashable] = []
        if isinstance(message, Written | Filled | Entries):
            told += [ValueReported(self.name, *each) for each in values_of(message)]
        if isinstance(message, Entries):
            listed = {offset for offset, _ in values_of(message)}
            told += [
                EmptyReported(self.name, offset, message.epoch)
                for offset in OFFSETS
                if message.offset <= offset < message.end and offset not in listed
            ]
        return told

    def canonical(self) -> str:
        return _CANONICAL.text(
            (
                self._unit,
                self._durable,
                self._batch if self._side.busy else None,
                self._side.held,
                self._life,
            )
        )

    def own(self) -> tuple[InternalAction, ...]:
        moves = [InternalAction(CRASH, "crash")]
        if self._side.busy:
            moves += [InternalAction(CRASH_KEPT, "crash"), InternalAction(DISK_DONE)]
        return tuple(moves)

    def facts(self) -> Facts:
        return Facts(self._view(), self._durable)

    def is_idle(self) -> bool:
        return not self._side.busy


def _remembered(view: View) -> tuple[object, ...]:
    """Return what a restart must recover. A held entry may come back as tentative."""
    kept = [view.kept(offset) for offset in OFFSETS]
    return (kept, view.sealed, view.installed, view.frozen)


_ANY_SESSION = Incarnation(bytes(16))
"""Placeholder for the session of whichever process receives a Seal."""


def seal_message(number: int, new: Layout) -> Seal:
    own = unit_value(number)
    return Seal(
        _request(new.epoch),
        new.epoch,
        own.id,
        own.incarnation,
        _ANY_SESSION,
        Epoch(0),
        Offset(0),
        Offset(0),
        (),
    )


def install_message(number: int, new: Layout) -> Install:
    own = unit_value(number)
    return Install(
        _request(new.epoch), own.id, own.incarnation, new, Offset(0), Offset(0), WINDOW_END, ()
    )


def _request(epoch: Epoch) -> RequestId:
    return RequestId(Incarnation(b"leader-procedure"), epoch)


def _store(store: Store) -> tuple[object, ...]:
    """Return a store's contents without their disk positions."""
    journal, memory = store.journal, store.memory
    done = journal.commits_done
    cells = {offset: cell & STATE_MASK for offset, cell in store.index.items(Offset(0))}
    pending = [(commit - done, offset) for commit, offset, _ in memory._commits if commit >= done]
    return (
        cells,
        memory._names,
        memory._loaded,
        memory._cache,
        pending,
        max(store.other_commit - done, -1),
        {
            offset: (
                *(entry.name, entry.epoch, max(entry.commit - done, -1)),
                *(entry.confirm_to, entry.offered),
            )
            for offset, entry in store.tentative.entries.items()
        },
        sorted(store.tentative._confirmed),
        store.tentative.flushed_commit == journal.commits_begun,
        store.damage,
        store.unit_state,
        store.fresh,
    )


def _notices(notices: NoticeHandler) -> tuple[object, ...]:
    done = notices._context.store.journal.commits_done
    confirmations = {commit - done: what for commit, what in notices.confirmations.waiting.items()}
    return (confirmations, notices.early_notices._notices)


# Omit state that only timers, operators and rebuilds use.
_CANONICAL = Canonical(
    handlers={
        Store: _store,
        NoticeHandler: _notices,
        Layout: lambda layout: (layout.epoch, layout.digest()),
        **{
            kind: (lambda part: None)
            for kind in (
                *(
                    ControlHandler,
                    Journal,
                    DamageRepairer,
                    LinkMeter,
                    SuccessorMonitor,
                    OffsetIndex,
                    RebuildHandler,
                    ResolveHandler,
                ),
                *(Scrubber, Timer, Timers, UnitSettings),
            )
        },
    },
    left_out={
        UnitContext: frozenset({"log", "logged_sender"}),
        StorageUnit: frozenset(
            {"_commits_at_maintenance", "_had_damage", "_step_at", "_handlers", "probed_at"}
        ),
    },
)

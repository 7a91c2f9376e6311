"""Bit rot: corrupts records on a unit's disk and tracks whether they have been repaired."""

from __future__ import annotations

import random
from dataclasses import dataclass

from corfu.journal.format import DamagedRecordError, journal_name, record_bytes
from corfu.messages import Scrub, ScrubIs
from corfu.ports import UnansweredError
from corfu.runtime.driver import Driver
from corfu.storage_units.process import UnitProcess
from corfu.storage_units.storage.index import STATE_MASK, cell_location
from corfu.storage_units.storage.index_pager import BlockingIndex
from corfu.storage_units.storage.store import Store
from corfu.tools.lab.sim.world import Host, World
from corfu.types import Offset, State

from .base import may_release_copies

_RECORDS_MAX = 5
_TRIES = 40
_REQUEST_TIMEOUT_S = 2.0


@dataclass(frozen=True, slots=True)
class _CorruptRecord:
    """A record with a flipped bit. `cell` is its index cell at the time of the flip."""

    host: Host
    offset: Offset
    cell: int


class BitRot:
    """Injects and tracks bit rot. At most one copy of an offset is corrupt at a time."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._flipped: list[_CorruptRecord] = []
        self._driver: Driver | None = None

    def flip(self, host: Host, rng: random.Random) -> bool:
        """Flip a bit in a few of a unit's replicated records. Return False if there are none.

        Only synced records are chosen, because a power cut may destroy the others anyway.
        """
        store = _store(host)
        first = self._world.options.first_offset
        if store is None or not store.unit_state.serving or store.index.end <= first:
            return False
        if may_release_copies(self._world.states()):
            return False
        chosen: dict[Offset, int] = {}
        for _ in range(_TRIES):
            offset = Offset(rng.randrange(first, store.index.end))
            cell = _cell(host, store, offset)
            # One junk record covers many offsets, and a second flip could undo the first.
            if cell in chosen.values() or len(chosen) == _RECORDS_MAX:
                continue
            # An earlier fault may have hit that record, and the unit has not read it here yet.
            if self._is_replicated(store, offset) and is_intact(host, store, cell):
                chosen[offset] = cell
        for offset, cell in chosen.items():
            place = cell_location(cell)
            name = journal_name(place.serial)
            data = host.disk.read(name, place.position, place.length)
            length = record_bytes(store.parse(cell, memoryview(data))[0].body_bytes)
            position = place.position + rng.randrange(length)
            host.disk.flip(name, position, rng.randrange(8))
            self._flipped.append(_CorruptRecord(host, offset, cell))
            self._world.note(host.name, f"rots at offset {offset}, byte {position} of {name}")
        return bool(chosen)

    def unrepaired(self) -> list[str]:
        """Describe the unrepaired damage: corrupt records in use, and offsets marked suspect."""
        self._flipped = [flipped for flipped in self._flipped if not _is_repaired(flipped)]
        found = [
            f"{flipped.host.name} at {flipped.offset}"
            for flipped in self._flipped
            if _is_in_use(flipped)
        ]
        for host in self._world.units:
            store = _store(host)
            if store is not None:
                named = [
                    o
                    for o in store.damage.offsets
                    if store.unit_state.chain_position_of(o) is not None
                ]
                found += [f"{host.name} is damaged at {offset}" for offset in sorted(named)]
        return found

    async def scrub(self) -> None:
        """Run a scrub on every unit, and wait for those that respond to finish it."""
        if self._driver is None:
            _log, self._driver, _group = self._world.client()
            self._driver.link.cluster = self._world.cluster
        for host in self._world.units:
            if isinstance(host.process, UnitProcess):
                await _scrub(self._driver, host)

    def _is_replicated(self, store: Store, offset: Offset) -> bool:
        """Return True if an offset is durable on this unit and on all others of its chain."""
        position_in_chain = store.unit_state.chain_position_of(offset)
        if (
            position_in_chain is None
            or len(position_in_chain.chain) < 2
            or not _has_durable(store, offset)
        ):
            return False
        for unit in position_in_chain.chain:
            host = self._world.units[unit.id - 1]
            other = _store(host)
            if other is None or other.unit_state.incarnation != unit.incarnation:
                return False
            _cell(host, other, offset)
            if not other.unit_state.serving or not _has_durable(other, offset):
                return False
        return True


def _store(host: Host) -> Store | None:
    process = host.process
    if not isinstance(process, UnitProcess) or not process.serves or host.paused:
        return None
    return process.core.store


def _cell(host: Host, store: Store, offset: Offset) -> int:
    """Return the cell of an offset. Its block is then resident, so its state can be queried."""
    return BlockingIndex(store.pages, host.disk).get(offset)


def _has_durable(store: Store, offset: Offset) -> bool:
    intact = store.state(offset) in (State.DATA, State.JUNK)
    return intact and store.others_durable and not store.memory.pending(offset)


def _is_in_use(flipped: _CorruptRecord) -> bool:
    """Return True if the unit is in the offset's chain, or is down and so might be.

    A unit that was removed from the chain may rejoin. The rebuild must then find the damage.
    """
    store = _store(flipped.host)
    return store is None or store.unit_state.chain_position_of(flipped.offset) is not None


def _is_repaired(flipped: _CorruptRecord) -> bool:
    """Return True if the record was replaced, trimmed or lost, or the flip hit only padding."""
    store = _store(flipped.host)
    if store is None:
        return False
    offset, cell = flipped.offset, flipped.cell
    current = _cell(flipped.host, store, offset)
    if store.state(offset) in (State.TRIMMED, State.LOST):
        return True
    if current & ~STATE_MASK != cell & ~STATE_MASK:
        return store.state(offset) is not State.DAMAGED
    if current != cell:
        return False
    return is_intact(flipped.host, store, cell)


def is_intact(host: Host, store: Store, cell: int) -> bool:
    """Return True if the record of an index cell passes its digest on a unit's disk."""
    place = cell_location(cell)
    data = host.disk.read(journal_name(place.serial), place.position, place.length)
    try:
        store.parse(cell, memoryview(data))
    except DamagedRecordError:
        return False
    return True


async def _scrub(driver: Driver, host: Host) -> None:
    begun: ScrubIs | None = None
    while isinstance(process := host.process, UnitProcess):
        identity = process.identity
        message = Scrub(
            driver.new_request(), identity.unit, identity.incarnation, start=begun is None
        )
        try:
            reply = await driver.ask(host.address, message, _REQUEST_TIMEOUT_S)
        except UnansweredError:
            return
        if not isinstance(reply, ScrubIs):
            return
        if begun is None:
            begun = reply
        if not reply.running:
            return
        await driver.sleep(0.02)

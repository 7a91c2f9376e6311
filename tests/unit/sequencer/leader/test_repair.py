"""Damage in old entries of a head, repaired by the leader of a cluster in virtual time."""

from __future__ import annotations

import pytest

from corfu.errors import AppendUnknownError, UnavailableError
from corfu.journal.format import journal_name
from corfu.storage_units.storage.index import SERIAL_AT, cell_location
from corfu.tools.lab.sim.world import World
from corfu.types import State
from tests.unit.sequencer.leader.repair_harness import (
    AT,
    ENTRIES,
    in_world,
    mark_damaged,
    states,
    store,
)
from tests.unit.sequencer.leader.term_harness import client, core, epoch, leader, until


def test_head_that_lost_a_whole_old_file_gets_its_entries_back() -> None:
    async def steps(world: World) -> None:
        head = world.units[0]
        serial = store(head).index.get(AT) >> SERIAL_AT
        assert serial in store(head).journal.live
        before = epoch(world)
        head.kill()
        head.disk.remove(journal_name(serial))
        head.start()
        await until(lambda: epoch(world) > before)
        await until(lambda: states(head) == {State.DATA})

    in_world(steps, 2)


def test_head_is_repaired_from_another_unit_if_the_first_ones_copy_is_bad() -> None:
    async def steps(world: World) -> None:
        for unit in world.units[:2]:
            held = store(unit)
            place = cell_location(held.index.get(AT))
            unit.disk.flip(journal_name(place.serial), place.position + 100, 1)
            # The entry is indexed but not in memory, so only a read reveals the damage.
            entry = held.memory._cache.pop(AT)
            held.memory.remember(AT, entry.name)
        mark_damaged(world.units[0], AT)
        await until(lambda: states(world.units[0]) == {State.DATA}, 30.0)

    in_world(steps, 3)


def test_trim_that_cannot_be_closed_first_frees_what_is_closed() -> None:
    async def steps(world: World) -> None:
        host = await leader(world)
        log, call = await client(world)
        world.network.partition([world.units[0].address], [world.units[1].address])
        # All within the time before the broken link costs the chain a unit.
        with pytest.raises(AppendUnknownError):
            await call(log.append(b"half-written", timeout=0.2))
        tail = core(host).tail
        assert tail is not None
        with pytest.raises(UnavailableError):
            await call(log.trim(tail, timeout=0.2))
        closed = core(host).state.closed_until
        assert ENTRIES <= closed < tail
        assert core(host).state.trim_mark == closed
        await until(lambda: all(store(u).unit_state.trim_mark == closed for u in world.units))

    in_world(steps, 2)

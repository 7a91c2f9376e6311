"""Test helpers: a simulated cluster with entries, and their state on each unit."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from corfu.storage_units.process import UnitProcess
from corfu.storage_units.storage.store import Store
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import Host, World
from corfu.types import Offset, State
from tests.unit.sequencer.leader.term_harness import client, core, leader, run_world, until

ENTRIES = 60

AT = Offset(20)


def store(host: Host) -> Store:
    process = host.process
    assert isinstance(process, UnitProcess)
    return process.core.store


def mark_damaged(host: Host, offset: Offset) -> None:
    """Mark an entry as damaged, and reschedule its repair as the event that found it would."""
    store(host).mark_damaged(offset, store(host).index.get(offset), None)
    host.process.core._repairer.timer.move()


def in_world(steps: Callable[[World], Coroutine[Any, Any, None]], units_per_chain: int) -> None:
    """Run `steps` in a cluster that has written and closed some journal files full of entries."""

    async def all_steps(world: World) -> None:
        host = await leader(world)
        log, call = await client(world)
        for number in range(ENTRIES):
            await call(log.append(b"%04d" % number * 200))
        await until(lambda: core(host).state.closed_until >= ENTRIES)
        # Wait until the units have learnt it too.
        await asyncio.sleep(1.0)
        await steps(world)

    # The test damages the units' Python data structures.
    options = Options(
        chains=1, units_per_chain=units_per_chain, unit_journal_bytes=16384, native_share=0.0
    )
    run_world(World(1, options), all_steps)


def states(host: Host) -> set[State]:
    held = store(host)
    return {held.state_at_head(Offset(offset)) for offset in range(ENTRIES)}

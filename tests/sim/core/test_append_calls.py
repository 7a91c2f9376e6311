"""Without the fast path, the Python function calls per append are bounded and deterministic."""

from __future__ import annotations

import asyncio
import gc
import sys
from collections import Counter

import pytest

from corfu.cluster.addresses import is_loopback
from corfu.tools.lab.garbage_collection import without_gc
from corfu.tools.lab.sim.machine.loop import GROUP
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from corfu.types import Address, SyncMode

APPENDS = 500
"""Enough that the count does not depend on when the servers' periodic work is due."""
CALLS_MAX = 795
"""Exceeding this means that a step was added to the path of every message."""


def count_calls(appends):
    """Count the function calls of serial appends in a simulated cluster, after a warm-up."""
    options = Options(
        replicas=1,
        chains=1,
        units_per_chain=3,
        spares=0,
        native_share=0.0,
        sync=SyncMode.OS,
        unit_journal_bytes=64 << 20,
        datagram_bytes_max=32 << 10,
        window_offsets_min=4096,
    )
    world = World(1, options)
    world.checks_timers = False
    calls = Counter()

    def count(frame, event, _):
        group = GROUP.get()
        module = frame.f_globals.get("__name__", "")
        is_library = module.startswith("corfu.") and not module.startswith("corfu.tools.")
        if event == "call" and is_library and group is not None:
            calls[group.name.partition("#")[0], frame.f_code] += 1

    async def append(log):
        await log.open()
        for _ in range(200):
            await log.append(bytes(1024))
        sys.setprofile(count)
        try:
            for _ in range(appends):
                await log.append(bytes(1024))
        finally:
            sys.setprofile(None)
        await log.close()

    async def run():
        world.start()
        log, _, client = world.client()
        await client.run(asyncio.get_running_loop().create_task, append(log))

    try:
        with without_gc():
            world.loop.run(run())
        world.check()
    finally:
        world.loop.close()
    return calls


@pytest.mark.more
def test_append_call_count_is_bounded_and_deterministic() -> None:
    calls = count_calls(APPENDS)
    assert {process for process, _ in calls} == {"client1", "replica1", "unit1", "unit2", "unit3"}
    assert calls.total() / APPENDS < CALLS_MAX
    assert count_calls(APPENDS) == calls


@pytest.mark.more
def test_code_that_the_garbage_collector_runs_is_not_counted() -> None:
    def like_a_finalizer(*_):
        is_loopback(Address("127.0.0.1", 1))

    calls, thresholds = count_calls(10), gc.get_threshold()
    gc.callbacks.append(like_a_finalizer)
    gc.set_threshold(10)
    try:
        assert count_calls(10) == calls
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(like_a_finalizer)

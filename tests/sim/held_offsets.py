"""Test helpers: writers that hold an offset, and the delay that they cause in virtual time."""

import asyncio

import pytest

from corfu.tools.lab.sim.fault.client_processes import connect

STALL_S = 0.2
PROMPT_S = 0.03
"""Far below a stall and the hole timeout, but enough for several round trips and syncs."""
_JITTER_S = 0.003
"""Simulated syncs take a random time."""

FAULTS = pytest.mark.parametrize("fault", ["stalled", "killed"])


async def hold_offset(world, fault, name, *, is_table=False):
    """Let a new client append to a stream or table, and stall or kill it once it has a token."""

    async def append():
        log = await connect(world)
        await (log.table(name).put("k", b"held") if is_table else log.stream(name).append(b"held"))

    core = world.leaders()[0].process.core
    process, first = world.loop.group(f"writer@{world.loop.now}"), core.tail
    process.run(asyncio.create_task, append())
    while core.tail == first:  # noqa: ASYNC110 - a grant sets no event
        await asyncio.sleep(1e-5)
    if fault == "killed":
        process.kill()
    else:
        process.pause()
        world.loop.call_later(STALL_S, process.resume)


async def duration(work):
    now = asyncio.get_running_loop().time
    began = now()
    await work
    return now() - began


async def check_not_delayed(world, fault, operation, *, is_table=False, pause_s=0.6):
    """Compare an operation's time beside a prompt and a faulty writer of the stream "other"."""
    log = await world.log()
    usual, beside = [], []
    await operation()
    for _ in range(3):
        await asyncio.sleep(pause_s)
        await (log.table("other").put("k", b"x") if is_table else log.stream("other").append(b"x"))
        usual.append(await duration(operation()))
        await asyncio.sleep(pause_s)
        await hold_offset(world, fault, "other", is_table=is_table)
        beside.append(await duration(operation()))
        # The offset was really held all that time.
        held = await duration(_scan_other(log))
        assert beside[-1] + held > STALL_S / 2
    assert max(beside) <= 2 * max(usual) + _JITTER_S


async def _scan_other(log):
    return [each async for each in log.scan(streams=["other"])]

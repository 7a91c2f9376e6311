"""Test helpers: packet loss and failovers, through which producers must keep their order."""

import asyncio
from dataclasses import replace

from tests.size import sized

CLUSTER = {"replicas": 3, "chains": 2, "units_per_chain": 2}
SEEDS = range(1, 1 + sized(1, 1, 10))

_LOSS = 0.03
_OUTAGE_S, _PAUSE_S = 4, 2


async def fail_over(world):
    """While datagrams are lost, kill the head of a chain, the leader, and the tail of a chain."""
    network, reliable = world.network, world.network.settings
    network.settings = replace(reliable, loss=_LOSS, duplicate=_LOSS)
    for find in (lambda: world.units[0], lambda: world.leaders()[0], lambda: world.units[3]):
        await asyncio.sleep(_PAUSE_S)
        epoch, host = _epoch(world), find()
        host.kill()
        await asyncio.sleep(_OUTAGE_S)
        assert _epoch(world) > epoch
        host.start()
    await asyncio.sleep(_PAUSE_S)
    network.settings = reliable


def _epoch(world):
    return max(state.active.epoch for state in world.states())


async def during_failovers(world, *producers):
    """Run `producer(is_over)` for each producer during `fail_over`, and return their results."""
    faults = asyncio.create_task(fail_over(world))
    _, *results = await asyncio.gather(faults, *(each(faults.done) for each in producers))
    return results

"""Reads and starts in a cluster whose disks another program has filled."""

import asyncio
import random
from contextlib import suppress

import pytest

from corfu.errors import AppendError
from tests.sim.shared_disks import SharedDisks
from tests.size import sized

pytestmark = pytest.mark.more

RECORD_BYTES = 4000
"""The largest entry, at the scale of these disks."""


async def append_until_full(log, rng, acknowledged):
    with suppress(AppendError):
        while True:
            data = rng.randbytes(RECORD_BYTES)
            acknowledged[await log.append(data, timeout=5)] = data


async def fill_during_appends(world, machines, writers):
    """Return the acknowledged records, once all writers have been refused."""
    rng, acknowledged = random.Random(world.seed), {}
    logs = [await world.log() for _ in range(writers)]
    await asyncio.sleep(2)
    appends = asyncio.gather(*(append_until_full(log, rng, acknowledged) for log in logs))
    count = rng.randint(10, 70)
    while len(acknowledged) < count:  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    for machine in machines:
        machine.fill()
    await appends
    return acknowledged


async def check_read_to_the_tail(world, acknowledged):
    log = await world.log()
    found = {record.position: record.data async for record in log.scan(timeout=20)}
    assert found.items() >= acknowledged.items()


@pytest.mark.rule("reserve-to-settle")
@pytest.mark.parametrize("seed", range(sized(2, 3, 30)))
def test_entries_in_flight_are_completed_on_a_full_disk(seed):
    async def body(world):
        machines = (world.shared[2:], world.shared[1:], world.shared)[seed % 3]
        await check_read_to_the_tail(world, await fill_during_appends(world, machines, 24))

    SharedDisks(seed).play(body)


@pytest.mark.rule("start-needs-no-space")
@pytest.mark.parametrize("seed", range(sized(2, 2, 20)))
def test_unit_that_is_dropped_repeatedly_starts_each_time(seed):
    async def body(world):
        acknowledged = await fill_during_appends(world, world.shared, 2)
        unit = world.units[1]
        for drops in range(1, 4):
            unit.kill()
            await asyncio.sleep(12)
            world.shared[1].fill()
            unit.start()
            await asyncio.sleep(5)
            assert unit.running
            identity = unit.process.identity
            assert unit.process.core.store.unit_state.incarnation == identity.incarnation
            assert len(identity.earlier) == drops
        await check_read_to_the_tail(world, acknowledged)

    SharedDisks(seed).play(body)

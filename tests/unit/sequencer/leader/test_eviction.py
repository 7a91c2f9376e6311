"""Slow units are not dropped one after another, and dead ones are still replaced quickly."""

import asyncio

import pytest

from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from tests.unit.sequencer.leader.term_harness import core, leader, run_world, until

pytestmark = pytest.mark.rule("eviction-cannot-cascade")


def run(steps, **shape):
    latency = DiskLatency(stall_probability=0.0)
    run_world(World(1, Options(chains=1, latency=latency, **shape)), steps)


async def chain(world):
    """Return the hosts of the open chain, once the cluster has settled."""
    await asyncio.sleep(2)
    chains = core(await leader(world)).state.active.open_segment.chains
    return [world.units[id_ - 1] for each in chains for id_ in each]


def is_listed(world, host):
    newest = max(world.states(), key=lambda state: state.active.epoch)
    return any(unit.address == host.address for unit in newest.active.units)


async def stall(host, seconds):
    host.pause()
    await asyncio.sleep(seconds)
    host.resume()


async def seconds_until_dropped(world, host):
    began = world.loop.now
    await until(lambda: not is_listed(world, host), 30)
    return world.loop.now - began


async def drop_one_by_mistake(world):
    """Stall the tail unit until it is dropped; return the next unit that is tested."""
    *_, middle, tail = await chain(world)
    await stall(tail, 3)
    assert not is_listed(world, tail)
    await asyncio.sleep(1)
    return middle


@pytest.mark.more
def test_after_a_mistaken_drop_the_same_stall_drops_no_other_unit():
    async def steps(world):
        unit = await drop_one_by_mistake(world)
        await stall(unit, 4)
        assert is_listed(world, unit)
        assert any("was only slow" in line for line in (await leader(world)).log)
        # A host that is cut off is dropped after the longer timeout.
        await asyncio.sleep(1)
        world.network.isolate(unit.address)
        assert 4 < await seconds_until_dropped(world, unit) < 8

    run(steps, spares=2)


@pytest.mark.more
def test_after_a_mistaken_drop_a_killed_unit_is_still_replaced_in_about_a_second():
    async def steps(world):
        unit = await drop_one_by_mistake(world)
        unit.kill()
        assert await seconds_until_dropped(world, unit) < 1.8

    run(steps, spares=2)


@pytest.mark.more
def test_after_a_mistaken_drop_a_reformatted_unit_is_replaced_although_its_port_is_open():
    async def steps(world):
        unit = await drop_one_by_mistake(world)
        replica = core(await leader(world))
        before = set(replica.state.active.units)
        world.wipe(unit)
        unit.start()
        await until(lambda: not before.issubset(replica.state.active.units), 1.8)

    run(steps, spares=2)


@pytest.mark.more
def test_longer_timeout_ends_a_minute_after_the_mistake():
    async def steps(world):
        unit = await drop_one_by_mistake(world)
        await asyncio.sleep(60)
        unit.pause()
        assert await seconds_until_dropped(world, unit) < 1.6

    run(steps, spares=2)


@pytest.mark.more
def test_stalls_never_take_the_last_writable_chain():
    async def steps(world):
        head, tail = await chain(world)
        for unit in (tail, head, tail):
            await stall(unit, 12)
            assert await chain(world) == [head, tail]

    run(steps, units_per_chain=2, spares=0)


@pytest.mark.more
@pytest.mark.parametrize(("fault", "least_s", "most_s"), [("kill", 0, 1.8), ("pause", 14, 16)])
def test_unit_of_the_last_writable_chain_is_dropped_if_it_is_gone(fault, least_s, most_s):
    async def steps(world):
        _, tail = await chain(world)
        getattr(tail, fault)()
        assert least_s < await seconds_until_dropped(world, tail) < most_s

    run(steps, units_per_chain=2, spares=0)

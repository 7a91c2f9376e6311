"""The leader names the clients that hold offsets, and the tools show them."""

import asyncio

import pytest

from corfu.admin.admin_client import AdminClient
from corfu.client.settings import ClientSettings
from corfu.keys import Role
from corfu.messages import GetSlowClients, GetToken, SlowClientsAre
from tests.sim.stalls import append, put, stalls_test

pytestmark = pytest.mark.more

DIRECT = ClientSettings(relay_when_stalling=False)


async def slow_clients(world):
    driver = world.open_driver(None, world.client_key(Role.READER))
    driver.link.cluster = world.cluster
    return (
        await AdminClient(driver).fetch(world.leader.address, SlowClientsAre, GetSlowClients)
    ).clients


@stalls_test(client=DIRECT, chains=2, keys="on")
async def test_stalling_client_is_named_and_a_prompt_one_is_not(world):
    await world.start_writer(put)
    world.stall()
    for _ in range(40):
        await append(world.prompt, b"x")
        await asyncio.sleep(0.1)
    (found,) = await slow_clients(world)
    assert (found.address, found.streams) == (world.writer.endpoint.address, ("rows",))
    assert (found.process.program, found.filled) == ("simulated", 0)
    assert 70 < found.longest_ms <= 101
    assert 200 < found.held_ms < 2300


@stalls_test()
async def test_client_that_relays_is_named_by_its_report(world):
    await world.start_writer(append)
    world.stall()
    await asyncio.sleep(2)
    (found,) = await slow_clients(world)
    assert (found.stall_ms > 90, found.held_ms < 300, found.offsets) == (True, True, ())


@pytest.mark.parametrize("fault", ["pause", "kill"])
@stalls_test(keys="on")
async def test_client_that_stops_in_its_first_append_is_named(world, fault):
    await append(await world.log(), b"x")
    log, _, process = world.client()
    await process.run(asyncio.ensure_future, log.open())
    offset = world.leader.process.core.tail
    process.run(asyncio.ensure_future, append(log, b"y"))
    for _ in range(1000):
        if world.leader.process.core.tail == offset:
            await asyncio.sleep(1e-5)
    getattr(process, fault)()
    await asyncio.sleep(0.5)
    (found,) = await slow_clients(world)
    assert (found.offsets, found.streams, found.process.pid) == ((offset,), ("reports",), 2)
    await asyncio.sleep(4)
    (found,) = await slow_clients(world)
    assert (found.offsets, found.filled, found.longest_ms > 900) == ((), 1, True)


@stalls_test(chains=2)
async def test_older_client_is_named_by_its_address(world):
    log = await world.log()
    await log.append(b"x")
    driver = world.open_driver(None, None)
    driver.link.cluster = world.cluster
    await driver.ask(
        world.leader.address, GetToken(driver.new_request(), log.epoch, 5, 0, 0, 0, 0), 1
    )
    await asyncio.sleep(4)
    (found,) = await slow_clients(world)
    assert (found.address, found.process, found.filled) == (driver.address, None, 5)


@stalls_test()
async def test_paused_head_is_not_blamed_on_the_client(world):
    await world.start_writer(append)
    world.process = world.units[0].group
    world.stall()
    await asyncio.sleep(2)
    assert await slow_clients(world) == ()

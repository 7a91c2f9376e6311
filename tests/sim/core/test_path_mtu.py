"""A cluster whose network silently drops large datagrams."""

import asyncio
import random

import pytest

from corfu.admin.admin_client import AdminClient
from corfu.health.network import network_remarks
from corfu.link.path_mtu import RAISE_S_MAX
from corfu.messages import Cell
from corfu.tools.lab.sim.limits import lowered_limits
from corfu.tools.lab.sim.machine.network import PathFault
from corfu.tools.lab.sim.options import RELIABLE_NETWORK, Options
from tests.health import status_with, texts
from tests.sim.cluster import ClusterScenario
from tests.sim.released_clients import connect, released_clients

pytestmark = [pytest.mark.more, pytest.mark.rule("large-datagrams-are-probed")]

RECORDS = [random.Random(size).randbytes(size) for size in (5000, 1000, 100_000)]


def run(steps, **options):
    ClusterScenario(units_per_chain=3, network=RELIABLE_NETWORK, **options).play(steps)


def limit_paths(world, hosts, size):
    world.network.path_faults += [PathFault([each.address], above_bytes=size) for each in hosts]


async def first_records(follower, count):
    return [(await anext(follower)).data for _ in range(count)]


@pytest.mark.parametrize(
    ("configured", "carried", "keys", "native_share"),
    [(8900, 1472, "off", 1), (8900, 1472, "on", 0), (1200, 1072, "on", 1), (8900, 512, "off", 0)],
)
def test_appends_reads_pushes_and_paxos_continue(configured, carried, keys, native_share):
    async def steps(world):
        writer, reader, follower = [await world.log() for _ in range(3)]
        await writer.stream("s").append(b"first")
        pushed = follower.stream("s").follow(0)
        await anext(pushed)
        following = asyncio.ensure_future(first_records(pushed, len(RECORDS)))
        limit_paths(world, [*world.units, *world.replicas], carried)
        async with asyncio.timeout(25):
            for record in RECORDS:
                position = await writer.stream("s").append(record)
                assert (await reader.read(position)).data == record
            assert await following == RECORDS
            await writer.directory.raise_cell(Cell("large", 1, bytes(3000)), world.within())
        assert world.leader.process._driver.link.paths.sizes.reduced.keys() & {*world.sequencers}
        async with asyncio.timeout(0.3):
            await reader.read(await writer.append(RECORDS[0]))
        assert world.leader.process.core.state.active.epoch == 1

    run(steps, datagram_bytes_max=configured, keys=keys, native_share=native_share)


def test_reduced_size_is_reported_until_the_path_is_repaired():
    async def steps(world):
        log, admin = await world.log(), AdminClient(world.open_driver(None))
        health = await admin.health(str(world.sequencers[0]), 1)

        async def reduced_paths():
            counts = await admin.counts([each.address for each in world.units], 5)
            return texts(network_remarks(status_with(health, counts)))

        head, middle, _ = world.units
        world.network.path_faults.append(PathFault([head.address], [middle.address], 1, 1472))
        await log.append(RECORDS[0], timeout=4)
        assert f"large datagrams from {head.address}, so" in (await reduced_paths())[0]
        assert head.process.driver.link.paths.sizes.reduced == {middle.address: 1200}
        world.network.heal()
        await asyncio.sleep(RAISE_S_MAX / 10)
        assert await reduced_paths() == ()

    run(steps, datagram_bytes_max=8900, replicas=1)


def test_released_client_gets_smaller_datagrams():
    async def steps(world):
        position = await (await world.log()).append(RECORDS[0])
        reader = await connect(world)
        limit_paths(world, world.units, 1072)
        async with asyncio.timeout(4):
            assert await first_records(reader.follow(position.offset), 1) == RECORDS[:1]

    with released_clients():
        run(steps, keys="on", replicas=1, native_share=1)


@pytest.mark.rule("bulk-paths-are-raised")
@pytest.mark.parametrize(
    ("route", "keys", "native_share"), [(1472, "on", 1), (8972, "on", 0), (8972, "off", 1)]
)
def test_raised_paths_return_to_the_default_size_in_a_black_hole(route, keys, native_share):
    async def steps(world):
        writer, reader = await world.log(), await world.log()
        units = [each.process.driver.link.paths.sizes for each in world.units]

        async def append_and_read():
            for record in (*[RECORDS[0]] * 10, *RECORDS):
                assert (await reader.read(await writer.append(record))).data == record
                await asyncio.sleep(0.02)

        await append_and_read()
        for sizes in units:
            assert {size + sizes.overhead_bytes for size in sizes.raised.values()} == {route}
        limit_paths(world, world.units, 1200)
        async with asyncio.timeout(3):
            await append_and_read()
        await asyncio.sleep(0.5)
        assert not any(sizes.raised or sizes.reduced for sizes in units)
        assert world.leader.process.core.state.active.epoch == 1

    run(steps, route_bytes_max=route, keys=keys, native_share=native_share, replicas=1)


@pytest.mark.rule("segmentation-is-probed")
@pytest.mark.parametrize(("keys", "native_share"), [("on", 1), ("on", 0), ("off", 1)])
def test_appends_reads_and_pushes_continue_if_segmented_sends_are_lost(keys, native_share):
    async def steps(world):
        world.network.path_faults += [
            PathFault([each.address], is_segmented_only=True) for each in world.units
        ]
        writer, reader, follower = [await world.log() for _ in range(3)]
        following = asyncio.ensure_future(first_records(follower.follow(0), len(RECORDS)))
        async with asyncio.timeout(4):
            for record in RECORDS:
                assert (await reader.read(await writer.append(record))).data == record
            assert await following == RECORDS
        assert all(each.process.driver.link.paths.segmentation.suspended for each in world.units)
        assert world.leader.process.core.state.active.epoch == 1

    run(steps, route_bytes_max=1472, keys=keys, native_share=native_share, replicas=1)


@pytest.mark.rule("segmentation-is-probed")
def test_released_client_answers_the_probes_of_segmented_sends():
    async def steps(world):
        position = await (await world.log()).append(RECORDS[0])
        reader = await connect(world)
        world.network.path_faults += [
            PathFault([each.address], is_segmented_only=True, inbound=False) for each in world.units
        ]
        async with asyncio.timeout(4):
            assert await first_records(reader.follow(position.offset), 1) == RECORDS[:1]

    with released_clients():
        run(steps, route_bytes_max=1472, keys="on", replicas=1, native_share=1)


@pytest.mark.rule("small-buffer-limits-window")
@pytest.mark.parametrize(
    ("keys", "native_share", "datagram_bytes"),
    [("on", 1, 1200), ("off", 0, 65_000), ("off", 1, 65_000)],
)
def test_bulk_appends_to_small_receive_buffers_survive_loss(keys, native_share, datagram_bytes):
    async def steps(world):
        for unit in world.units:
            unit.process.driver.link.receive_buffers.set_own(100_000)
        log = await world.log()
        world.network.path_faults += [PathFault([each.address], loss=0.01) for each in world.units]
        records = [random.Random(number).randbytes(30_000) for number in range(40)]
        async with asyncio.timeout(5):
            positions = await asyncio.gather(*map(log.append, records))
        assert [(await log.read(each)).data for each in positions] == records
        assert world.units[0].process.driver.counters().retransmits > 0

    run(steps, datagram_bytes_max=datagram_bytes, keys=keys, native_share=native_share, replicas=1)


@pytest.mark.rule("small-buffer-limits-window")
@pytest.mark.parametrize("native_share", [0, 1])
def test_released_client_uses_servers_that_advertise_small_buffers(native_share):
    async def steps(world):
        log, records = await connect(world), [bytes(30_000), *RECORDS]
        positions = [await log.append(each) for each in records]
        assert [(await log.read(each)).data for each in positions] == records
        head, successor = world.units[:2]
        assert head.process.driver.link.receive_buffers.small_size(successor.address) == 212_992

    limits = ("tools.lab.sim.machine.network.GRANTED_BYTES_MAX=212992",)
    with released_clients(), lowered_limits(Options(limits=limits)):
        run(steps, route_bytes_max=1472, keys="on", replicas=1, native_share=native_share)

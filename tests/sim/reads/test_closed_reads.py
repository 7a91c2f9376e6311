"""Reads by a client that cannot reach a chain's tail unit."""

import asyncio
from contextlib import aclosing

import pytest
from msgspec.structs import replace

from corfu.client.reads.routing import AVOID_S, ReadRouter
from corfu.cluster.chain_span import spans_of
from corfu.errors import UnavailableError
from corfu.tools.lab.sim.machine.network import PathFault
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from tests.sim.archive.cluster import archive_test
from tests.sim.cluster import cluster_test
from tests.sim.gateways import scenario_test
from tests.sim.kafka_partitions import consume

pytestmark = [pytest.mark.more, pytest.mark.rule("any-unit-serves-closed")]

CHAIN = {"units_per_chain": 3, "network": RELIABLE_NETWORK, "replicas": 1}
RECORDS = [b"a", b"b", b"c"]
CLOSE_S = 3.2
"""The leader closes an offset within three of its sweeps, which are at most a second apart."""


async def write(world):
    log = await world.log()
    positions = [await log.stream("s").append(each, key=b"k") for each in RECORDS]
    await log.table("t").put("k", b"v")
    await asyncio.sleep(CLOSE_S)
    return log, positions


async def reader_without(world, *hosts, is_new=True):
    log, driver, _ = world.client()
    fault = PathFault([driver.address], [host.address for host in hosts])
    world.network.path_faults += [fault] * is_new
    log = await log.open(timeout=5)
    if not is_new:
        await log.stream("s").append(b"d")
        await asyncio.sleep(CLOSE_S)
        world.network.path_faults.append(fault)
    return log


async def first(records):
    async with aclosing(records):
        return [(await anext(records)).data for _ in RECORDS] == RECORDS


async def single(log, positions):
    return [(await log.read(each)).data for each in positions] == RECORDS


async def row(log, _positions):
    return await log.table("t").get("k") == b"v"


READS = {
    "single": single,
    "scan": lambda log, _: first(log.scan(0)),
    "follow": lambda log, _: first(log.follow(0)),
    "stream scan": lambda log, _: first(log.stream("s").scan(0)),
    "stream follow": lambda log, _: first(log.stream("s").follow(0)),
    "key": lambda log, _: first(log.stream("s").scan(0, key=b"k")),
    "row": row,
}


@pytest.mark.parametrize("is_new", [True, False])
@cluster_test(**CHAIN, keys="on")
async def test_every_kind_of_read_waits_less_than_a_second_and_only_once(world, is_new):
    _, positions = await write(world)

    async def check(name, log):
        for kind, limit_s in ((name, 1), *((each, 0.1) for each in reversed(READS))):
            deadline = world.within(limit_s)
            assert await asyncio.wait_for(READS[kind](log, positions), 5)
            assert world.within(0) < deadline, (name, kind)

    opening = (reader_without(world, world.units[-1], is_new=is_new) for _ in READS)
    await asyncio.gather(*map(check, READS, await asyncio.gather(*opening)))


@cluster_test(**{**CHAIN, "replicas": 3})
async def test_head_serves_a_reader_that_reaches_neither_the_others_nor_the_leader(world):
    _, positions = await write(world)
    log = await reader_without(world, world.leader, *world.units[1:])
    assert await asyncio.wait_for(single(log, positions), 1)


@pytest.mark.parametrize("is_filtered", [False, True])
@cluster_test(**CHAIN, chains=2)
async def test_follower_gets_records_as_they_close_and_returns_to_the_tail(world, is_filtered):
    stream = (await world.log()).stream("s")
    await stream.append(b"first")
    log = await reader_without(world, world.units[-1])
    async with aclosing((log.stream("s") if is_filtered else log).follow(0)) as records:
        await anext(records)
        for limit_s in (CLOSE_S + 0.5, 0.1):
            for data in RECORDS:
                await stream.append(data)
                assert (await asyncio.wait_for(anext(records), limit_s)).data == data
            world.network.heal()
            await asyncio.sleep(1)


@cluster_test(**CHAIN)
async def test_closed_offsets_are_read_from_the_tail_unit_again(world):
    _, positions = await write(world)
    log = await reader_without(world, world.units[-1])
    await log.read(positions[0])
    world.network.heal()
    await asyncio.sleep(AVOID_S + 1)
    world.network.block(world.client_addresses, [each.address for each in world.units[:-1]])
    assert await asyncio.wait_for(single(log, positions), 0.1)


@cluster_test(**{**CHAIN, "units_per_chain": 2})
async def test_dead_tail_that_stays_in_the_chain_hides_only_undecided_offsets(world):
    writer, positions = await write(world)
    log, undecided = await world.log(), await writer.tail()
    world.network.path_faults.append(PathFault([world.units[-1].address]))
    appending = asyncio.ensure_future(writer.append(b"only at the head"))
    assert await asyncio.wait_for(single(log, positions), 1)
    with pytest.raises(UnavailableError):
        await log.read(undecided, timeout=3)
    for read in READS.values():
        assert await asyncio.wait_for(read(await world.log(), positions), 1)
    assert world.leader.process.core.state.active.epoch == 1
    appending.cancel()


@pytest.mark.rule("closed-in-readers-epoch")
@cluster_test(**CHAIN)
async def test_closed_until_of_a_later_epoch_is_not_used_with_the_old_layout(world):
    await write(world)
    cluster, _ = world.admin()
    await cluster.open(5)
    (span,) = spans_of(cluster.layout, cluster.layout.open_segment)
    router = ReadRouter(cluster)
    router.on_timeout(span, span.tail_unit)
    # Until both other units have answered its pings, the router prefers the one that has.
    await asyncio.sleep(0.1)
    tail = await cluster.unconfirmed_tail(world.within())
    assert await router.route(span, 0, 1) == (span.units[1], tail.closed_until)
    cluster.learn_tail(replace(tail, epoch=2, closed_until=tail.closed_until + 1))
    assert await router.route(span, tail.closed_until, 1) is None


@scenario_test(**CHAIN)
async def test_kafka_gateway_serves_records_without_the_tail_unit(scenario):
    await scenario.create("t")
    gateway = list(scenario.client_addresses)
    scenario.network.path_faults.append(PathFault(gateway, [scenario.units[-1].address]))
    stream = (await scenario.log()).stream("t")
    for data in RECORDS:
        await stream.append(data)
    await asyncio.sleep(CLOSE_S + 1)
    assert [each.value for each in await asyncio.wait_for(consume(scenario), 1)] == RECORDS


@archive_test(**CHAIN)
async def test_archiver_archives_without_the_tail_unit(scenario):
    log = await scenario.archive_on(hot_s=3600)
    await write(scenario)
    outsiders = {*scenario.client_addresses, scenario.archivers[0].address}
    scenario.network.path_faults.append(PathFault(outsiders, [scenario.units[-1].address]))
    assert not scenario.data_files()
    await scenario.run_archive(log)
    assert scenario.data_files()

"""The partitions of native writers' keys, in streams that a native client has created."""

import asyncio

import pytest
from aiokafka.partitioner import DefaultPartitioner

from corfu.cluster.limits import ClusterLimit
from corfu.formats.labels import partition_of, slot_of
from corfu.gateway.kafka import messages as m
from corfu.sequencer.handlers.limits import limit_usage
from corfu.tools.mirror.state import MirrorSpec
from tests.sim.archived_topics import consume
from tests.sim.cluster import cluster_test
from tests.sim.gateways import scenario_test
from tests.sim.mirrors import catch_up, mirror_test, promote
from tests.sim.released_clients import connect, released_clients

KEYS = [b"user-%d" % n for n in range(40)]


def of_java(key, count=4):
    return DefaultPartitioner()(key, list(range(count)), list(range(count)))


def of_native(key):
    return partition_of(slot_of(key), 4)


async def write(log, name="t"):
    await log.append_many([log.stream(name).record(b"v", key=key) for key in KEYS])


async def placed(scenario, name="t", count=4):
    """Return each key that Kafka consumers get, with each of its partitions."""
    await scenario.leader(name)
    found = [await consume(scenario, topic=name, partition=n) for n in range(count)]
    return {(key, n) for n, records in enumerate(found) for key, _ in records.values()}


async def described_hash(scenario, name="t"):
    resource = m.DescribeConfigsRequest.Resource(2, name, ["corfu.key.hash"])
    return (await scenario.ask(m.DescribeConfigsRequest([resource]))).results[0].configs[0].value


async def create_with_native_hash(scenario, name):
    log = await scenario.log()
    await log.directory.create_with_native_hash(name, log.internals.deadline(None))


@pytest.mark.rule("id-decides-placement")
@scenario_test()
async def test_new_stream_places_keys_as_javas_producer_also_with_more_partitions(scenario):
    log = await scenario.log()
    await write(log)
    before = {(key, of_java(key)) for key in KEYS}
    assert await placed(scenario) == before
    assert await described_hash(scenario) == "murmur2"
    assert [each.slot async for each in log.stream("t").scan()] == list(map(slot_of, KEYS))

    more = m.CreatePartitionsRequest([m.CreatePartitionsRequest.Topic("t", 7, None)])
    assert not (await scenario.ask(more)).results[0].error_code
    await asyncio.sleep(12)
    await write(log)
    assert await placed(scenario, count=7) == before | {(key, of_java(key, 7)) for key in KEYS}


@scenario_test()
async def test_group_with_a_high_id_processes_exactly_once_and_no_limit_is_near(scenario):
    log, seen = await scenario.log(), []
    await write(log)

    def handle(tx, record):
        seen.append(record.key)
        if len(seen) == len(KEYS):
            member.stop()

    async with log.group("g", streams=["t"]) as member:
        await member.process(handle)
    assert sorted(seen) == sorted(KEYS)
    core = scenario.replicas[0].process.core
    used, limit = limit_usage(core.state, core.directory, archivers=0)[ClusterLimit.IDS]
    assert used < 0.51 * limit


@cluster_test(replicas=1)
async def test_stream_from_before_the_first_gateway_keeps_its_placement(world):
    log = await world.log()
    await write(log)
    await log.directory.open_gateways(log.internals.deadline(None))
    later = await world.log()
    for name in "t", "new":
        await write(later, name)
    assert list(later.directory.placements) == ["new"]


@pytest.mark.more
@pytest.mark.rule("id-decides-placement")
@scenario_test()
async def test_writers_of_the_last_release_use_the_same_partitions(scenario):
    with released_clients():
        old, new = await connect(scenario), await scenario.log()
        for name, writers in ("by-old", (old, new)), ("by-new", (new, old)):
            for log in writers:
                await write(log, name)
            assert await placed(scenario, name) == {(key, of_java(key)) for key in KEYS}
        await old.close()


@pytest.mark.more
@pytest.mark.rule("id-decides-placement")
@mirror_test(gateways=(1, 1))
async def test_keys_stay_in_their_partitions_after_a_promotion(east, west):
    await create_with_native_hash(east, "old")
    wanted = {"old": of_native, "new": of_java}
    for name in wanted:
        await write(await east.log(), name)
    assert await catch_up(east, west, MirrorSpec(("new", "old"), (), "")) == []
    await promote(west)
    for name, partition in wanted.items():
        await write(await west.log(), name)
        assert await placed(west, name) == {(key, partition(key)) for key in KEYS}
    assert await described_hash(west, "old") == "native"


@pytest.mark.more
@mirror_test(gateways=(1, 1))
async def test_copy_that_exists_with_another_hash_uses_that_and_is_a_difference(east, west):
    await create_with_native_hash(west, "t")
    await write(await east.log())
    (difference,) = await catch_up(east, west, MirrorSpec(("t",), (), ""))
    assert "the key hash native, and the source has 4 with murmur2" in difference
    assert await placed(west) == {(key, of_native(key)) for key in KEYS}


@pytest.mark.more
@mirror_test(gateways=(1, 0))
async def test_copy_in_a_cluster_without_gateways_has_the_native_slots(east, west):
    await write(await east.log())
    assert await catch_up(east, west, MirrorSpec(("t",), (), "")) == []
    records = (await west.log()).stream("t").scan()
    assert [each.slot async for each in records] == list(map(slot_of, KEYS))

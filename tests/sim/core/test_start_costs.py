"""What new consumers and gateways read at their start, with more and more unrelated data."""

import asyncio
import random
from collections import Counter
from functools import cache

import pytest

from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.state import partitions
from corfu.tools.lab.sim.gateway.kafka_hosts import GatewayHost
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from tests.sim import kafka_partitions as kafka
from tests.sim.archive.cluster import SETTINGS
from tests.sim.kafka_admin import about
from tests.sim.kinesis.site import KinesisHost, KinesisScenario
from tests.sim.pulsar_clients import Gateway

pytestmark = pytest.mark.more

DATA = [b"0", b"1", b"2"]
ENTRY_BYTES, FEW, MANY = 2000, 150, 1500
"""The size of an unrelated entry, and their numbers in the two logs."""

KAFKA = BrokerSettings(skipped_offsets_min=100, load_delay_s=10)


async def group(scenario):
    log = await scenario.log()
    async with log.group("g", streams=["t"], idle_timeout=1) as member:
        assert await log.group_lag("g") == len(DATA)
        assert [each.data async for each in member] == DATA


async def group_without_members(scenario):
    log = await scenario.log()
    await log.stream("empty").create()
    async with log.group("idle", streams=["empty"]):
        pass
    await asyncio.sleep(11)
    assert await log.group_lag("idle") == 0


async def process(scenario):
    log, seen = await scenario.log(), []
    async with log.group("p", streams=["t"], idle_timeout=1) as member:
        await member.process(lambda _tx, record: collect(seen, record))
    assert seen == DATA


async def collect(seen, record):
    seen.append(record.data)


async def queue(scenario):
    log, seen = await scenario.log(), []
    async with log.queue("q", streams=["t"], idle_timeout=1) as worker:
        stats = await log.queue_stats("q")
        assert stats.waiting + stats.running == len(DATA)
        async for job in worker:
            seen.append(job.data)
            job.ack()
    assert sorted(seen) == DATA


async def kinesis(scenario):
    client = await (host := KinesisHost(scenario, "kinesis")).start()
    shards = range(len(await client.shards("t")))
    assert [each for n in shards for each in await client.data(n, name="t")] == DATA
    await client.create(name := f"kinesis-{int(scenario.loop.now)}")
    assert await client.data(name=name) == []
    host.kill()


async def pulsar(scenario):
    await (gateway := Gateway(scenario)).restart()
    consumer = await gateway.subscribe(topic="t", subscription=f"s{int(scenario.loop.now)}")
    assert await consumer.data() == await gateway.read(topic="t") == b"".join(DATA)
    await consumer.last_id()
    await gateway.send(b"x", topic=f"pulsar-{int(scenario.loop.now)}")
    gateway.host.kill()


async def add_kafka(scenario):
    scenario.gateways.append(host := GatewayHost(scenario, f"g{len(scenario.gateways)}", KAFKA))
    host.start()
    await scenario.settled()


async def two_kafka_gateways(scenario):
    for name in "ab":
        await add_kafka(scenario)
        await scenario.create(name)
    found = []
    for n in range(len((await scenario.ask(about("t"))).topics[0].partitions)):
        found += await kafka.consume((await scenario.leader("t", n)).connect(), 0, n)
    assert [each.value for each in found] == DATA


STARTS = group, group_without_members, process, queue, kinesis, pulsar, two_kafka_gateways


async def prepare(scenario, place, entries):
    log, rng = await scenario.log(), random.Random(1)

    async def append_unrelated():
        for _ in range(entries // len(DATA)):
            await log.stream("other").append(rng.randbytes(ENTRY_BYTES), key="k")

    for data in DATA:
        await log.stream("t").append(data, key="k")
        if place != "stopped gateways":
            await append_unrelated()
    if place == "stopped gateways":
        for start in (kinesis, pulsar, add_kafka):
            await start(scenario)
        scenario.gateways[0].stop()
        await asyncio.sleep(5)
        for _ in DATA:
            await append_unrelated()
    if place == "archive":
        await scenario.run_archive(await scenario.archive_on())
    # A restart empties the units' memory of recent entries.
    scenario.units[0].kill()
    scenario.units[0].start()
    await asyncio.sleep(30)


@cache
def costs(place, entries):
    """Return, for each start, the clients' datagrams to units and archivers, and the bytes read."""
    counts, read = Counter(), SimDisk.read

    def counting_read(disk, *arguments):
        counts["disk bytes"] += len(data := read(disk, *arguments))
        return data

    async def measure(scenario):
        await prepare(scenario, place, entries)
        servers = {each.address for each in (*scenario.units, *scenario.archivers)}
        send, found = scenario.network._send, {}

        def counting_send(source, target, data):
            counts["requests"] += target in servers and source in scenario.client_addresses
            counts["sent bytes"] += len(data) * (source in servers)
            send(source, target, data)

        scenario.network._send = counting_send
        for start in STARTS:
            if place == "archive":
                # Archiving the entries of the previous start is no cost of this one.
                await asyncio.sleep(2 * SETTINGS.cut_s)
            counts.clear()
            await start(scenario)
            found[start] = counts.copy()
        return found

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SimDisk, "read", counting_read)
        # A Kafka consumer then needs an index page that must be reconstructed from the log.
        patch.setattr(partitions, "PAGE_EXTENTS_MAX", len(DATA))
        return KinesisScenario(network=RELIABLE_NETWORK, unit_cache_bytes=20_000).play(measure)


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize("place", ["units", "stopped gateways", "archive"])
def test_start_costs_the_same_with_ten_times_the_unrelated_data(place, start):
    few, many = costs(place, FEW)[start], costs(place, MANY)[start]
    assert 0 < many["requests"] <= 1.2 * few["requests"] + 10
    # The head of an entry has more than 50 bytes, and so a scan of heads fails too.
    assert many["sent bytes"] - few["sent bytes"] < 10 * (MANY - FEW)
    assert many["disk bytes"] - few["disk bytes"] < 0.05 * ENTRY_BYTES * (MANY - FEW)

"""No gateway serves a record from its cache once that record's deletion has returned."""

import asyncio

import pytest

from corfu.errors import UnavailableError
from corfu.gateway.core.cache_lease import CacheLease
from corfu.gateway.pulsar.protocol.wire import SubType
from corfu.gateway.pulsar.topics import batch_cache
from tests.sim.archive.erasure import SECRET
from tests.sim.archived_topics import consume
from tests.sim.kinesis.site import data_of, kinesis_test
from tests.sim.pulsar_clients import TOPIC, gateway_test

pytestmark = [pytest.mark.more, pytest.mark.rule("deletion-outwaits-caches")]


async def erase(log, _end):
    await log.stream(TOPIC).erase_key("ann", timeout=30)


async def trim_stream(log, end):
    await log.stream(TOPIC).trim(end, force=True, timeout=30)


async def trim_log(log, end):
    await log.trim(end, force=True, timeout=30)


async def drop(log, _end):
    await log.stream(TOPIC).delete(force=True, timeout=30)


DELETIONS = pytest.mark.parametrize("delete", [erase, trim_stream, trim_log, drop])


@pytest.fixture(params=["renewed", "expired"])
def lease(request, monkeypatch):
    """Return a function after which no gateway hears from the leader, if the lease is to expire."""

    async def unanswered(_lease):
        await asyncio.Event().wait()

    if request.param == "renewed":
        return lambda: None
    return lambda: monkeypatch.setattr(CacheLease, "renew", unanswered)


async def write(log):
    """Append a secret and another record, and return the offset of the second."""
    await log.stream(TOPIC).append(SECRET, key="ann")
    return (await log.stream(TOPIC).append(b"kept", key="bob")).offset


async def keep_reading(read, deletion):
    """Refill the caches until a deletion returns, and then read once more."""
    assert await read() == SECRET + b"kept"
    task = asyncio.ensure_future(deletion)
    while not task.done():
        await read()
        await asyncio.wait([task], timeout=0.3)
    await task
    return await read()


@DELETIONS
@kinesis_test(archivers=1)
async def test_kinesis_reads_and_subscriptions(scenario, lease, delete):
    log, client = await scenario.archive_on(hot_s=3600), await scenario.kinesis()
    await client.create(TOPIC)
    consumer = await client.register(name=TOPIC)
    await client.subscribe(consumer)
    end = await write(log)

    async def read():
        return b"".join(await client.data(name=TOPIC))

    lease()
    kept = [] if delete is drop else [b"kept"]
    assert await keep_reading(read, delete(log, end)) == b"".join(kept)
    event = await (await client.subscribe(consumer)).event()
    assert data_of(event.value["Records"]) == kept


@DELETIONS
@gateway_test(archivers=1)
async def test_pulsar_readers_and_redeliveries(gateway, lease, delete):
    log = await gateway.scenario.archive_on(hot_s=3600)
    consumer = await gateway.subscribe(SubType.SHARED)
    end = await write(log)
    assert await consumer.data() == SECRET + b"kept"
    lease()
    await delete(log, end)
    consumer.redeliver()
    kept = b"" if delete is drop else b"kept"
    # A forced trim of the log also deletes the topic's state, which disconnects its consumers.
    assert await consumer.data() == (b"" if delete is trim_log else kept)
    assert await gateway.read() == kept


@gateway_test(archivers=1)
async def test_pulsar_scan_that_has_read_ahead_is_not_continued(gateway, lease, monkeypatch):
    monkeypatch.setattr(batch_cache, "CHUNK_BYTES", 600)
    monkeypatch.setattr(batch_cache, "_IDLE_S", 60.0)
    await gateway.restart()
    log = await gateway.scenario.archive_on(hot_s=3600)
    for _ in range(3):
        await log.stream(TOPIC).append(b"-", key="bob")
    await write(log)
    consumer = await gateway.subscribe(permits=1)
    assert await consumer.data() == b"-"
    assert gateway.host.service.batches._idle
    lease()
    await erase(log, None)
    consumer.flow(10)
    assert await consumer.data() == b"--kept"


@DELETIONS
@kinesis_test(gateways=1, archivers=1)
async def test_kafka_fetches(scenario, lease, delete):
    log = await scenario.archive_on(hot_s=3600)
    await scenario.create(TOPIC)
    end = await write(log)
    await asyncio.sleep(1)
    assert SECRET in repr(await consume(scenario, topic=TOPIC)).encode()
    lease()
    await delete(log, end)
    assert SECRET not in repr(await consume(scenario, topic=TOPIC)).encode()


@kinesis_test()
async def test_only_a_cluster_with_gateways_waits_and_a_trim_needs_no_archive(scenario):
    log, now = await scenario.log(), scenario.loop.time
    await log.append(b"first")
    began = now()
    await log.trim(await log.tail())
    assert now() - began < 1
    client = await scenario.kinesis()
    await client.create(TOPIC)
    end = await write(log)
    assert await client.data(name=TOPIC) == [SECRET, b"kept"]
    with pytest.raises(UnavailableError, match="the records are deleted, but gateways may"):
        await log.trim(end, force=True, timeout=1)
    await trim_log(log, end)
    assert await client.data(name=TOPIC) == [b"kept"]


@kinesis_test(archivers=1)
async def test_idle_services_need_no_quorum_and_an_unused_lease_serves_nothing_old(scenario):
    log, client = await scenario.archive_on(hot_s=3600), await scenario.kinesis()
    await client.create(TOPIC)
    await write(log)
    assert await client.data(name=TOPIC) == [SECRET, b"kept"]
    await asyncio.sleep(120)
    paxos = next(e.process.core for e in scenario.replicas if e.process.core.leads).paxos
    before = paxos.heartbeat_round
    await asyncio.sleep(30)
    # An idle leader alone starts a round every 0.3 s.
    assert (paxos.heartbeat_round - before) / 30 < 4
    await erase(log, None)
    assert await client.data(name=TOPIC) == [b"kept"]

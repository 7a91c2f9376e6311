"""Guarded streams and tables as Kafka topics."""

import asyncio

import pytest

from corfu.errors import ChangedError
from corfu.formats.batches import make_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from tests.sim.archive.cluster import archive_test
from tests.sim.archived_topics import consume
from tests.sim.gateways import scenario_test
from tests.sim.kafka_admin import SET, alter
from tests.sim.stored_levels import stored_test


async def topics(scenario):
    return sorted(each.name for each in (await scenario.ask(m.MetadataRequest(None))).topics)


async def produce(scenario):
    kind = m.ProduceRequest
    part = kind.Partition(0, memoryview(make_batch([(b"k", b"v", (), 1)])))
    reply = await scenario.ask(kind(None, -1, 30_000, [kind.Topic("t", [part])]))
    return reply.responses[0].partition_responses[0]


async def rows(scenario, topic):
    """Return the keys and values by partition and offset."""
    found = {}
    for n in range(4):
        records = await consume(scenario, topic=topic, partition=n)
        found |= {(n, offset): record for offset, record in records.items()}
    return found


@pytest.mark.more
@stored_test("tables_2")
async def test_gateways_agree_on_records_from_before_the_level_was_raised(scenario):
    await scenario.start_gateways(2)
    log, (first, second) = await scenario.log(), scenario.gateways
    second.kill()
    await asyncio.sleep(10)
    await log.table("stock").put("mug", "3")
    assert await topics(scenario) == ["empty", "in", "stock"]
    found = await rows(scenario, "stock")
    assert [(offset, value) for (_, offset), (_, value) in found.items()] == [
        *((0, b"1"), (1, None), (2, b"3"))
    ]
    second.start()
    await scenario.settled()
    brokers = [host.gateway.broker for host in (first, second)]
    await asyncio.gather(*(each.catch_up() for each in brokers))
    assert brokers[0].state.topics == brokers[1].state.topics


@scenario_test()
async def test_kafka_clients_cannot_change_a_table(scenario):
    log = await scenario.log()
    await log.table("t").put("k", b"kept")
    assert await topics(scenario) == ["t"]
    tail = await log.tail()
    produced = await produce(scenario)
    assert "can only read" in produced.error_message
    more = m.CreatePartitionsRequest([m.CreatePartitionsRequest.Topic("t", 7, None)])
    kind = m.DeleteRecordsRequest
    hidden = await scenario.ask(kind([kind.Topic("t", [kind.Partition(0, -1)])]))
    deleted = await scenario.ask(m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic("t")]))
    results = produced, hidden.topics[0].partitions[0], deleted.responses[0]
    results += ((await scenario.ask(more)).results[0],)
    assert {each.error_code for each in results} == {Code.POLICY_VIOLATION}
    assert await alter(scenario, "t", ("retention.ms", SET, "1")) == Code.POLICY_VIOLATION
    assert [each async for each in log.stream("t").scan(tail)] == []
    assert list((await rows(scenario, "t")).values()) == [(b"k", b"kept")]


@pytest.mark.more
@archive_test(1)
async def test_consumer_reads_a_compacted_table_at_unchanged_offsets(scenario):
    log = await scenario.archive_on()
    for n in range(12):
        await log.table("t").put(str(n % 4), str(n))
    await topics(scenario)
    before = await rows(scenario, "t")
    await scenario.run_archive(log)
    assert await rows(scenario, "t") == {at: e for at, e in before.items() if int(e[1]) >= 8}


@pytest.mark.more
@scenario_test()
async def test_producer_writes_a_guarded_stream_and_conditions_see_it(scenario):
    log = await scenario.log()
    stream = await guarded_stream(log, "t")
    assert await topics(scenario) == ["t"]
    tail = await log.tail()
    assert [(await produce(scenario)).base_offset for _ in range(2)] == [0, 1]
    assert list((await rows(scenario, "t")).values()) == [(b"k", b"v")] * 2
    with pytest.raises(ChangedError):
        await stream.append(b"late", key="k", unchanged_since=tail)
    await stream.append(b"unrelated", key="j", unchanged_since=tail)

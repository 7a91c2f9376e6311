"""Kafka consumers pass the offsets that have no records in the archive, and reach the end."""

import asyncio

import pytest

from corfu.formats.batches import Codec
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.archived_partitions import ArchivedPartitions
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC
from tests.sim.archive.cluster import archive_test
from tests.sim.archived_topics import consume, produce
from tests.sim.kafka_admin import SET, alter
from tests.sim.kafka_partitions import batches_in, fetch
from tests.sim.kafka_transactions import consumed, started

pytestmark = pytest.mark.more

HOUR_S = 3600
COMPACTED = {"cleanup.policy": "compact", "delete.retention.ms": "1000"}


@archive_test(gateways=1)
async def test_end_is_reached_when_only_a_marker_is_left_below_it(scenario):
    log, producer = await scenario.archive_on(hot_s=HOUR_S), await started(scenario)
    for partition in (0, 1):
        await producer.write(partition, b"committed")
    await producer.end(commits=True)
    await producer.write(2, b"aborted")
    await producer.end(commits=False)
    kind = m.DeleteRecordsRequest
    await scenario.ask(kind([kind.Topic(TOPIC, [kind.Partition(1, 1)])]))
    await scenario.run_archive(log)
    assert await consume(scenario, topic=TOPIC) == {0: (None, b"committed")}
    assert await consume(scenario, 1, topic=TOPIC, partition=1) == {}
    assert await consume(scenario, topic=TOPIC, partition=2) == {0: (None, b"aborted")}

    assert not await alter(scenario.gateways[0].connect(), TOPIC, ("retention.ms", SET, "1000"))
    await asyncio.sleep(70)
    await scenario.run_archive(log)
    start = await producer.client.offset(0, -2, TOPIC)
    assert await consume(scenario, start, topic=TOPIC) == {}


@archive_test(gateways=1)
async def test_archived_abort_does_not_apply_to_the_later_transactions_of_its_producer(scenario):
    log, producer = await scenario.archive_on(hot_s=HOUR_S), await started(scenario)
    await producer.write(0, b"aborted")
    await producer.end(commits=False)
    await scenario.run_archive(log)
    await producer.write(0, b"committed")
    assert await consumed(scenario) == {}
    await producer.end(commits=True)
    await producer.write(0, b"aborted")
    await producer.end(commits=False)
    assert await consumed(scenario) == {2: b"committed"}


@archive_test(gateways=1)
async def test_removed_end_of_a_batch_gets_a_marker_only_until_a_record_follows(scenario):
    log = await scenario.archive_on(hot_s=HOUR_S)
    await scenario.create("t", configs=COMPACTED)
    await produce(scenario, (b"a", b"kept", 0), (b"b", b"old", 0), (b"b", b"last", 0))
    await log.stream("t").erase_key(b"b", timeout=30)
    await scenario.run_archive(log)
    assert await consume(scenario) == {0: (b"a", b"kept")}
    assert await consume(scenario, 2) == {}
    await produce(scenario, (b"c", b"new", 0))
    (batch,) = batches_in(await fetch(scenario, 1))
    assert [(record.offset, record.value) for record in batch] == [(3, b"new")]


@archive_test(gateways=1)
async def test_records_that_are_evicted_while_a_read_is_queued_are_not_skipped(scenario):
    log, producer = await scenario.archive_on(hot_s=HOUR_S), await started(scenario)
    await producer.write(0, b"first")
    await producer.end(commits=True)
    await scenario.run_archive(log)
    may_read, read_page = asyncio.Event(), ArchivedPartitions._read_pages

    async def read_late(*arguments):
        await may_read.wait()
        return await read_page(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ArchivedPartitions, "_read_pages", read_late)
        consuming = asyncio.create_task(consume(scenario, 1, topic=TOPIC))
        await asyncio.sleep(0.5)
        await produce(scenario, (None, b"second", 0), topic=TOPIC)
        await scenario.run_archive(log)
        may_read.set()
        assert await consuming == {2: (None, b"second")}


@archive_test(gateways=1)
async def test_compacted_batches_keep_their_compression(scenario):
    log, data = await scenario.archive_on(hot_s=HOUR_S), b"x" * 1000
    await scenario.create("t", configs=COMPACTED)
    for codec in Codec:
        await produce(scenario, *[(bytes([codec, key]), data, 0) for key in b"abaca"], codec=codec)
    await scenario.run_archive(log)
    batches = batches_in(await fetch(scenario, 0))
    assert [batch.compression_type for batch in batches] == list(Codec)
    assert [(record.offset, record.value) for batch in batches for record in batch] == [
        (5 * codec + delta, data) for codec in Codec for delta in (1, 3, 4)
    ]

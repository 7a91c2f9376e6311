"""Limits count the decompressed bytes of Kafka batches, and larger stored entries stay readable."""

import asyncio
import math

import pytest

from corfu.admin.record_counts import read_totals
from corfu.archiver.files import entries
from corfu.formats import batches
from corfu.formats.batches import Codec, make_batch
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.labels import Label, batch_labels, slot_of
from corfu.gateway.core.chunks import CACHE_S
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.pulsar.protocol.wire import SubType
from corfu.gateway.pulsar.topics import batches as pulsar_batches
from corfu.stream_records import keys_in
from corfu.tools.console import search
from corfu.tools.lab.sim.gateway import kafka_transactions
from tests.sim.archive.cluster import archive_test
from tests.sim.expanding_batches import BATCHES, VALUES, ExpansionMeter, append_expanding
from tests.sim.inspection import all_pages
from tests.sim.kafka_transactions import native, started
from tests.sim.kinesis.site import data_of, kinesis_test
from tests.sim.pulsar_clients import TOPIC, gateway_test

pytestmark = [pytest.mark.more, pytest.mark.rule("expanded-bytes-count")]


async def batches_per_entry(log):
    values = [await log.entry_at(offset) for offset in range(await log.tail())]
    return [len(labels) for e in values if e.headers and (labels := batch_labels(e.headers))]


@archive_test(gateways=1)
async def test_batches_beyond_a_request_limit_are_accepted_when_sent_again(scenario):
    await scenario.create("t", 20)
    kind, log = m.ProduceRequest, await scenario.log()
    batch = memoryview(make_batch([(None, bytes(7 << 20), (), 0)], codec=Codec.ZSTD))

    async def produce(numbers):
        parts = [kind.Partition(number, batch) for number in numbers]
        reply = await scenario.ask(kind(None, -1, 30_000, [kind.Topic("t", parts)]))
        return [each.error_code for each in reply.responses[0].partition_responses]

    assert await produce(range(20)) == [Code.NONE] * 15 + [Code.REQUEST_TIMED_OUT] * 5
    assert await produce(range(15, 20)) == [Code.NONE] * 5
    assert sum(await batches_per_entry(log)) == 20


@archive_test(gateways=1)
async def test_queued_batches_and_their_copies_share_no_entry_beyond_the_limit(
    scenario, monkeypatch
):
    def compressed(rows, **fields):
        return make_batch(rows, **fields | {"codec": Codec.ZSTD})

    monkeypatch.setattr(kafka_transactions, "make_batch", compressed)
    producer, log, data = await started(scenario), await scenario.log(), bytes(7 << 20)
    for _ in range(5):
        await producer.write(0, data)
    await producer.end(commits=True)
    assert await native(scenario) == [data] * 5
    assert (await batches_per_entry(log))[5:] == [2, 2, 1]

    writer, released = scenario.awake()[0].gateway.broker.writer, asyncio.Event()
    begin_append = writer.begin_append

    async def held(items):
        await released.wait()
        return await begin_append(items)

    monkeypatch.setattr(writer, "begin_append", held)
    kind, batch = m.ProduceRequest, memoryview(compressed([(None, data, (), 0)]))
    topic = kind.Topic(producer.topic, [kind.Partition(0, batch) for _ in range(6)])
    scenario.loop.call_later(1, released.set)
    await scenario.ask(kind(None, -1, 30_000, [topic]))
    assert (await batches_per_entry(log))[8:] == [1, 2, 2, 1]


@archive_test()
async def test_native_readers_expand_few_batches_at_a_time(scenario, monkeypatch):
    log = await scenario.log()
    positions = await append_expanding(log, "s")
    meter = ExpansionMeter(monkeypatch)
    assert [each.data async for each in log.scan()] == VALUES
    assert [each.position async for each in log.stream("s").scan()] == positions
    assert (await log.stream("s").last()).data == VALUES[-1]
    assert meter.most_per_turn == 1
    assert keys_in(await log.entry_at(positions[0].offset), log.internals.backend.codec) is None
    offsets = range(await log.tail())
    assert (await read_totals(log, offsets, 1 << 20, lambda _: None)).gap
    assert (await read_totals(log, offsets, math.inf, lambda _: None)).is_exact


@pytest.mark.parametrize("backwards", [False, True])
@archive_test()
async def test_console_pages_end_within_an_entry(scenario, monkeypatch, backwards):
    monkeypatch.setattr(search, "SEARCH_COST_MAX", 16 << 20)
    log = await scenario.log()
    await log.append(b"before")
    await append_expanding(log, "s")
    await log.append(b"after")
    found, pages = await all_pages(log, {}, backwards=backwards)
    assert found == [b"before", *VALUES, b"after"]
    assert pages >= 3


@kinesis_test(archivers=1)
async def test_batch_with_many_records_and_headers_is_read_in_parts(scenario, monkeypatch):
    monkeypatch.setattr(batches, "_PART_ITEMS", 8)
    log, client = await scenario.archive_on(), await scenario.kinesis()
    await client.create()
    positions, stream = await append_expanding(log, "s", per_batch=6), log.stream("s")
    assert [len(each) async for each in stream.scan_batches()] == [4, 2, 4, 2]
    assert [len(each) async for each in log.scan_batches()] == [4, 2, 4, 2]
    for kept in (range(12), [*range(4), *range(5, 12)]):
        wanted = [(positions[number], VALUES[number]) for number in kept]
        for reader in (log, stream):
            found = reader.scan(positions[1], positions[11])
            assert [(each.position, each.data) async for each in found] == wanted[1:-1]
        assert (await log.read(positions[5])).data == VALUES[5]
        assert await client.data() == [data for _, data in wanted]
        for backwards in (False, True):
            found, _ = await all_pages(log, {"stream": "s"}, backwards=backwards)
            assert found == [data for _, data in wanted]
        await stream.erase_key("k4", timeout=120)


@archive_test()
async def test_archiver_pauses_between_batches(scenario, monkeypatch):
    log = await scenario.archive_on()
    await append_expanding(log, "s")
    stream = log.stream("s")
    await stream.retain(compact=True)
    await stream.append(b"new", key="k0")
    meter = ExpansionMeter(monkeypatch)
    await scenario.run_archive(log)
    await stream.erase_key("k5", timeout=120)
    assert meter.total > BATCHES
    assert meter.most_per_turn <= BATCHES // 2
    kept = [each for each in VALUES if each not in (b"0", b"5")]
    assert [each.data async for each in stream.scan()] == [*kept, b"new"]
    assert (await stream.last(key="k11")).data == b"11"


@archive_test(gateways=1, archivers=1)
async def test_archiver_pauses_between_compressed_native_entries(scenario, monkeypatch):
    log, codec, data = await scenario.archive_on(), EntryCodec(Compression("zstd")), bytes(100_000)
    await (stream := log.stream("s")).create()
    await stream.retain(compact=True)
    await scenario.create("t")
    id_ = await log.directory.find_stream("s", log.internals.deadline(None))
    meter = ExpansionMeter(monkeypatch, entries, "_decoded")
    for number in range(60):
        keys = [b"%d" % each for each in range(9 * number, 9 * number + 10)]
        labels = [Label(id_, slot_of(key), key, (), None, False) for key in keys]
        await log.append_entry(codec.encode_labelled([data] * 10, 1, labels))
    await scenario.run_archive(log)
    await stream.erase_key("5", timeout=120)
    assert meter.total > 120
    assert meter.most_per_turn <= 10
    assert len([each.key async for each in stream.scan()]) == 540


@kinesis_test()
async def test_kinesis_reads_continue_within_an_entry(scenario, monkeypatch):
    client = await scenario.kinesis()
    await client.create()
    await append_expanding(await scenario.log(), "s")
    await client.put(b"after")
    meter, iterator, found = ExpansionMeter(monkeypatch), await client.iterator(), []
    while len(found) <= len(VALUES):
        page = await client("GetRecords", ShardIterator=iterator, Limit=3)
        iterator, found = page["NextShardIterator"], found + data_of(page["Records"])
        await asyncio.sleep(CACHE_S + 1)
    assert found == [*VALUES, b"after"]
    assert meter.most_per_turn == 1
    assert meter.total <= 2 * BATCHES


@gateway_test()
async def test_pulsar_subscriptions_continue_within_an_entry(gateway, monkeypatch):
    pack = pulsar_batches.pack_foreign
    monkeypatch.setattr(pulsar_batches, "pack_foreign", lambda d, k, _, *at: pack(d, k, (), *at))
    positions = await append_expanding(await gateway.scenario.log(), TOPIC)
    meter = ExpansionMeter(monkeypatch)
    consumer = await gateway.subscribe(SubType.SHARED)
    assert [each.id for each in await consumer.deliveries()] == positions
    assert meter.total == BATCHES
    await consumer.ack(*positions[:5])
    await asyncio.sleep(CACHE_S + 2)
    consumer.redeliver(positions[7], positions[10])
    assert await consumer.data() == VALUES[7] + VALUES[10]
    assert (await consumer.last_id())[0] == (*positions[-1], -1)
    assert await gateway.read(positions[9]) == b"".join(VALUES[9:])
    await asyncio.sleep(5)
    await gateway.restart()
    assert await gateway.backlog() == len(VALUES) - 5
    assert await (await gateway.subscribe(SubType.SHARED)).data() == b"".join(VALUES[5:])
    assert meter.most_per_turn == 1

"""Differential tests: each protocol's reads have the same answers before and after an eviction."""

import asyncio
import itertools
import random

import pytest

import corfu
from corfu.formats.batches import Codec, make_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.handlers.offsets import (
    EARLIEST,
    EARLIEST_LOCAL,
    LATEST,
    LATEST_TIERED,
    MAX_TIMESTAMP,
)
from corfu.gateway.pulsar.protocol.compression import CompressionType
from corfu.gateway.pulsar.protocol.wire import Command, SubType
from corfu.tools.lab.sim.archive.same_answers import fetched_batches
from corfu.tools.lab.sim.gateway.kafka_transactions import Producer
from tests.sim.archive.cluster import archive_test
from tests.sim.kafka_partitions import fetch, fetch_all, produce, restart
from tests.sim.kafka_transactions import client
from tests.sim.kinesis.site import kinesis_test
from tests.sim.pulsar_clients import gateway_test, id_fields

SEEDS = [1, *[pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 7)]]
pytestmark = [pytest.mark.more, pytest.mark.parametrize("seed", SEEDS)]

KEYS = b"a", b"b", b"c", b"d"


async def compare(scenario, write, read):
    """Evict twice, so that reads also cross from the archive to the units.

    `write` gets an admin's log. `read` returns answers by question, and must use no warm cache.
    """
    log = await scenario.archive_on(hot_s=86_400)
    for _ in range(2):
        start = await log.tail()
        await write(log)
        end, before = await log.tail(), await read()
        assert (await log.archive.status(scenario.deadline())).trim_mark <= start
        await scenario.run_archive(log)
        assert (await log.archive.status(scenario.deadline())).trim_mark >= end
        after = await read()
        for question, answer in before.items():
            assert after[question] == answer, question


def payload(rng):
    return rng.randbytes(4) * rng.choice((0, 1, 1, 20, 500))


def native_records(rng, stream):
    return [
        stream.record(
            rng.choice((None, payload(rng), payload(rng))),
            key=rng.choice((None, *KEYS)),
            headers=rng.choice((None, {"h": b"v", "null": None})),
            time=rng.choice((None, rng.randrange(1, 9))),
        )
        for _ in range(rng.randint(1, 4))
    ]


def kafka_rows(rng):
    return [
        (
            rng.choice((None, *KEYS)),
            rng.choice((None, payload(rng), payload(rng))),
            rng.choice(((), (("h", b"v"),))),
            rng.randrange(9000),
        )
        for _ in range(rng.randint(1, 4))
    ]


def kafka_batch(rng):
    return make_batch(kafka_rows(rng), codec=rng.choice(list(Codec)))


async def transact(scenario, rng, topic):
    """Commit one Kafka transaction, and abort another."""
    producer = Producer(client(scenario), "p", 2, topic)
    await producer.start()
    for commits in (True, False):
        await producer.write_rows(0, kafka_rows(rng))
        await producer.end(commits=commits)


# The native protocol.


async def listed(records):
    return [each async for each in records]


async def outcome(call):
    try:
        return await call
    except corfu.CorfuError as error:
        return type(error)


async def native_answers_at(log, position):
    stream, found = log.stream("t"), {}
    found["record"] = await outcome(log.read(position))
    found["entry"] = await outcome(log.read(position.offset))
    found["missing index"] = await outcome(log.read(corfu.Position(position.offset, 99)))
    found["stream record"] = await outcome(stream.read(position))
    for name, source in (("log", log), ("stream", stream)):
        found[f"{name} from"] = await listed(source.scan(position))
        found[f"{name} until"] = await listed(source.scan(corfu.EARLIEST, position))
    found["key from"] = await listed(stream.scan(position, key=KEYS[0]))
    return {(name, position): answer for name, answer in found.items()}


@archive_test(gateways=1)
async def test_native_reads(scenario, seed):
    rng, times, groups = random.Random(seed), [0], itertools.count()
    await scenario.create("t")

    async def write(log):
        await transact(scenario, rng, "t")
        for _ in range(5):
            await log.append(payload(rng))
            await produce(scenario, kafka_batch(rng))
            await asyncio.sleep(0.1)
            times.append(scenario.loop.now)
            await asyncio.sleep(0.1)
            await log.append_many(native_records(rng, log.stream("t")))
            mixed = [each for name in "tu" for each in native_records(rng, log.stream(name))]
            await log.append_many([*mixed, payload(rng)])

    async def read():
        log = await scenario.log()
        stream, found = log.stream("t"), {"streams": await log.streams()}
        found["scan"] = await listed(log.scan())
        # A raw scan also has the gateways' commands and checkpoints, which are not archived.
        offsets, raw = {e.position.offset for e in found["scan"]}, log.scan(raw=True)
        found["raw scan"] = [each async for each in raw if each.position.offset in offsets]
        found["follow"] = await listed(log.follow(corfu.EARLIEST, streams=["u"], idle_timeout=1))
        batches = await listed(log.scan_batches(streams=["t", "u"]))
        found["batches"] = list(itertools.chain(*batches))
        for record in random.Random(seed).sample(found["scan"], 6):
            found |= await native_answers_at(log, record.position)
        for key in (None, b"unknown", *KEYS):
            found["key", key] = await listed(stream.scan(key=key)), await stream.last(key=key)
        for time in times:
            found["seek", time] = await listed(log.scan(await log.seek(time)))
        async with log.group(f"g{next(groups)}", streams=["t", "u"], idle_timeout=2) as member:
            found["group"] = sorted([(each.position, each.data) async for each in member])
        assert len(found["group"]) == len(found["batches"])
        await log.close()
        return found

    await compare(scenario, write, read)


@archive_test()
async def test_table_reads(scenario, seed):
    rng = random.Random(seed)

    async def write(log):
        table = log.table("rows")
        for key in rng.choices(KEYS, k=12):
            await (table.put(key, payload(rng)) if rng.random() < 0.7 else table.delete(key))

    async def read():
        log = await scenario.log()
        table = log.table("rows")
        found = {key: await table.get(key) for key in KEYS}
        found["items"] = await table.items()
        # The present rows come in no specified order, and a compaction changes it.
        changes = await listed(table.watch(idle_timeout=1))
        found["watch"] = sorted(changes, key=lambda change: change.key)
        await log.close()
        return found

    await compare(scenario, write, read)


# Kafka.


async def fetch_to_end(line, partition, offset, **options):
    """Return the bytes of all batches and markers, which of them are aborted, and the offsets."""
    batches = []
    while not (response := await fetch(line, offset, partition, **options)).error_code:
        limits = response.high_watermark, response.last_stable_offset
        if offset == limits[options["isolation_level"]]:
            return batches, response.log_start_offset, limits
        assert response.records, f"the consumer of partition {partition} is stuck"
        batches += fetched_batches(response)
        offset = batches[-1].end
    return response.error_code


async def fetch_with_varying_limits(line, rng, ranges, level):
    """Return the batches of all partitions. Only a response's first batch may exceed a limit."""
    offsets = {partition: start for partition, (start, _) in ranges.items()}
    found = {partition: [] for partition in ranges}
    while offsets:
        room, max_bytes = rng.choices((0, 150, 300, 600, 2500, 1 << 20), k=2)
        asked = dict(rng.sample(list(offsets.items()), rng.randint(1, len(offsets))))
        parts = await fetch_all(line, asked, room, max_bytes=max_bytes, isolation_level=level)
        served = {e.partition_index: list(fetched_batches(e)) for e in parts if e.records}
        sizes = [[len(each.data) for each in batches] for batches in served.values()]
        assert sizes, "the consumer is stuck"
        assert sum(map(sum, sizes)) <= max_bytes or sum(map(len, sizes)) == 1
        assert sum(len(own) for own in sizes if sum(own) > room) <= 1
        for partition, batches in served.items():
            found[partition] += batches
            offsets[partition] = batches[-1].end
            if offsets[partition] == ranges[partition][1]:
                del offsets[partition]
    return found


async def list_offset(line, partition, time_ms, isolation_level=1):
    kind = m.ListOffsetsRequest
    topics = [kind.Topic("t", [kind.Partition(partition, -1, time_ms)])]
    reply = await line.ask(kind(isolation_level, topics))
    return reply.topics[0].partitions[0]


@archive_test(gateways=1, settings=BrokerSettings(page_extents=4))
async def test_kafka_reads(scenario, seed):
    rng, times_ms = random.Random(seed), [*range(0, 10_000, 1500), 2**60]
    await scenario.create("t", 2)
    producers = [Producer(client(scenario), f"p{version}", version, "t") for version in (1, 2)]

    async def write(log):
        for producer in producers:
            await producer.start()
        for outcomes in rng.sample([(True, False), (False, False), (False, True)], 3):
            await log.append_many(native_records(rng, log.stream("t")))
            for producer in rng.sample(producers, 2):
                for partition in rng.choices((0, 1), k=2):
                    await producer.write_rows(partition, kafka_rows(rng))
                await produce(scenario, kafka_batch(rng), partition=rng.randrange(2))
            times_ms.append(int(scenario.loop.now * 1000))
            for producer, commits in zip(producers, outcomes, strict=True):
                await producer.end(commits=commits)
        kind, partition = m.DeleteRecordsRequest, rng.randrange(2)
        offset = rng.randint(0, (await list_offset(scenario, partition, LATEST)).offset // 2)
        await scenario.ask(kind([kind.Topic("t", [kind.Partition(partition, offset)])]))

    async def read():
        await restart(scenario)
        line, found = scenario.gateways[0].connect(), {}
        for partition, level in itertools.product((0, 1), (0, 1)):
            for time_ms in (MAX_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED, *times_ms[level::2]):
                found["time", partition, level, time_ms] = await list_offset(
                    line, partition, time_ms, level
                )
            start, end = [
                (await list_offset(line, partition, e, level)).offset for e in (EARLIEST, LATEST)
            ]
            found["range", partition, level] = start, end
            for offset in (start - 1, *range(start, end, 7), *range(end - 2, end + 2)):
                room = 1 if offset == start else 1 << 20
                found["fetch", partition, level, offset] = await fetch_to_end(
                    line, partition, offset, room=room, isolation_level=level
                )
        for level, number in itertools.product((0, 1), range(3)):
            ranges = {partition: found["range", partition, level] for partition in (0, 1)}
            found["limits", level, number] = await fetch_with_varying_limits(
                line, random.Random(f"{seed} {level} {number}"), ranges, level
            )
        kind = m.DescribeProducersRequest
        found["producers"] = await line.ask(kind([kind.Topic("t", [0, 1])]))
        kind = m.OffsetForLeaderEpochRequest
        found["epoch"] = await line.ask(kind(topics=[kind.Topic("t", [kind.Partition(0)])]))
        return found

    await compare(scenario, write, read)


# Pulsar.


async def delivered(consumer):
    return [(e.id, e.body, list(e.fields.ack_set)) for e in await consumer.deliveries()]


async def delivered_until_close(consumer):
    found = await delivered(consumer), await consumer.last_id()
    await consumer.request(Command.CLOSE_CONSUMER)
    return found


@gateway_test(archivers=1)
async def test_pulsar_reads(gateway, seed):
    rng, scenario, ids, times = random.Random(seed), gateway.scenario, [], [0]

    async def write(log):
        for _ in range(3):
            batch = [(key, payload(rng)) for key in rng.choices(KEYS, k=3)]
            times.append(int(scenario.loop.now * 1000))
            fields = {"publish_time": times[-1], "codec": rng.choice(list(CompressionType))}
            ids.extend(await gateway.send(*rng.sample([batch, payload(rng)], 2), **fields))
            await log.append_many(native_records(rng, log.stream(rng.choice("tu"))))
            await asyncio.sleep(0.1)
        consumer = await gateway.subscribe()
        await consumer.ack(*[each.id for each in rng.sample(await consumer.deliveries(), 3)])
        await consumer.request(Command.CLOSE_CONSUMER)
        await gateway.admin("compact")

    async def read():
        await gateway.restart()
        found = {"last": await gateway.admin("last_message_id"), "backlog": await gateway.backlog()}
        for id_ in ids:
            found["batch", id_] = await gateway.admin("read_batch", *id_)
        for id_ in ids[::-3]:
            found["reader", id_] = await delivered_until_close(await gateway.reader(id_))
        for type_ in SubType:
            found[type_] = await delivered_until_close(await gateway.subscribe(type_))
        found["compacted"] = await delivered_until_close(await gateway.reader(read_compacted=True))
        consumer = await gateway.subscribe(subscription="seeking")
        targets = [{"message_publish_time": time_ms} for time_ms in (*times, 2**50)]
        await consumer.deliveries()
        for target in (*targets, {"message_id": id_fields(ids[-2])}):
            await consumer.seek(**target)
            found["seek", str(target)] = await delivered(consumer)
        assert found["backlog"]
        assert found[SubType.SHARED][0]
        return found

    await compare(scenario, write, read)


# Kinesis.


async def shard_pages(kinesis, *position, **fields):
    """Return the records from a position on, read in small pages, and the shard's children."""
    iterator, records = await kinesis.iterator(*position, **fields), []
    while True:
        page = await kinesis("GetRecords", ShardIterator=iterator, Limit=5)
        records += page["Records"]
        if not page["MillisBehindLatest"]:
            return records, page.get("ChildShards")
        iterator = page["NextShardIterator"]


async def subscribed_records(kinesis, consumer, shard):
    exchange, records = await kinesis.subscribe(consumer, shard), []
    while True:
        page = (await exchange.event()).value
        records += page["Records"]
        if not page["MillisBehindLatest"]:
            exchange.hang_up()
            return records, page.get("ChildShards")


@kinesis_test(archivers=1)
async def test_kinesis_reads(scenario, seed):
    rng, kinesis, times = random.Random(seed), await scenario.kinesis(), [0]
    await kinesis.create()
    consumer, shard_counts = await kinesis.register(), iter((2, 1))

    async def write(log):
        for number in range(4):
            await kinesis.put_many([(str(rng.random()), payload(rng)) for _ in range(4)])
            await asyncio.sleep(0.1)
            times.append(scenario.loop.now)
            await log.append_many(native_records(rng, log.stream(rng.choice("su"))))
            if number == 1:
                await kinesis.scale(next(shard_counts))

    async def read():
        kinesis.host.kill()
        await kinesis.host.start()
        found = {"shards": await kinesis.shards()}
        found["oldest shards"] = await kinesis.shards(ShardFilter={"Type": "AT_TRIM_HORIZON"})
        for shard in range(len(found["shards"])):
            records, _ = found["all", shard] = await shard_pages(kinesis, shard)
            assert await subscribed_records(kinesis, consumer, shard) == found["all", shard]
            found["latest", shard] = await shard_pages(kinesis, shard, "LATEST")
            for time in times[::2]:
                found[time, shard] = await shard_pages(
                    kinesis, shard, "AT_TIMESTAMP", Timestamp=time
                )
            for number in [each["SequenceNumber"] for each in records[::-5]]:
                for type_ in ("AT_SEQUENCE_NUMBER", "AFTER_SEQUENCE_NUMBER"):
                    found[type_, number] = await shard_pages(
                        kinesis, shard, type_, StartingSequenceNumber=number
                    )
        assert found["all", 0][0]
        return found

    await compare(scenario, write, read)

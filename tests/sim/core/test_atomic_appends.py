"""`append_many` beyond one entry: atomicity, limits, costs, and every reader of a cluster."""

import asyncio
from collections import Counter

import pytest

import corfu
from corfu.formats.labels import partition_of, slot_of
from corfu.formats.large import BASIC_RECORDS_MAX, LARGE_BYTES_MAX
from corfu.scans import large_reader
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.mirror.state import MirrorSpec
from tests.atomic_appends import check_readers, check_refusals, contents, keyed_records, scanned
from tests.sim.archive.cluster import archive_test
from tests.sim.backup import Restored, Source
from tests.sim.harness import calls_of
from tests.sim.kafka_partitions import consume, restart
from tests.sim.kinesis.site import kinesis_test
from tests.sim.mirrors import catch_up, mirror_test
from tests.sim.pulsar_clients import TOPIC, gateway_test

pytestmark = pytest.mark.more

OPTIONS = {
    "unit_journal_bytes": 8 << 20,
    "datagram_bytes_max": 60_000,
    "latency": DiskLatency(stall_probability=0),
}
COUNT = BASIC_RECORDS_MAX + 1000

cluster_test = archive_test(archivers=0, **OPTIONS)


def calls_in_reader(monkeypatch, name):
    monkeypatch.setattr(large_reader, name, getattr(large_reader, name))
    return calls_of(large_reader, name)


@cluster_test
async def test_100_000_keyed_records_with_16_mib_are_one_append(scenario):
    log = await scenario.log()
    records = keyed_records(log, 100_000, "abc", size=LARGE_BYTES_MAX // 100_000)
    await check_readers(await scenario.log(), records, await log.append_many(records))


@pytest.mark.parametrize("native_share", [0, 1])
@pytest.mark.parametrize(("count", "streams"), [(2000, "s"), (2000, "ab"), (COUNT, "s")])
def test_every_reader_gets_all_records(native_share, count, streams):
    @archive_test(archivers=0, native_share=native_share, keys="on", **OPTIONS)
    async def run(scenario):
        log = await scenario.log()
        records = keyed_records(log, count, streams)
        await check_readers(await scenario.log(), records, await log.append_many(records))

    run()


@pytest.mark.parametrize("count", [3, COUNT])
@cluster_test
async def test_records_without_a_stream_are_one_append(scenario, count):
    log = await scenario.log()
    values = [(b"%d" % n).rjust(1_200_000 // count) for n in range(count)]
    positions = await log.append_many(values)
    assert len({each.offset for each in positions}) == 1
    found = [(each.position, each.data) async for each in (await scenario.log()).scan()]
    assert found == list(zip(positions, values, strict=True))


@cluster_test
async def test_calls_beyond_the_limits_store_nothing(scenario):
    await check_refusals(await scenario.log())


@cluster_test
async def test_writer_that_stops_at_any_moment_leaves_only_whole_calls(scenario):
    reader, counts = await scenario.log(), set()
    for number in range(12):
        log, name = await scenario.log(), f"s{number}"
        await log.stream(name).create()
        call = asyncio.create_task(log.append_many(keyed_records(log, COUNT, [name])))
        await asyncio.sleep(1e-4 * 2**number)
        await log.close(timeout=1e-9)
        await asyncio.gather(call, return_exceptions=True)
        counts.add(len(await scanned(reader, [name])))
    assert counts == {0, COUNT}


@pytest.mark.parametrize("native_share", [0, 1])
def test_lookup_of_a_key_reads_only_the_append_that_has_it(native_share, monkeypatch):
    @archive_test(archivers=0, native_share=native_share, **OPTIONS)
    async def run(scenario):
        log = await scenario.log()
        calls = [keyed_records(log, (2000, COUNT)[n % 2], seed=n) for n in range(6)]
        for records in calls:
            await log.append_many(records)
        stream = (await scenario.log()).stream("s")
        opened = calls_in_reader(monkeypatch, "parts_of")
        for record in (calls[0][7], calls[1][7]):
            assert (await stream.last(key=record.key)).data == record.data
        assert await stream.last(key="absent") is None
        assert len(opened) == 2

    run()


@cluster_test
async def test_members_of_a_group_get_each_record_once(scenario):
    log = await scenario.log()
    records, found = keyed_records(log, COUNT, "ab"), []

    async def consume_in_group():
        async with (await scenario.log()).group("g", streams=["a", "b"]) as member:
            async for record in member:
                found.append(record)  # noqa: PERF401

    for name in "ab":
        await log.stream(name).create()
    members = [asyncio.create_task(consume_in_group()) for _ in range(2)]
    await asyncio.sleep(10)
    await log.append_many(records)
    await asyncio.sleep(10)
    for each in members:
        each.cancel()
    await asyncio.wait(members)
    assert Counter(contents(found)) == Counter(contents(records))


@cluster_test
async def test_workers_of_a_queue_read_an_append_only_a_few_times(scenario, monkeypatch):
    log = await scenario.log()
    records, found = keyed_records(log, 20_000), []
    await log.append_many(records)
    joins = calls_in_reader(monkeypatch, "join_pieces")

    async def handle(job):
        found.append(job.data)
        await asyncio.sleep(0.001)

    async def work():
        async with (await scenario.log()).queue("q", streams=["s"]) as queue:
            await queue.run(handle)

    tasks = [asyncio.create_task(work()) for _ in range(3)]
    async with asyncio.timeout(300):
        while len(found) < len(records):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    for each in tasks:
        each.cancel()
    await asyncio.wait(tasks)
    assert sorted(found) == sorted(each.data for each in records)
    assert len(joins) <= 3 * len(tasks)


@cluster_test
async def test_reads_of_single_positions_share_the_parts_and_join_nothing(scenario, monkeypatch):
    log, reader = await scenario.log(), await scenario.log()
    records = keyed_records(log, COUNT, "ab", size=100)
    positions = await log.append_many(records)
    joins = calls_in_reader(monkeypatch, "join_pieces")
    reads = calls_of(reader.internals.backend, "read_stored")
    for position, record in [*zip(positions, records, strict=True)][::50]:
        found = await reader.read(position)
        assert (found.position, found.key, found.data) == (position, record.key, record.data)
    assert not joins
    assert len(reads) <= await log.tail() - positions[0].offset


@cluster_test
async def test_delayed_jobs_are_fetched_without_joining_their_append(scenario, monkeypatch):
    log, found = await scenario.log(), {}
    stream, due = log.stream("s"), {b"%d" % n: 2 + n * 7 % 100 / 10 for n in range(COUNT)}
    await stream.append_many([stream.record(data, delay=delay) for data, delay in due.items()])
    joins = calls_in_reader(monkeypatch, "join_pieces")
    async with (await scenario.log()).queue("q", streams=["s"]) as queue:

        async def handle(job):
            found[job.data] = scenario.loop.now
            if len(found) == COUNT:
                queue.stop()

        await queue.run(handle)
    assert found.keys() == due.keys()
    assert max(found.values()) - min(found.values()) > 9
    assert len(joins) <= 3


@cluster_test
async def test_conditions_and_tables_take_as_many_records(scenario):
    log, other = await scenario.log(), await scenario.log()
    records, table = keyed_records(log, COUNT), log.table("t")
    await log.append_many(records, unchanged_since=0)
    with pytest.raises(corfu.ChangedError):
        await other.stream("s").append(b"", key=records[-1].key, unchanged_since=0)

    def put_all(tx):
        for each in records:
            tx.put(table, each.key, each.data)

    await log.transact(put_all)
    assert await other.table("t").get(records[-1].key) == records[-1].data
    assert len(await scanned(other, ["t"])) == COUNT


@archive_test(gateways=1, archivers=1, **OPTIONS)
async def test_kafka_consumers_get_their_partitions_from_the_units_and_the_archive(scenario):
    log = await scenario.archive_on(hot_s=3600)
    await scenario.create("t", 3)
    await log.append_many(keyed_records(log, COUNT, "ts"))
    await log.stream("t").append(b"last", key="k")
    wanted = [[], [], []]
    for each in await scanned(log, "t"):
        wanted[partition_of(slot_of(each.key, log.directory.shapes["t"]), 3)].append(
            (each.key, each.data)
        )
    for step in ("units", "restarted", "archive"):
        for number, own in enumerate(wanted):
            found = await consume((await scenario.leader("t", number)).connect(), 0, number)
            assert [(each.key, each.value) for each in found] == own, step
            assert [each.offset for each in found] == list(range(len(own)))
        if step == "restarted":
            await scenario.run_archive(log)
        await restart(scenario)


@kinesis_test(**OPTIONS)
async def test_kinesis_consumers_get_all_records(scenario, monkeypatch):
    kinesis, log = await scenario.kinesis(), await scenario.log()
    await kinesis.create(shards=2)
    records = keyed_records(log, 25_000)
    await log.append_many(records)
    joins = calls_in_reader(monkeypatch, "join_pieces")
    found = [*await kinesis.data(0), *await kinesis.data(1)]
    assert sorted(found) == sorted(each.data for each in records)
    assert len(joins) <= 4


@gateway_test()
async def test_pulsar_consumer_gets_all_records(gateway, monkeypatch):
    log = await gateway.scenario.log()
    records = keyed_records(log, COUNT, [TOPIC])
    await log.append_many(records)
    joins = calls_in_reader(monkeypatch, "join_pieces")
    consumer = await gateway.subscribe(permits=COUNT)
    assert await consumer.data() == b"".join([each.data for each in records])
    assert len(joins) <= 4


def test_restored_cluster_has_the_append():
    async def write(source):
        log = await source.log()
        records = keyed_records(log, COUNT, "ab")
        positions = await log.append_many(records)
        await source.back_up()
        return records, positions

    async def check(restored):
        await check_readers(await restored.log(), *written)

    source = Source()
    written = source.play(write)
    Restored(source).play(check)


@archive_test(**OPTIONS)
async def test_archive_serves_the_records_and_erases_one(scenario):
    log = await scenario.archive_on(hot_s=3600)
    records = keyed_records(log, 30_000, "ab")
    positions = await log.append_many(records)
    await scenario.run_archive(log)
    reader = await scenario.log()
    await check_readers(reader, records, positions)
    assert reader.internals.backend.archived_until > positions[0].offset
    await log.stream("b").erase_key(records.pop(1).key)
    found = await scanned(await scenario.log(), "ab")
    assert contents(found) == contents(records)
    assert [each.position for each in found] == [positions[0], *positions[2:]]


@mirror_test(**OPTIONS)
async def test_mirror_copies_an_append_atomically(east, west):
    log = await east.log()
    records = keyed_records(log, 30_000, "ab")
    await log.append_many(records)
    await catch_up(east, west, MirrorSpec(("a", "b"), (), ""))
    found = await scanned(await west.log(), "ab")
    assert contents(found) == contents(records)
    assert len({each.position.offset for each in found}) == 1

"""Kafka's `retention.bytes` and the sizes of partitions, in a simulated cluster with an archive."""

import asyncio

import pytest

from corfu.admin.stream_stats import ReadBudget
from corfu.archiver.files.data_file import Contents
from corfu.archiver.worker.publisher import Publisher
from corfu.errors import TrimmedError, UnavailableError
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC
from tests.sim.archive.cluster import archive_test, read
from tests.sim.archived_topics import consume, produce
from tests.sim.inspection import figures, meter_of, scanned
from tests.sim.kafka_admin import SET, alter
from tests.sim.kafka_transactions import started

pytestmark = pytest.mark.more

RECORD_BYTES, KEPT = 1000, 10
LIMIT = {"retention.bytes": str(KEPT * RECORD_BYTES)}


def values(name, count):
    return [(b"%s-%03d" % (name, n)).ljust(RECORD_BYTES, b".") for n in range(count)]


async def write(scenario, partition, records):
    for data in records:
        await produce(scenario, (None, data, 0), partition=partition)
    return records


async def kept(scenario, partition, topic="t"):
    """Return the records that a consumer gets from a partition's earliest offset on."""
    kind = m.ListOffsetsRequest
    reply = await scenario.ask(kind(0, [kind.Topic(topic, [kind.Partition(partition, -1, -2)])]))
    start = reply.topics[0].partitions[0].offset
    found = await consume(scenario, start, topic=topic, partition=partition)
    return [data for _, data in found.values() if len(data) == RECORD_BYTES]


async def sizes(scenario, topic="t"):
    (result,) = (await scenario.ask(m.DescribeLogDirsRequest())).results
    listed = (each.partitions for each in result.topics if each.name == topic)
    return result.error_code or [each.partition_size for each in next(listed)]


async def set_limit(scenario, topic="t"):
    assert not await alter(scenario, topic, ("retention.bytes", SET, LIMIT["retention.bytes"]))


def check_limited(found, written):
    assert KEPT <= len(found) < 2 * KEPT
    assert found == written[-len(found) :]


@pytest.mark.rule("size-by-partition")
@archive_test(gateways=1)
async def test_busy_partition_is_limited_and_quiet_one_keeps_its_records(scenario):
    log = await scenario.archive_on()
    await scenario.create("t", 4, LIMIT)
    quiet, busy = await write(scenario, 1, values(b"quiet", 3)), []
    meter = meter_of(log)
    for name in (b"first", b"second"):
        busy += await write(scenario, 0, values(name, 50))
        await meter.measure(ReadBudget())
        await scenario.run_archive(log)
        assert await kept(scenario, 1) == quiet
        check_limited(found := await kept(scenario, 0), busy)
        assert await consume(scenario, 0) == Code.OFFSET_OUT_OF_RANGE
        assert [record.data for record in await read(log, "t")] == quiet + found
        assert figures(await meter.measure(ReadBudget())) == await scanned(log, "t")
        stored = scenario.stored_bytes()
        assert [data for data in busy if data in stored] == found
        scenario.archivers[0].kill()
        scenario.archivers[0].start()


@pytest.mark.rule("size-by-partition")
@archive_test(gateways=1)
async def test_native_reader_gets_an_error_only_if_it_has_missed_a_record(scenario, monkeypatch):
    async def fail_once(*_):
        monkeypatch.undo()
        raise UnavailableError("the leader has failed")

    log = await scenario.archive_on()
    await scenario.create("t", 2)
    await write(scenario, 1, values(b"quiet", 3))
    await write(scenario, 0, values(b"busy", 25))
    # The file is not rewritten, so readers must filter it.
    await log.stream("other").append(b"x" * 50_000)
    before = await read(log, "t")
    for name in ("early", "skipping"):
        async with log.group(name, streams=["t"]):
            pass
    await scenario.run_archive(log)
    monkeypatch.setattr(Publisher, "next_revision", fail_once)
    await set_limit(scenario)
    await scenario.run_archive(log, purges=False)
    after = await read(log, "t")
    assert after[:3] == before[:3]
    assert b"busy-000" in scenario.stored_bytes()
    check_limited(after[3:], before)
    last_deleted = before[before.index(after[3]) - 1].position.offset
    with pytest.raises(TrimmedError):
        await read(log, "t", start=last_deleted)
    assert await read(log, "t", start=last_deleted + 1) == after[3:]
    with pytest.raises(TrimmedError):
        await group_reads(log, "early", 1)
    positions = [record.position for record in after]
    assert await group_reads(log, "late", len(after)) == positions
    assert await group_reads(log, "skipping", len(after), on_trimmed="skip") == positions


async def group_reads(log, name, count, **options):
    async with log.group(name, streams=["t"], **options) as member:
        async with asyncio.timeout(60):
            records = aiter(member)
            return sorted([(await anext(records)).position for _ in range(count)])


async def commit(producer, partition, records):
    for data in records:
        await producer.write(partition, data)
        await producer.end(commits=True)
    await asyncio.sleep(1)
    return records


@pytest.mark.parametrize("has_sizes", [True, False], ids=["new files", "files without sizes"])
@archive_test(gateways=1)
async def test_transactions_count_once_and_their_copies_are_deleted(
    scenario, monkeypatch, has_sizes
):
    log = await scenario.archive_on()
    producer, busy = await started(scenario, "till"), []
    with monkeypatch.context() as patch:
        if not has_sizes:
            patch.setattr(Contents, "add_sizes", lambda *_: None)
        quiet = await commit(producer, 1, values(b"quiet", KEPT - 1))
        for name in (b"a", b"b", b"c", b"d"):
            busy += await commit(producer, 0, values(name, 6))
            await scenario.run_archive(log)
    assert min((await sizes(scenario, TOPIC))[:2]) > len(quiet) * RECORD_BYTES
    await set_limit(scenario, TOPIC)
    await scenario.run_archive(log)
    assert await kept(scenario, 1, TOPIC) == quiet
    check_limited(await kept(scenario, 0, TOPIC), busy)
    native = [record.data for record in await read(log, TOPIC)]
    assert native[: len(quiet)] == quiet
    check_limited(native[len(quiet) :], busy)
    assert busy[0] not in scenario.stored_bytes()


@archive_test(gateways=1)
async def test_size_limit_of_an_admin_counts_transactions_once(scenario):
    log = await scenario.archive_on()
    written = await commit(await started(scenario, "till"), 0, values(b"busy", 30))
    await log.stream(TOPIC).retain(size=KEPT * (RECORD_BYTES + 200))
    await scenario.run_archive(log)
    check_limited(await kept(scenario, 0, TOPIC), written)


@archive_test(gateways=1)
async def test_native_entries_are_divided_by_the_size_of_their_records(scenario):
    log = await scenario.archive_on()
    await scenario.create("t", 2, LIMIT)
    stream = log.stream("t")
    await log.append_many([stream.record(b"", key=f"k{n}") for n in range(10)])
    await asyncio.sleep(1)
    large, small = [(await consume(scenario, partition=n))[0][0] for n in (0, 1)]
    for data in (busy := values(b"busy", 50)):
        await log.append_many([stream.record(data, key=large), stream.record(b"s", key=small)])
    await asyncio.sleep(1)
    quiet = await consume(scenario, partition=1)
    await scenario.run_archive(log)
    assert await consume(scenario, partition=1) == quiet
    check_limited(await kept(scenario, 0), busy)


@archive_test(gateways=1)
async def test_evicted_partitions_report_their_size(scenario):
    log = await scenario.archive_on(hot_s=3600)
    await scenario.create("t", 3)
    await write(scenario, 1, values(b"quiet", 1))
    await write(scenario, 0, values(b"busy", 30))
    batch = (await sizes(scenario))[1]
    await scenario.run_archive(log)
    assert batch > RECORD_BYTES
    assert await sizes(scenario) == [30 * batch, batch, 0]
    await write(scenario, 1, values(b"archived", 1))
    await scenario.run_archive(log, purges=False)
    await write(scenario, 1, values(b"new", 1))
    assert await sizes(scenario) == [30 * batch, 3 * batch, 0]
    await set_limit(scenario)
    await scenario.run_archive(log, purges=False)
    assert await sizes(scenario) == [len(await kept(scenario, 0)) * batch, 3 * batch, 0]
    scenario.archivers[0].kill()
    assert await sizes(scenario) == Code.KAFKA_STORAGE_ERROR

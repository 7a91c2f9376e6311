"""Deleted records of one partition free their space, whatever the other partitions hold."""

import asyncio
import random

import pytest

from corfu import EARLIEST
from corfu.archiver.files.data_file import Contents
from corfu.archiver.worker import maintenance
from corfu.backlog import counter
from corfu.errors import TrimmedError
from corfu.gateway.core.chunks import scan_kept
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker import recovery
from corfu.gateway.kafka.state.errors import Code
from corfu.tools.cli.data import reading
from corfu.tools.cli.streams import stream as stream_command
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC
from tests.sim.archive.cluster import ArchiveScenario, archive_test, read
from tests.sim.archived_topics import consume, produce
from tests.sim.full_disk import fill_disk
from tests.sim.kafka_transactions import started

pytestmark = pytest.mark.more


async def delete_records(scenario, offset, topic="t", code=Code.NONE, timeout_ms=0):
    kind = m.DeleteRecordsRequest
    reply = await scenario.ask(kind([kind.Topic(topic, [kind.Partition(0, offset)])], timeout_ms))
    assert reply.topics[0].partitions[0].error_code is code


async def values(log, topic="t", **options):
    return [record.data for record in await read(log, topic, **options)]


@pytest.mark.parametrize("purges", [True, False], ids=["purge", "ordinary eviction"])
@archive_test(gateways=1, archiver={"file_bytes": 64 << 20, "block_bytes": 256 << 10})
async def test_emptied_partition_frees_its_space_beside_an_older_record(scenario, purges):
    log, rng = await scenario.archive_on(hot_s=3600 * purges), random.Random(0)
    await scenario.create("t", 2)
    await produce(scenario, (None, b"waiting", 0), partition=1)
    for _ in range(4):
        await produce(scenario, *[(None, rng.randbytes(2000), 0) for _ in range(250)])
    await delete_records(scenario, -1)
    await (scenario.run_archive(log) if purges else asyncio.sleep(20))
    assert 0 < len(scenario.stored_bytes()) < 1000
    await produce(scenario, (None, b"new", 0))
    assert await consume(scenario, partition=1) == {0: (None, b"waiting")}
    assert await consume(scenario, 1000) == {1000: (None, b"new")}


@pytest.mark.parametrize(("policy", "has_sizes"), [("compact,delete", True), ("delete", False)])
@archive_test(gateways=1)
async def test_exactly_the_records_below_the_start_go(scenario, monkeypatch, policy, has_sizes):
    log, written = await scenario.archive_on(), [b"%03d." % n * 100 for n in range(40)]
    await scenario.create("t", 2, {"cleanup.policy": policy})
    with monkeypatch.context() as patch:
        if not has_sizes:
            patch.setattr(Contents, "add_sizes", lambda *_: None)
        await produce(scenario, (b"k", b"waiting", 0), partition=1)
        for at in range(0, 40, 2):
            await produce(scenario, *[(data[:3], data, 0) for data in written[at : at + 2]])
            await log.append(b"between")
            if at % 20 == 18:
                await scenario.run_archive(log)
    offsets = [record.position.offset for record in await read(log, "t")][1:]
    for start, first in ((7, 6), (32, 32)):
        await delete_records(scenario, start)
        await scenario.run_archive(log)
        stored = scenario.stored_bytes()
        assert [data for data in written if data in stored] == written[start:]
        assert list(await consume(scenario, start)) == list(range(start, 40))
        assert await values(log) == [b"waiting", *written[start:]]
        assert await values(log, start=offsets[first - 1] + 1) == written[start:]
        with pytest.raises(TrimmedError):
            await values(log, start=offsets[first - 1])


@archive_test(gateways=1)
async def test_copies_of_transactions_go_with_their_originals(scenario):
    log, producer = await scenario.archive_on(), await started(scenario)
    for partition, data in ((1, b"waiting"), (0, b"first"), (0, b"second")):
        await producer.write(partition, data)
        await producer.end(commits=True)
        await asyncio.sleep(1)
    for start, gone, kept in ((2, b"first", [b"second"]), (-1, b"second", [])):
        await delete_records(scenario, start, TOPIC)
        await scenario.run_archive(log)
        assert gone not in scenario.stored_bytes()
        assert await values(log, TOPIC) == [b"waiting", *kept]


@archive_test(gateways=1, archiver={"file_bytes": 64 << 20})
async def test_running_scan_of_a_gateway_still_gets_the_other_partitions(scenario):
    """Pulsar and Kinesis gateways read with `scan_kept`."""
    log, rng = await scenario.archive_on(hot_s=3600), random.Random(0)
    await scenario.create("t", 2)
    for _ in range(30):
        await produce(scenario, (None, rng.randbytes(100_000), 0), partition=1)
    kept = {record.position.offset for record in await read(log, "t")}
    await produce(scenario, (None, b"deleted", 0))
    await scenario.run_archive(log)
    streams = await log.directory.stream_ids(["t"], scenario.deadline(), create=False)
    scan = scan_kept(log, streams, 0, await log.tail())
    found = await anext(scan)
    await delete_records(scenario, -1)
    await scenario.run_archive(log)
    found += [value async for page in scan for value in page]
    assert [value.offset for value in found if value.records] == sorted(kept)


async def delete_beside_an_older_record(scenario):
    log = await scenario.archive_on()
    await scenario.create("t", 2)
    await produce(scenario, (None, b"waiting", 0), partition=1)
    await produce(scenario, (None, b"deleted", 0))
    await delete_records(scenario, -1)
    await scenario.run_archive(log)
    return log


@archive_test(gateways=1)
async def test_commands_find_the_older_record_of_another_partition(scenario, monkeypatch):
    log = await delete_beside_an_older_record(scenario)
    (kept,), scanner = await read(log, "t"), log.internals.scanner
    counted = await stream_command._count(log, "t", 0)
    assert counted["records"] == 1
    assert (await stream_command._last(log, "t", 0))["last"] == counted["last"]

    def overtaken_once(streams, options):
        monkeypatch.undo()
        return scanner.stream_batches(streams, options._replace(accepts_starts=False))

    monkeypatch.setattr(scanner, "stream_batches", overtaken_once)
    assert await stream_command._count(log, "t", 0) == counted
    assert await reading.last_place(log, 1, "raise", ["t"]) == kept.position


@pytest.mark.rule("jobs-hold-retention")
@archive_test(gateways=1)
async def test_unfinished_jobs_stay(scenario):
    log = await scenario.archive_on()
    await scenario.create("t", 2)
    await produce(scenario, (None, b"waiting", 0), partition=1)
    await produce(scenario, (None, b"job", 0))
    async with log.queue("workers", streams=["t"]):
        pass
    await delete_records(scenario, -1, code=Code.POLICY_VIOLATION)
    await scenario.run_archive(log)
    assert await values(log) == [b"waiting", b"job"]
    assert await consume(scenario) == {0: (None, b"job")}


@pytest.mark.rule("jobs-hold-retention")
@archive_test(gateways=1)
async def test_hold_that_appears_after_the_check_keeps_its_records_and_fails_the_request(
    scenario, monkeypatch
):
    log, broker = await scenario.archive_on(), scenario.gateways[0].gateway.broker
    await scenario.create("t")
    await produce(scenario, (None, b"a", 0), (None, b"b", 0))
    checkpoint, has_queue = broker.checkpoint, asyncio.Event()

    async def delayed():
        await has_queue.wait()
        await checkpoint()

    monkeypatch.setattr(broker, "checkpoint", delayed)
    deleting = asyncio.ensure_future(delete_records(scenario, 1, code=Code.POLICY_VIOLATION))
    await asyncio.sleep(1)
    async with log.queue("workers", streams=["t"]):
        pass
    has_queue.set()
    await deleting
    assert await values(log) == [b"a", b"b"]


@pytest.mark.rule("partition-deletion-waits")
@pytest.mark.parametrize("is_idle", [False, True])
def test_no_reader_gets_the_records_once_the_request_is_answered(is_idle):
    async def body(scenario):
        log = await (scenario.log() if is_idle else scenario.archive_on(hot_s=3600))
        await scenario.create("t", 2)
        await produce(scenario, (None, b"waiting", 0), partition=1)
        written = [b"%d" % n for n in range(9)]
        for at in (0, 3, 6):
            await produce(scenario, *[(b"k", data, 0) for data in written[at : at + 3]])
        last = (await read(log, "t"))[-1].position.offset
        for start in (3, 4, 5, 9):
            began = scenario.loop.time()
            await delete_records(scenario, start)
            assert scenario.loop.time() - began < 10
            for reader in (log, await scenario.log()):
                assert await values(reader) == [b"waiting", *written[start:]]
            assert list(await consume(scenario, start)) == list(range(start, 9))
            assert (await log.archive.status(scenario.deadline())).trim_mark <= last + (start == 9)

    ArchiveScenario(1, idle_archive=is_idle).play(body)


@pytest.mark.rule("partition-deletion-waits")
@archive_test(gateways=1)
async def test_copies_that_follow_a_kept_batch_lose_exactly_the_deleted_records(scenario):
    log, first = await scenario.archive_on(hot_s=3600), await started(scenario)
    second, written = await started(scenario, "b"), [b"%d" % n for n in range(6)]
    await first.write(0, written[0])
    await first.write_rows(0, [(None, data, (), 0) for data in written[1:5]])
    await second.write(0, written[5])
    await second.end(commits=True)
    await first.end(commits=True)
    for start in (1, 2, 4, 5):
        await delete_records(scenario, start, TOPIC)
        assert await values(log, TOPIC) == [written[5], *written[start:5]]


@pytest.mark.rule("deletion-obeys-timeout")
@archive_test(gateways=1)
async def test_request_times_out_without_an_archiver_and_its_repetition_succeeds(scenario):
    log = await scenario.archive_on(hot_s=3600)
    await scenario.create("t")
    await produce(scenario, (None, b"deleted", 0), (None, b"kept", 0))
    scenario.archivers[0].kill()
    began = scenario.loop.time()
    await delete_records(scenario, 1, code=Code.REQUEST_TIMED_OUT, timeout_ms=8000)
    assert scenario.loop.time() - began < 10
    scenario.archivers[0].start()
    await delete_records(scenario, 1)
    assert await values(log) == [b"kept"]


@archive_test(gateways=1)
async def test_tombstones_empty_a_partition_beside_an_older_record_of_their_key(scenario):
    log = await scenario.archive_on()
    await scenario.create("t", 2, {"cleanup.policy": "compact", "delete.retention.ms": "1000"})
    await produce(scenario, (b"k", b"waiting", 0), partition=1)
    await produce(scenario, (b"k", b"deleted", 0), (b"k", None, 0))
    await scenario.run_archive(log)
    assert b"deleted" not in scenario.stored_bytes()
    assert await consume(scenario, partition=1) == {0: (b"k", b"waiting")}


@archive_test(gateways=1)
async def test_lag_omits_the_records_that_one_partition_has_deleted(scenario, monkeypatch):
    monkeypatch.setattr(counter, "COMPACTED_S", 1)
    log = await scenario.archive_on()
    await scenario.create("t", 2)
    for partition in (1, 0, 0):
        await produce(scenario, (None, b"x", 0), partition=partition)
    async with log.group("g", streams=["t"], start=EARLIEST):
        pass
    await scenario.run_archive(log)
    assert await log.group_lag("g") == 3
    await delete_records(scenario, -1)
    await scenario.run_archive(log)
    assert await log.group_lag("g") == 1


@archive_test(gateways=1, archiver={"policy_s": 5})
async def test_quiet_cluster_with_a_large_state_frees_evicted_records(scenario, monkeypatch):
    monkeypatch.setattr(recovery, "_SMALL_BYTES", -(1 << 20))
    log, rng = await scenario.archive_on(hot_s=3600), random.Random(0)
    await scenario.create("t", 2)
    await produce(scenario, (None, b"waiting", 0), partition=1)
    await produce(scenario, *[(None, rng.randbytes(2000), 0) for _ in range(20)])
    await scenario.run_archive(log)
    await delete_records(scenario, -1)
    await asyncio.sleep(40)
    assert await values(log) == [b"waiting"]
    assert len(scenario.stored_bytes()) < 2000


@archive_test(gateways=1, archiver={"policy_s": 2})
async def test_purge_of_kafka_streams_evicts_no_recent_records(scenario, monkeypatch):
    monkeypatch.setattr(maintenance, "_DELETED_AGE_S_MIN", 50)
    log, topic = await scenario.archive_on(hot_s=3600), "app-counts-repartition"
    await scenario.create(topic, 2)
    await produce(scenario, (None, b"waiting", 0), topic=topic, partition=1)
    for data in (b"deleted", b"kept"):
        await produce(scenario, (None, data, 0), topic=topic)
    last = (await read(log, topic))[-1].position.offset
    await delete_records(scenario, 1, topic)
    await asyncio.sleep(45)
    assert (await log.archive.status(scenario.deadline())).trim_mark == 0
    await asyncio.sleep(30)
    assert await values(log, topic) == [b"waiting", b"kept"]
    assert (await log.archive.status(scenario.deadline())).trim_mark <= last


@pytest.mark.rule("partition-deletion-waits")
@archive_test(gateways=1)
async def test_held_copy_of_a_transaction_refuses_the_deletion_of_its_original(scenario):
    log, producer = await scenario.archive_on(hot_s=3600), await started(scenario)
    await producer.write(0, b"job")
    await produce(scenario, (None, b"done", 0), topic=TOPIC)
    async with log.queue("workers", streams=[TOPIC], start=await log.tail()):
        pass
    await producer.end(commits=True)
    await delete_records(scenario, 1, TOPIC, code=Code.POLICY_VIOLATION)
    assert await values(log, TOPIC) == [b"done", b"job"]
    assert (await consume(scenario, topic=TOPIC))[0][1] == b"job"


@archive_test(gateways=1)
async def test_transactions_of_another_partition_do_not_widen_the_check_of_holds(scenario):
    log, producer = await scenario.archive_on(hot_s=3600), await started(scenario)
    await produce(scenario, (None, b"deleted", 0), topic=TOPIC)
    async with log.queue("workers", streams=[TOPIC], start=await log.tail()):
        pass
    await producer.write(1, b"job")
    await producer.end(commits=True)
    await delete_records(scenario, 1, TOPIC)
    assert await values(log, TOPIC) == [b"job"]


@pytest.mark.rule("partition-deletion-waits")
@archive_test(gateways=1)
async def test_deletion_inside_an_open_transaction_waits_for_its_copy_and_removes_it(scenario):
    log, producer = await scenario.archive_on(hot_s=3600), await started(scenario)
    await producer.write_rows(0, [(None, data, (), 0) for data in (b"deleted", b"kept")])
    await delete_records(scenario, 1, TOPIC, code=Code.REQUEST_TIMED_OUT, timeout_ms=10_000)
    deleting = asyncio.ensure_future(delete_records(scenario, 1, TOPIC))
    await asyncio.sleep(10)
    await producer.end(commits=True)
    await deleting
    assert await values(log, TOPIC) == [b"kept"]


@archive_test(gateways=1, archivers=0, idle_archive=True)
async def test_request_is_refused_whole_if_no_archiver_can_apply_it(scenario):
    for topic, code in (("t", Code.POLICY_VIOLATION), ("app-repartition", Code.NONE)):
        await scenario.create(topic)
        await produce(scenario, (None, b"a", 0), topic=topic)
        await delete_records(scenario, 1, topic, code=code)
    assert await consume(scenario) == {0: (None, b"a")}


@archive_test(gateways=1)
async def test_request_succeeds_on_a_full_disk(scenario):
    log = await scenario.archive_on(hot_s=3600)
    await scenario.create("t")
    await produce(scenario, (None, b"deleted", 0), (None, b"kept", 0))
    await fill_disk(scenario, log)
    await delete_records(scenario, 1)
    assert await values(log) == [b"kept"]

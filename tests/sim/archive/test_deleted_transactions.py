"""The deletion of markers and aborted batches is no loss for native readers."""

import asyncio

import pytest

from corfu.admin.waiting import Waiter
from corfu.errors import TrimmedError
from corfu.gateway.kafka import messages as m
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC
from corfu.tools.mirror.history_gaps import find_gaps
from tests.sim.archive.cluster import archive_test, read
from tests.sim.archived_topics import produce
from tests.sim.kafka_transactions import started

pytestmark = [pytest.mark.more, pytest.mark.rule("start-after-last-removed")]


async def record_and_transaction(scenario, log, *, commits=False):
    """Write a record, and an aborted or an empty transaction. Return the record's log offset."""
    producer, kind = await started(scenario, version=1), m.AddPartitionsToTxnRequest
    await produce(scenario, (None, b"older", 0), topic=TOPIC, partition=1)
    await produce(scenario, (None, b"record", 0), topic=TOPIC)
    await scenario.ask(kind(producer.name, *producer.by, [kind.Topic(TOPIC, [0])]), 3)
    if not commits:
        await producer.write(0, b"aborted")
    await producer.end(commits=commits)
    return (await read(log, TOPIC))[-1].position.offset


async def expire(scenario, log):
    await log.directory.set_retention(1, 0, scenario.deadline())
    await asyncio.sleep(15)
    await scenario.run_archive(log)


async def check_last_deleted(log, offset):
    assert await read(log, TOPIC, start=offset + 1) == []
    with pytest.raises(TrimmedError):
        await read(log, TOPIC, start=offset)
    mirrored = {log.directory.known[TOPIC]: TOPIC}
    assert await find_gaps(log, mirrored, offset + 1) == []
    assert await find_gaps(log, mirrored, offset) == [TOPIC]


@pytest.mark.parametrize("commits", [False, True])
@archive_test(gateways=1)
async def test_retention_ends_the_start_after_the_last_native_record(scenario, commits):
    log, kind = await scenario.archive_on(), m.ListOffsetsRequest
    offset = await record_and_transaction(scenario, log, commits=commits)
    await expire(scenario, log)
    await check_last_deleted(log, offset)
    assert not scenario.stored_bytes()
    reply = await scenario.ask(kind(topics=[kind.Topic(TOPIC, [kind.Partition(0, timestamp=-2)])]))
    assert reply.topics[0].partitions[0].offset == (2 if commits else 3)


@archive_test(gateways=1)
async def test_cutoff_ends_after_the_last_native_record_and_stays_an_error(scenario):
    log, kind = await scenario.archive_on(), m.DeleteRecordsRequest
    offset = await record_and_transaction(scenario, log)
    for partition in (0, 0, 1):
        await scenario.ask(kind([kind.Topic(TOPIC, [kind.Partition(partition, -1)])]))
        await scenario.run_archive(log)
        await check_last_deleted(log, offset)
    assert b"aborted" not in scenario.stored_bytes()


@pytest.mark.rule("jobs-hold-retention")
@archive_test(gateways=1)
async def test_unfinished_jobs_before_an_expired_marker_stay(scenario):
    log = await scenario.archive_on()
    await record_and_transaction(scenario, log)
    async with log.queue("workers", streams=[TOPIC]):
        pass
    await expire(scenario, log)
    assert [each.data for each in await read(log, TOPIC)] == [b"older", b"record"]


@archive_test(gateways=1, archiver={"cut_s": 3600})
async def test_marker_in_a_file_with_deleted_records_does_not_list_their_stream(scenario):
    log, producer = await scenario.archive_on(hot_s=3600), await started(scenario)
    # The other record keeps the file from being rewritten.
    await log.append(bytes(5000))
    await log.stream(TOPIC).append(b"old")
    await producer.write(0, b"aborted")
    end = await log.tail()
    await producer.end(commits=False)
    await scenario.run_archive(log)
    assert len(scenario.data_files()) == 1
    plan = await log.deleter.plan_deletion(TOPIC, end, scenario.deadline(), hides=True)
    await log.deleter.apply(plan, Waiter(log.endpoint.now, scenario.deadline()))
    await scenario.run_archive(log, purges=False)
    assert b"old" in scenario.stored_bytes()
    assert TOPIC not in await (await scenario.log()).streams()
    await log.stream(TOPIC).append(b"new")
    await scenario.run_archive(log)
    assert TOPIC in await (await scenario.log()).streams()

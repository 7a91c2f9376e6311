"""The job counts of queues and the lag of groups in records, in a simulated cluster."""

import asyncio

import pytest

import corfu
from corfu.admin.group_client import GroupClient
from corfu.admin.record_lag import record_lags
from corfu.backlog import blocks, counter
from corfu.messages import SlotMapping
from corfu.tools.console import backlogs
from corfu.tools.console.metrics import add_backlog_metrics
from tests.health import metrics_of
from tests.sim.archive.cluster import archive_test
from tests.sim.backlog import counts, create_queue, take
from tests.sim.members import join, produce, shape
from tests.sim.queues.workers import ack_all, with_jobs, worker

pytestmark = pytest.mark.more

cluster_test = archive_test(archivers=0)


@cluster_test
async def test_delayed_jobs_become_waiting_without_a_worker(scenario):
    log = await with_jobs(scenario, 3, delay=20)
    async with worker(log) as queue:
        assert await ack_all(queue) == []
    await log.stream("jobs").append(b"unread", delay=25)
    await log.stream("other").append(b"no job")
    assert await log.queue_stats("q") == corfu.QueueStats(0, 0, 4, 0, 0.0, 0)
    await asyncio.sleep(30)
    assert await counts(log) == (4, 0, 0, 0)
    assert 13 <= (await log.queue_stats("q")).oldest_due_s < 16
    assert await log.group_lag("q.queue") == 4


@cluster_test
async def test_age_is_measured_from_the_append_also_for_a_returned_job(scenario):
    log = await create_queue(scenario)
    await log.stream("jobs").append(b"old event", time=1000.0)
    await asyncio.sleep(5)
    await log.stream("jobs").append(b"later")
    assert 5 <= (await log.queue_stats("q")).oldest_due_s < 6
    async with worker(log) as queue:
        (await take(queue, 2))[1].ack()
    assert await counts(log) == (1, 0, 0, 0)
    assert 5 <= (await log.queue_stats("q")).oldest_due_s < 8


@cluster_test
async def test_each_job_is_counted_in_one_state(scenario):
    log, observer = await with_jobs(scenario, 10), await scenario.log()
    async with worker(log, dead="dead") as queue:
        jobs = await take(queue, 5)
        jobs[0].ack()
        jobs[1].retry(after=100)
        jobs[2].reject()
        await queue.flush()
        await asyncio.sleep(2)
        assert await counts(observer) == (5, 2, 1, 1)
    assert await counts(observer) == (7, 0, 1, 1)


@cluster_test
async def test_repeated_counts_read_only_what_has_changed(scenario, monkeypatch):
    monkeypatch.setattr(blocks, "BLOCK_RECORDS", 100)
    log, observer = await create_queue(scenario), await scenario.log()
    for _ in range(50):
        await log.stream("jobs").append_many([b"x"] * 100)
    assert await counts(observer) == (5000, 0, 0, 0)
    before = observer.internals.reads.records
    for number in range(1, 6):
        await log.stream("jobs").append(b"x")
        assert await counts(observer) == (5000 + number, 0, 0, 0)
    assert observer.internals.reads.records == before + 5


@archive_test()
async def test_deleted_jobs_are_not_counted(scenario):
    log = await scenario.archive_on()
    await with_jobs(scenario, 3, delay=5000)
    async with worker(log) as queue:
        await ack_all(queue)
    positions = [await log.stream("jobs").append(b"x", key="same") for _ in range(10)]
    assert await counts(log) == (10, 0, 3, 0)
    await log.stream("jobs").trim(positions[2].offset, force=True, timeout=100)
    assert await counts(log) == (8, 0, 0, 0)
    await log.trim(positions[4].offset, force=True)
    assert await counts(log) == await counts(await scenario.log()) == (6, 0, 0, 0)


@archive_test()
async def test_lag_follows_compaction(scenario, monkeypatch):
    monkeypatch.setattr(counter, "COMPACTED_S", 1)
    log = await scenario.archive_on()
    await produce(log, range(30), keys=3)
    async with join(log):
        pass
    assert await log.group_lag("g") == 30
    await log.stream("s").retain(compact=True)
    await scenario.run_archive(log)
    assert await log.group_lag("g") == 3


@pytest.mark.parametrize("mapping", SlotMapping)
@cluster_test
async def test_lag_is_the_number_of_records_that_a_new_member_receives(scenario, mapping):
    log = await scenario.log()
    if mapping is SlotMapping.KEY:
        await shape(log, 3)
    positions = await produce(log, range(200), keys=20)
    async with join(log) as member:
        slot = (await anext(aiter(member))).slot
    groups = GroupClient(log)
    assert await groups.mapping("g") is mapping
    await groups.reset(await groups.one("g"), positions[10])
    await groups.reset(await groups.one("g"), positions[150], slot, mapping)
    await log.stream("other").append(b"x")
    lag = await (await scenario.log()).group_lag("g")
    async with join(log, idle_timeout=2) as member:
        assert 170 < lag == len([each async for each in member]) < 190
    assert await log.group_lag("g") == 0


@cluster_test
async def test_listing_reports_a_lag_that_cannot_be_read(scenario):
    log, observer = await scenario.log(), await scenario.log()
    await produce(log, range(5))
    async with join(log):
        groups = await GroupClient(log).all()
    for unit in scenario.units:
        unit.kill()
    async with asyncio.timeout(6):
        assert (await record_lags(observer, groups, 1))["g"].problem


@cluster_test
async def test_console_finishes_a_long_count_between_scrapes(scenario, monkeypatch):
    log, observer = await create_queue(scenario), await scenario.log()
    for _ in range(30):
        await log.stream("jobs").append(b"x")

    async def opened():
        return observer

    def gauges():
        found = metrics_of(add_backlog_metrics, monitor.queues, monitor.lags)
        return {name: value for name, _, value in found}

    monitor = backlogs.BacklogMonitor(opened, lambda: 0.0)
    with monkeypatch.context() as patch:
        patch.setattr(backlogs, "_COUNT_S", 0)
        await monitor.poll(await GroupClient(log).all())
    assert not gauges()["corfu_group_count_complete"]
    await asyncio.sleep(10)
    assert gauges()["corfu_group_count_complete"]
    assert gauges()["corfu_queue_waiting_jobs"] == gauges()["corfu_group_lag_records"] == 30
    await monitor.poll(None)
    assert not gauges()["corfu_group_count_complete"]
    await monitor.poll([])
    assert not gauges()
    await monitor.close()

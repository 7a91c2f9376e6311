"""Jobs that follow many delayed records without rows, in a simulated cluster."""

import asyncio
from contextlib import aclosing

import pytest

from corfu.errors import UnavailableError
from corfu.queues import lookahead
from corfu.queues.dispatcher import QueueDispatcher
from corfu.queues.follower import QueueFollower
from corfu.queues.position_ranges import position_after
from corfu.queues.ranges import UNSET
from corfu.queues.reading import QueueReader
from corfu.queues.table import QueueTable
from corfu.stream_records import StreamBatch
from tests.sim.archive.cluster import archive_test
from tests.sim.queues.workers import ack_all, with_jobs, worker

pytestmark = pytest.mark.more

cluster_test = archive_test(archivers=0)

DELAYED = 400


@pytest.fixture(autouse=True)
def slow_parking(monkeypatch):
    """Make `DELAYED` records exceed the window, and take 4 s to park."""
    commit, follow = QueueFollower.commit, QueueReader.follow

    async def follow_in_small_batches(self, start, expected):
        async with aclosing(follow(self, start, expected)) as batches:
            async for batch in batches:
                for record in batch.records:
                    yield StreamBatch([[record]], position_after(record.position))
                yield StreamBatch([], batch.reached)

    async def commit_slowly(self, change, *arguments, **options):
        end = await commit(self, change, *arguments, **options)
        await asyncio.sleep(0.1)
        return end

    monkeypatch.setattr(QueueFollower, "commit", commit_slowly)
    monkeypatch.setattr(QueueReader, "follow", follow_in_small_batches)
    monkeypatch.setattr("corfu.queues.change.JOBS_PER_CHANGE", 10)
    monkeypatch.setattr("corfu.queues.window._RECORDS_MAX", 30)
    monkeypatch.setattr(lookahead, "_RUN_RECORDS", 10)


async def append_backlog(log, *immediate):
    jobs = log.stream("jobs")
    for first in range(0, DELAYED, 20):
        await jobs.append_many([jobs.record(b"%d" % (first + n), delay=30) for n in range(20)])
    for number in immediate:
        await jobs.append(b"%d" % number)


async def take(queue, count):
    jobs = [await anext(queue) for _ in range(count)]
    return [int(job.data) for job in jobs if job.ack() is None]


@pytest.mark.rule("queue-lookahead-claims-rows")
@cluster_test
async def test_jobs_behind_delayed_records_start_in_order_and_only_once(scenario, monkeypatch):
    monkeypatch.setattr(lookahead, "_RECORDS_MAX", 1)
    log, now = await with_jobs(scenario, 0), scenario.loop.time
    async with worker(log) as queue:
        await append_backlog(log, -1, -2, -3)
        began = now()
        assert await take(queue, 3) == [-1, -2, -3]
        assert now() - began < 1.5
    stats = await log.queue_stats("q")
    assert (stats.delayed, stats.waiting, stats.running) == (DELAYED, 0, 0)
    assert len((await QueueTable(log.internals, "q").view()).finished) == 3
    await log.stream("jobs").append(b"-4")
    async with worker(log, idle_timeout=None) as queue:
        began = now()
        assert await take(queue, 1) == [-4]
        assert now() - began < 1
        await asyncio.sleep(30)
        assert sorted(await take(queue, 10)) == list(range(10))
    view = await QueueTable(log.internals, "q").view()
    assert (len(view.parked), view.finished) == (DELAYED - 10, {})


@cluster_test
async def test_lookahead_extends_the_timeout_until_the_records_are_parked(scenario, monkeypatch):
    read_ahead, readers = QueueDispatcher._read_ahead, []

    async def tracked(self, *arguments):
        readers.append((self, asyncio.current_task()))
        await read_ahead(self, *arguments)

    monkeypatch.setattr(QueueDispatcher, "_read_ahead", tracked)
    log = await with_jobs(scenario, 0)
    await append_backlog(log)
    async with worker(log, idle_timeout=6) as queue:
        await asyncio.sleep(3)
        ((dispatcher, reader),) = readers
        assert dispatcher.replacement_s > 2
        assert await ack_all(queue) == []
        assert (len(readers), reader.done()) == (1, True)
        assert dispatcher.replacement_s < 0.1


@pytest.mark.parametrize("obstacle", ["limit", "error"])
@cluster_test
async def test_job_waits_for_the_cursor_without_a_lookahead(scenario, monkeypatch, obstacle):
    follow = QueueReader.follow

    async def fail():
        raise UnavailableError("unreadable")
        yield

    def follow_unless_ahead(self, start, expected):
        return fail() if expected == UNSET else follow(self, start, expected)

    if obstacle == "limit":
        monkeypatch.setattr(lookahead, "_FINISHED_MAX", 0)
    else:
        monkeypatch.setattr(QueueReader, "follow", follow_unless_ahead)
    log, now = await with_jobs(scenario, 0), scenario.loop.time
    await append_backlog(log, -1)
    async with worker(log, idle_timeout=None) as queue:
        began = now()
        assert await take(queue, 1) == [-1]
        assert 3 < now() - began < 6


@cluster_test
async def test_cancelled_job_in_the_lookahead_does_not_start(scenario):
    log = await with_jobs(scenario, 0)
    await append_backlog(log, -1)
    position = await log.stream("jobs").append(b"-2")
    await log.stream("jobs").append(b"-3")
    async with worker(log, prefetch=False) as queue:
        assert await take(queue, 1) == [-1]
        assert await log.cancel_job("q", position)
        assert await ack_all(queue) == [-3]

"""Cancelled jobs and replayed dead letters, in a simulated cluster."""

import asyncio
from contextlib import suppress

import pytest

import corfu
from corfu.backlog import replay
from corfu.queues.table import QueueTable
from corfu.tools.mirror.state import MirrorSpec
from tests.sim.archive.cluster import archive_test, read
from tests.sim.backlog import counts, create_queue, finish_all, reject_all, take
from tests.sim.backup import Restored, Source
from tests.sim.mirrors import catch_up, mirror_test, promote
from tests.sim.queues.workers import ack_all, with_jobs, worker

pytestmark = pytest.mark.more

cluster_test = archive_test(archivers=0)


@cluster_test
async def test_only_waiting_and_delayed_jobs_are_cancelled(scenario):
    log = await with_jobs(scenario, 6)
    positions = [each.position for each in await read(log, "jobs")]
    async with worker(log) as queue:
        done, delayed, running = await take(queue, 3)
        done.ack()
        delayed.retry(after=4)
        await queue.flush()
        await asyncio.sleep(2)
        results = [await log.cancel_job("q", positions[n]) for n in (0, 1, 2, 4, 4)]
        assert results == [False, True, False, True, False]
        assert await counts(log) == (2, 1, 0, 0)
        running.ack()
        assert await ack_all(queue) == [3, 5]
    assert len(await reject_all(log, "other")) == 6
    for position in (await log.append(b"no job"), corfu.Position(10**6, 0)):
        with pytest.raises(corfu.UsageError, match="no record at"):
            await log.cancel_job("q", position)


@pytest.mark.parametrize("job_s", [0, 0.005])
@cluster_test
async def test_job_runs_exactly_if_its_cancellation_fails(scenario, job_s):
    log, ran, kept = await create_queue(scenario), [], []

    async def work():
        async with worker(await scenario.log()) as queue:
            async for job in queue:
                await asyncio.sleep(job_s)
                ran.append(job.position)
                job.ack()

    workers, jobs = asyncio.gather(work(), work()), log.stream("jobs")
    await asyncio.sleep(1)
    for number in range(40):
        delay = number % 2 and number / 1000
        *others, last = await jobs.append_many([jobs.record(b"x", delay=delay)] * (1 + number % 7))
        kept += others if await log.cancel_job("q", last) else [*others, last]
    await workers
    assert sorted(ran) == kept
    assert 115 < len(kept) < 155
    assert await counts(log) == (0, 0, 0, 0)


@cluster_test
async def test_replay_affects_only_its_own_queue_and_wakes_an_idle_worker(scenario):
    log = await with_jobs(scenario, 3, headers={"a": b"1"})
    records = await reject_all(log)
    await reject_all(log, "other")
    async with worker(await scenario.log(), dead="dead", tries=1) as queue:
        taking = asyncio.ensure_future(take(queue, 3))
        await asyncio.sleep(1)
        assert await log.replay_dead_letters("q") == 3
        jobs = await taking
        assert [(job.record, job.deliveries) for job in jobs] == [(each, 1) for each in records]
        jobs[0].ack()
        jobs[1].ack()
        jobs[2].reject()
    assert (await counts(log), await counts(log, "other")) == ((0, 0, 0, 1), (0, 0, 0, 3))
    assert [await log.replay_dead_letters("q") for _ in range(2)] == [1, 0]
    assert await finish_all(log) == [2]
    assert await read(log, "jobs") == records


@cluster_test
async def test_interrupted_and_concurrent_replays_run_each_job_once(scenario, monkeypatch):
    monkeypatch.setattr(replay, "LETTERS_PER_CHANGE", 3)
    log, left = await with_jobs(scenario, 60), set()
    await reject_all(log)

    async def keep_interrupting(client):
        for attempt in range(1, 1000):
            with suppress(TimeoutError):
                return await asyncio.wait_for(client.replay_dead_letters("q"), attempt / 1000)
            left.add((await client.queue_stats("q")).dead)
        raise AssertionError("the replay makes no progress")

    clients = [keep_interrupting(await scenario.log()) for _ in range(3)]
    ran, *_ = await asyncio.gather(finish_all(log), *clients)
    assert len(left) > 3
    assert ran == list(range(60))
    assert await counts(log) == (0, 0, 0, 0)


@cluster_test
async def test_chosen_letters_are_replayed_once_and_their_rows_are_merged(scenario):
    log = await with_jobs(scenario, 6)
    records = await reject_all(log)
    chosen = [each.position for each in await read(log, "dead") if each.data in b"14"]
    with pytest.raises(corfu.UsageError, match="no dead letter at"):
        await log.replay_dead_letters("q", [*chosen, records[0].position])
    assert [await log.replay_dead_letters("q", each) for each in ([], chosen, chosen)] == [0, 2, 0]
    assert await counts(log) == (2, 0, 0, 4)
    assert await finish_all(log) == [1, 4]
    assert await log.replay_dead_letters("q") == 4
    assert await finish_all(log) == [0, 2, 3, 5]
    assert sum(key.startswith(b"L") for key in await QueueTable(log.internals, "q").rows()) == 1


@archive_test()
async def test_job_whose_record_was_deleted_is_replayed_from_its_letter(scenario):
    admin = await scenario.archive_on()
    log = await with_jobs(scenario, 2, headers={"a": b"1"})
    records = await reject_all(log)
    await admin.stream("jobs").trim(corfu.LATEST, timeout=100)
    for _ in range(2):
        assert await log.replay_dead_letters("q") == 2
        assert await counts(log) == (2, 0, 0, 0)
        again = await reject_all(await scenario.log())
        assert [(e.stream, e.key, e.data, e.headers) for e in again] == [
            (e.stream, e.key, e.data, e.headers) for e in records
        ]
        assert await counts(log) == (0, 0, 0, 2)


@pytest.mark.parametrize("prefix", ["", "east."])
@mirror_test()
async def test_promoted_queue_keeps_cancellations_and_replays(east, west, prefix):
    log = await with_jobs(east, 4)
    await reject_all(log)
    letters = {int(each.data): each.position for each in await read(log, "dead")}
    await log.replay_dead_letters("q", [letters[1]])
    assert await finish_all(log) == [1]
    await log.replay_dead_letters("q", [letters[3]])
    positions = await log.stream("jobs").append_many([b"4", b"5", b"6"])
    assert await log.cancel_job("q", positions[1])
    await catch_up(east, west, MirrorSpec(("jobs", "dead"), ("q.queue",), prefix))
    await promote(west)
    copy, name = await west.log(), prefix + "q"
    assert await counts(copy, name) == await counts(log) == (3, 0, 0, 2)
    assert await copy.replay_dead_letters(name) == 2
    async with copy.queue(name, streams=[prefix + "jobs"], idle_timeout=3) as queue:
        assert sorted(await ack_all(queue)) == [0, 2, 3, 4, 6]


@mirror_test()
async def test_job_that_waits_at_the_position_of_its_letter_survives_a_promotion(east, west):
    log = await with_jobs(east, 1)
    (record,) = await reject_all(log)
    await log.trim(record.position.offset + 1, force=True)
    assert await log.replay_dead_letters("q") == 1
    await catch_up(east, west, MirrorSpec(("jobs", "dead"), ("q.queue",), ""))
    await promote(west)
    assert await finish_all(await west.log()) == [0]


@cluster_test
async def test_busy_workers_do_not_starve_a_cancellation(scenario):
    log = await with_jobs(scenario, 4000)
    queues = [worker(await scenario.log()) for _ in range(6)]

    async def work(queue):
        async with queue:
            async for job in queue:
                await asyncio.sleep(0.01)
                job.ack()

    workers = asyncio.gather(*map(work, queues))
    last = await log.stream("jobs").append_many([b"x"] * 5)
    await asyncio.sleep(0.3)
    async with asyncio.timeout(2):
        for position in last:
            assert await log.cancel_job("q", position)
    for queue in queues:
        queue.stop()
    await workers


@cluster_test
async def test_job_of_a_killed_worker_is_waiting_and_can_be_cancelled(scenario):
    log, jobs = await with_jobs(scenario, 1), []

    async def work():
        async with worker(await scenario.open_client(False)[0].open(timeout=20)) as queue:
            jobs.extend(await take(queue, 1))
            await asyncio.sleep(1000)

    process = scenario.loop.group("worker")
    process.run(asyncio.create_task, work())
    await asyncio.sleep(3)
    assert await counts(log) == (0, 1, 0, 0)
    process.kill()
    await asyncio.sleep(15)
    assert await counts(log) == (1, 0, 0, 0)
    assert await log.cancel_job("q", jobs[0].position)
    assert await finish_all(log) == []


def test_restored_queue_keeps_cancellations_and_replays():
    async def write(source):
        log = await with_jobs(source, 3)
        records = await reject_all(log)
        await log.replay_dead_letters("q", [e.position for e in await read(log, "dead")][:2])
        assert await log.cancel_job("q", records[0].position)
        return (await source.back_up()).end

    async def check(restored):
        log = await restored.log()
        assert await counts(log) == (1, 0, 0, 1)
        assert await log.replay_dead_letters("q") == 1
        assert await finish_all(log) == [1, 2]

    source = Source(archivers=0)
    Restored(source, offset=source.play(write), archivers=0).play(check)

"""How the workers of a queue share its jobs, and `WorkQueue.run`, in a simulated cluster."""

import asyncio
import random
from collections import Counter
from contextlib import suppress

import pytest

from tests.sim.archive.cluster import archive_test
from tests.sim.frozen import hold_the_gil, start_process
from tests.sim.queues.workers import ack_all, letters_of, with_jobs, worker

pytestmark = pytest.mark.more

cluster_test = archive_test(archivers=0)
short_lease_test = archive_test(archivers=0, members=1)


@pytest.mark.rule("queue-claim-before-delivery")
@cluster_test
async def test_eight_workers_are_nearly_as_fast_as_a_queue_in_memory(scenario):
    seconds, ends = [10 / 1000 ** (n / 119) for n in range(120)], {}
    random.Random(0).shuffle(seconds)
    in_memory = [0.0] * 8
    for job_s in seconds:
        in_memory[in_memory.index(min(in_memory))] += job_s
    log = await with_jobs(scenario, 0)

    async def handle(job):
        await asyncio.sleep(seconds[int(job.data)])
        assert ends.setdefault(job.data, scenario.loop.time()) == scenario.loop.time()

    async def work():
        async with worker(await scenario.log()) as queue:
            await queue.run(handle)

    workers = asyncio.gather(*(work() for _ in range(8)))
    await asyncio.sleep(1)
    began = scenario.loop.time()
    await log.stream("jobs").append_many([b"%d" % n for n in range(len(seconds))])
    await workers
    assert len(ends) == len(seconds)
    assert max(ends.values()) - began <= 1.15 * max(in_memory)


@pytest.mark.rule("queue-prefetch-expires")
@cluster_test
async def test_blocked_worker_gives_back_the_jobs_that_it_has_prefetched(scenario):
    log = await with_jobs(scenario, 1000)
    async with worker(log) as first:
        for _ in range(200):
            (await anext(first)).ack()
        running = await anext(first)
        assert first._buffer.batch
        async with worker(await scenario.log(), idle_timeout=1) as second:
            assert sorted(await ack_all(second)) == list(range(201, 1000))
        running.ack()


@pytest.mark.parametrize(("count", "prefetch"), [(80, True), (150, False)])
@cluster_test
async def test_frozen_worker_holds_only_its_running_job(scenario, count, prefetch):
    log, is_frozen = await with_jobs(scenario, count), asyncio.Event()

    async def work(own, process):
        async with worker(own, prefetch=prefetch) as queue:
            for _ in range(20):
                (await anext(queue)).ack()
            job = await anext(queue)
            is_frozen.set()
            await hold_the_gil(scenario, process, 6)
            job.ack()

    frozen = start_process(scenario, work)
    await is_frozen.wait()
    async with worker(log, idle_timeout=1) as queue:
        assert await ack_all(queue) == list(range(21, count))
        assert not frozen.done()
    await frozen


@pytest.mark.rule("queue-evict-only-dead")
@short_lease_test
async def test_running_jobs_stay_through_joins_leaves_a_failover_and_a_stop(scenario):
    log = await with_jobs(scenario, 20)
    async with worker(log) as first:
        held = [await anext(first) for _ in range(20)]
        first.stop()
        for _ in range(2):
            async with worker(await scenario.log(), idle_timeout=8) as second:
                (leader,) = scenario.leaders()
                leader.kill()
                leader.start()
                assert await ack_all(second) == []
        for job in held[1:]:
            job.ack()
        await first.flush()
    async with worker(log) as third:
        assert [(job.data, job.deliveries) async for job in third] == [(b"0", 1)]


@pytest.mark.rule("queue-late-ack-counts")
@short_lease_test
async def test_job_that_outlasts_the_lease_is_finished_by_its_first_ack(scenario):
    await with_jobs(scenario, 1)
    starts = []

    async def work(own, process):
        async with worker(own, idle_timeout=5) as queue:
            async for job in queue:
                starts.append(job.deliveries)
                assert len(starts) <= 2
                await hold_the_gil(scenario, process, 1.8 * scenario.options.member_dead_s)
                job.ack()
                await queue.flush()

    await asyncio.gather(start_process(scenario, work), start_process(scenario, work))
    assert starts == [1, 1]


@pytest.mark.rule("queue-blame-alone")
@pytest.mark.parametrize("kind", [ValueError, SystemExit])
@cluster_test
async def test_error_that_ends_the_worker_uses_up_the_tries_of_only_its_job(scenario, kind):
    log, done = await with_jobs(scenario, 8), Counter()

    async def ack_later(job):
        await asyncio.sleep(0.5)
        job.ack()
        done[int(job.data), job.deliveries] += 1

    for _ in range(5):
        tasks = []
        with suppress(kind):
            async with worker(log, tries=2, dead="dead", idle_timeout=1) as queue:
                async for job in queue:
                    if job.data == b"3":
                        for task in tasks:
                            task.cancel()
                        raise kind("bad")
                    tasks.append(asyncio.create_task(ack_later(job)))
    assert done == {(number, 1): 1 for number in range(8) if number != 3}
    assert await letters_of(log) == [(b"3", kind.__name__.encode() + b": bad")]


@cluster_test
async def test_run_retries_with_a_backoff_and_stores_the_last_error(scenario):
    log, starts = await with_jobs(scenario, 5), []

    async def handle(job):
        if job.data == b"0":
            starts.append(scenario.loop.time())
            raise ValueError(job.deliveries)
        if job.data == b"1":
            await asyncio.sleep(1000)
        if job.data == b"2":
            job.reject("its own choice")
        if job.data == b"3":
            raise asyncio.CancelledError("inner")

    async with worker(log, tries=3, dead="dead") as queue:
        await queue.run(handle, parallel=2, timeout=0.5)
    assert [round(each - starts[0]) for each in starts] == [0, 1, 3]
    assert dict(await letters_of(log)) == {
        b"0": b"ValueError: 3",
        b"1": b"TimeoutError: the job did not finish in 0.5 s",
        b"2": b"its own choice",
        b"3": b"CancelledError: inner",
    }


@pytest.mark.parametrize("is_cancelled", [False, True])
@cluster_test
async def test_run_finishes_its_jobs_after_a_stop_but_not_if_cancelled(scenario, is_cancelled):
    log = await with_jobs(scenario, 5)
    async with worker(log, tries=1) as queue:
        run = asyncio.create_task(queue.run(lambda _: asyncio.sleep(3), parallel=3))
        await asyncio.sleep(1)
        (run.cancel if is_cancelled else queue.stop)()
        await asyncio.wait([run])
    async with worker(log, tries=1, idle_timeout=1) as queue:
        assert await ack_all(queue) == ([0, 1, 2, 3, 4] if is_cancelled else [3, 4])


@cluster_test
async def test_more_running_jobs_than_fit_one_write_are_all_released(scenario):
    log = await with_jobs(scenario, 8000)
    async with worker(log) as queue:
        done = 0
        while len(queue._buffer.batch) < 1500:
            (await anext(queue)).ack()
            done += 1
        held = [await anext(queue) for _ in range(1500)]
        held[-1].ack()
    async with worker(log, idle_timeout=1) as queue:
        assert sorted(await ack_all(queue)) == [n for n in range(done, 8000) if n != done + 1499]

"""The calls of handlers: their contexts, their claims, and their reported durations."""

import asyncio
from contextvars import ContextVar
from signal import SIGINT
from subprocess import CalledProcessError

import pytest

from corfu.admin.group_client import GroupClient
from corfu.admin.queue_client import find_queue, queue_status
from tests.sim.archive.cluster import archive_test
from tests.sim.queues.workers import letters_of, with_jobs, worker

cluster_test = archive_test(archivers=0)

TENANT = ContextVar("tenant")


@pytest.mark.more
@pytest.mark.parametrize("method", ["queue", "run", "run_batches", "process"])
@cluster_test
async def test_each_call_has_its_own_copy_of_the_context(scenario, method):
    log, seen = await with_jobs(scenario, 4), []

    async def rest(token):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await asyncio.sleep(1)
        seen.append((token.old_value, TENANT.get()))
        TENANT.reset(token)
        TENANT.set("left behind")

    def handle(*_):
        return rest(TENANT.set("call"))

    TENANT.set("program")
    join, name = (log.queue, "run") if method == "queue" else (log.group, method)
    async with join("q", streams=["jobs"], idle_timeout=1) as consumer:
        await getattr(consumer, name)(handle, **{"size": 2} if method == "run_batches" else {})
    assert seen == [("program", "call")] * (2 if method == "run_batches" else 4)
    assert TENANT.get() == "program"


@pytest.mark.more
@pytest.mark.rule("queue-call-keeps-claim")
@pytest.mark.parametrize("ends_by", ["timeout", "retry"])
@cluster_test
async def test_next_try_starts_only_after_the_cleanup_of_the_last(scenario, ends_by):
    log, events = await with_jobs(scenario, 1), []

    async def handle(job):
        events.append("start")
        try:
            job.retry() if ends_by == "retry" else await asyncio.sleep(1000)
        finally:
            await asyncio.sleep(1)
            events.append("end")

    async with worker(log, tries=2, dead="dead") as queue:
        await queue.run(handle, parallel=2, timeout=2, backoff=0)
    assert events == ["start", "end"] * 2
    assert len(await letters_of(log)) == 1


@pytest.mark.more
@pytest.mark.parametrize("retries", [False, True])
@cluster_test
async def test_call_that_fails_after_a_cancellation_uses_no_try(scenario, retries):
    log = await with_jobs(scenario, 1)

    async def handle(job):
        try:
            await asyncio.sleep(1000)
        except asyncio.CancelledError:
            if not retries:
                raise ConnectionError from None
            job.retry()

    async with worker(log, tries=1) as queue:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(queue.run(handle), 1)
        async with worker(log, tries=1) as other:
            assert (await anext(other)).deliveries == 1


@pytest.mark.more
@pytest.mark.parametrize("stops", [False, True])
@cluster_test
async def test_interrupted_subprocess_makes_no_dead_letter_if_the_member_stops(scenario, stops):
    log = await with_jobs(scenario, 1)

    def handle(_record):
        scenario.loop.call_later(0.3 if stops else 5, member.stop)
        raise CalledProcessError(-SIGINT, "convert")

    async with log.group("g", streams=["jobs"]) as member:
        await member.run(handle, dead="dead")
    async with log.group("g", streams=["jobs"], idle_timeout=1) as member:
        left = [each async for each in member]
    assert (len(left), len(await letters_of(log))) == ((1, 0) if stops else (0, 1))


@pytest.mark.more
@pytest.mark.parametrize("short_jobs", [0, 300])
@cluster_test
async def test_status_lists_running_jobs_with_their_durations(scenario, short_jobs):
    log = await with_jobs(scenario, 2 * short_jobs + 2)
    async with worker(log) as queue:
        for _ in range(short_jobs):
            (await anext(queue)).ack()
        first = await anext(queue)
        await asyncio.sleep(3)
        second = await anext(queue)
        await asyncio.sleep(2)
        group = await find_queue(GroupClient(log), "q")
        jobs = (await queue_status(log, group.summary, 2)).first_due
    found = [(each.position, round(each.running_s)) for each in jobs]
    assert found == [(first.position, 5), (second.position, 2)]

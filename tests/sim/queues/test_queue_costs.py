"""The cost of a queue's job does not depend on the number of workers, in a simulated cluster."""

import asyncio
import random
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from corfu.queues.requests import WriteRequest
from corfu.queues.router import DispatcherRouter
from corfu.queues.view import QueueView
from corfu.queues.window import RecordWindow
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from tests.sim.archive.cluster import archive_test
from tests.sim.queues.workers import with_jobs, worker

pytestmark = pytest.mark.more

cluster_test = archive_test(archivers=0)
without_disk_stalls = archive_test(archivers=0, latency=DiskLatency(stall_probability=0))
"""For the tests of rates and delays, whose bounds one stall of a simulated disk would exceed."""
each_size = pytest.mark.parametrize("count", [1, 32, pytest.param(256, marks=pytest.mark.long)])


@pytest.fixture
def costs(monkeypatch):
    """The requests of all workers, and the records and rows that they have followed."""
    counts = Counter()

    def count(name, owner, method, size):
        original = getattr(owner, method)

        def counted(self, first, *others):
            counts[name] += size(first)
            return original(self, first, *others)

        monkeypatch.setattr(owner, method, counted)

    count("requests", DispatcherRouter, "call", lambda _: 1)
    count("records", RecordWindow, "add", len)
    count("rows", QueueView, "apply", len)
    return counts


@asynccontextmanager
async def running(scenario, count, handle, **options):
    """Run idle workers, and yield the stream of their jobs."""
    log = await with_jobs(scenario, 0)

    async def work():
        async with worker(await scenario.log(), idle_timeout=None, **options) as queue:
            await queue.run(handle)

    tasks = [asyncio.create_task(work()) for _ in range(count)]
    await asyncio.sleep(3)
    yield log.stream("jobs")
    assert all(task.cancel() for task in tasks)
    await asyncio.wait(tasks)


async def run_backlog(scenario, costs, count, each, *, size=100, delay_s=0.0, **options):
    """Return the share of the ideal rate for jobs of 50 ms, and the costs for each job."""
    network, total, ended, is_done = scenario.network, count * each, [], asyncio.Event()

    async def handle(job):
        await asyncio.sleep(0.05)
        ended.append((scenario.loop.time(), job.position))
        if len(ended) == total:
            is_done.set()

    async with running(scenario, count, handle, **options) as jobs:
        if delay_s:
            network.settings = replace(network.settings, delay_s_min=delay_s, delay_s_max=delay_s)
        costs.clear()
        before, data = network.counters.bytes_sent, random.Random(1).randbytes(size)
        for at in range(0, total, step := 100_000 // size):
            await jobs.append_many([jobs.record(data, key="hot")] * min(step, total - at))
        await is_done.wait()
        costs["bytes"] = network.counters.bytes_sent - before
        per_job = {name: value / total for name, value in costs.items()}
    assert len({position for _, position in ended}) == len(ended)
    first, last = total * 4 // 10, total * 8 // 10
    share = (last - first) * 0.05 / count / (ended[last][0] - ended[first][0])
    return share, per_job


@each_size
@without_disk_stalls
async def test_backlog_of_one_key_is_shared_at_a_constant_cost(scenario, costs, count):
    share, per_job = await run_backlog(scenario, costs, count, max(70, 700 // count))
    assert share > 0.9
    assert per_job["records"] == 1
    assert per_job["requests"] < 1.3
    assert per_job["rows"] < 8


@pytest.mark.parametrize("count", [32, pytest.param(256, marks=pytest.mark.long)])
@without_disk_stalls
async def test_round_trip_slows_each_worker_but_not_the_queue(scenario, costs, count):
    share, _ = await run_backlog(scenario, costs, count, 10, delay_s=0.005, prefetch=False)
    assert share > 0.3


@cluster_test
async def test_prefetch_hides_the_round_trip(scenario, costs):
    share, _ = await run_backlog(scenario, costs, 16, 70, delay_s=0.001)
    assert share > 0.93


@without_disk_stalls
async def test_prefetched_jobs_share_their_requests(scenario, costs):
    _, per_job = await run_backlog(scenario, costs, 2, 600)
    assert per_job["requests"] < 0.6


@pytest.mark.parametrize("job_s", [0.01, 0.07, 0.13, 0.37])
@without_disk_stalls
async def test_busy_worker_reports_each_ack_within_a_tenth_of_a_second(
    scenario, monkeypatch, job_s
):
    now, call, acked_at, reported_at = scenario.loop.time, DispatcherRouter.call, {}, {}

    def record(router, request):
        if isinstance(request, WriteRequest):
            reported_at.update(dict.fromkeys(request.report.acked, now()))
        return call(router, request)

    monkeypatch.setattr(DispatcherRouter, "call", record)
    async with worker(await with_jobs(scenario, 5), idle_timeout=1) as queue:
        async for job in queue:
            await asyncio.sleep(job_s)
            job.ack()
            acked_at[job.position] = now()
            await asyncio.sleep(0.5)
    assert len(acked_at) == 5
    assert max(reported_at[job] - at for job, at in acked_at.items()) < 0.105


@cluster_test
async def test_large_job_goes_only_to_the_dispatcher_and_its_worker(scenario, costs):
    _, per_job = await run_backlog(scenario, costs, 16, 8, size=16_000)
    assert per_job["bytes"] < (scenario.options.units_per_chain + 3) * 16_000


@pytest.mark.rule("queue-wake-before-claim")
@each_size
@without_disk_stalls
async def test_new_delayed_or_retried_job_wakes_one_idle_worker(scenario, costs, count):
    now, due, lateness = scenario.loop.time, {}, []

    async def handle(job):
        lateness.append(now() - due[job.data])
        if job.deliveries == 1:
            job.retry(after=0.3)
            due[job.data] = now() + 0.3

    async with running(scenario, count, handle) as jobs:
        # The first job makes the dispatcher merge the slot ranges that the workers have shared.
        await jobs.append(b"never due", delay=1000)
        await asyncio.sleep(0.2)
        costs.clear()
        for number in range(10):
            due[data := b"%d" % number] = now() + (delay := number % 2 / 4)
            await jobs.append(data, key="hot", delay=delay)
            await asyncio.sleep(0.17)
        await asyncio.sleep(1)
        assert len(lateness) == 20
        assert 0 <= min(lateness) <= max(lateness) < 0.05
        assert costs["records"] == 10
        assert costs["requests"] <= 4 * 20
        assert costs["rows"] <= 8 * 20

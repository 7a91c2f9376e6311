"""The appointment and replacement of a queue's dispatcher, in a simulated cluster."""

import asyncio
from collections import Counter

import pytest

from corfu.queues.dispatcher import QueueDispatcher
from corfu.queues.follower import QueueFollower
from corfu.queues.table import QueueTable
from corfu.queues.waiting_workers import WaitingWorkers
from corfu.runtime.driver import Driver
from tests.planted.planting import ActivationCounter, _compile_edited, edit
from tests.sim.archive.cluster import archive_test
from tests.sim.frozen import start_process
from tests.sim.queues.workers import ack_all, letters_of, with_jobs, worker

pytestmark = pytest.mark.more

cluster_test = archive_test(archivers=0, unit_journal_bytes=4 << 20)


@pytest.fixture
def dispatchers(monkeypatch):
    """The dispatchers that have started and not returned."""
    running, run = [], QueueDispatcher.run

    async def tracked(self):
        running.append(self)
        await run(self)
        running.remove(self)

    monkeypatch.setattr(QueueDispatcher, "run", tracked)
    return running


async def start_workers(scenario, count, started):
    """Start processes that put their jobs into `started`. The first becomes the dispatcher."""
    joined = []

    async def work(log, process):
        async with worker(log, idle_timeout=None, tries=1) as queue:
            joined.append((process, queue, scenario.log_drivers[-1].address))
            async for job in queue:
                job.ack()
                started.put_nowait(job)

    for _ in range(count):
        start_process(scenario, work)
        await asyncio.sleep(0.1)
    await asyncio.sleep(1)
    return joined


async def seconds_until_start(scenario, log, started):
    position, began = await log.stream("jobs").append(b"0"), scenario.loop.time()
    job = await asyncio.wait_for(started.get(), 30)
    assert (job.position, job.deliveries) == (position, 1)
    return scenario.loop.time() - began


@pytest.mark.rule("queue-dispatcher-is-replaced")
@pytest.mark.parametrize(("fault", "limit_s"), [("leaves", 0.1), ("freezes", 1.6), ("cut", 6)])
@cluster_test
async def test_dispatcher_is_replaced_by_one_other_worker(scenario, dispatchers, fault, limit_s):
    log, started = await with_jobs(scenario, 0), asyncio.Queue()
    (process, queue, address), *_ = await start_workers(scenario, 5, started)
    (first,) = dispatchers
    if fault == "leaves":
        queue.stop()
    elif fault == "freezes":
        process.pause()
    else:
        scenario.network.partition([address], [unit.address for unit in scenario.units])
    assert await seconds_until_start(scenario, log, started) < limit_s
    if fault == "freezes":
        process.resume()
    scenario.network.heal()
    await asyncio.sleep(8)
    (second,) = dispatchers
    assert second is not first
    assert await seconds_until_start(scenario, log, started) < 0.1


@cluster_test
async def test_new_leader_ends_with_one_dispatcher(scenario, dispatchers):
    log, started = await with_jobs(scenario, 0), asyncio.Queue()
    await start_workers(scenario, 5, started)
    (leader,) = scenario.leaders()
    leader.kill()
    leader.start()
    assert await seconds_until_start(scenario, log, started) < 2
    await asyncio.sleep(3)
    assert len(dispatchers) == 1


@pytest.mark.rule("queue-wake-before-claim")
@pytest.mark.parametrize("bug", [None, ("_WAKES_PER_TIMEOUT", "0"), ("+ timeout_s", "+ 1")])
@cluster_test
async def test_job_does_not_wait_for_dead_idle_workers_unless_a_bug_is_planted(
    scenario, monkeypatch, bug
):
    if bug:
        planted = _compile_edited(edit(WaitingWorkers, "take_woken", bug), ActivationCounter())
        monkeypatch.setattr(WaitingWorkers, "take_woken", planted)
    log, started = await with_jobs(scenario, 0), asyncio.Queue()
    async with worker(log):
        await asyncio.sleep(0.5)
        dead = await start_workers(scenario, 20, started)
        await start_workers(scenario, 1, started)
        for process, *_ in dead:
            process.kill()
        assert (await seconds_until_start(scenario, log, started) < 0.5) == (bug is None)


@pytest.mark.parametrize("size", [10, 900_000])
@cluster_test
async def test_dead_letter_goes_to_the_stream_of_its_own_worker(scenario, dispatchers, size):
    log = await with_jobs(scenario, 0)
    async with worker(log, dead="other"):
        await log.stream("jobs").append(bytes(size))
        await asyncio.sleep(0.5)
        (first,) = dispatchers
        async with worker(await scenario.log(), dead="dead", idle_timeout=1) as queue:
            (await anext(queue)).reject("bad")
            assert await ack_all(queue) == []
            # A dispatcher that a worker runs for itself lingers for a second.
            await asyncio.sleep(0.5)
            assert dispatchers == [first]
    assert await letters_of(log) == [(bytes(size), b"bad")]


@cluster_test
async def test_worker_reads_the_spans_that_another_dispatcher_claims_for_it(scenario):
    log = await with_jobs(scenario, 5000)
    async with worker(log):
        await asyncio.sleep(0.5)
        tail = await log.tail()
        async with worker(await scenario.log(), idle_timeout=1) as queue:
            assert await ack_all(queue) == list(range(5000))
    assert await log.tail() - tail < 150


@cluster_test
async def test_idle_worker_keeps_its_dispatcher_while_the_leader_cannot_relay(
    scenario, dispatchers, monkeypatch
):
    monkeypatch.setattr("corfu.sequencer.handlers.queue_calls.CALL_BYTES_MAX", 0)
    log, started = await with_jobs(scenario, 0), asyncio.Queue()
    await start_workers(scenario, 2, started)
    await asyncio.sleep(1)
    first, second = dispatchers
    await asyncio.sleep(3)
    assert dispatchers == [first, second]
    assert await seconds_until_start(scenario, log, started) < 0.1


@cluster_test
async def test_busy_worker_does_not_load_the_table_for_each_request_that_cannot_be_relayed(
    scenario, monkeypatch
):
    new_view, loaders = QueueFollower._new_view, []

    async def counted(self, rows):
        loaders.append(self)
        return await new_view(self, rows)

    monkeypatch.setattr(QueueFollower, "_new_view", counted)
    monkeypatch.setattr("corfu.sequencer.handlers.queue_calls.CALL_BYTES_MAX", 0)
    log = await with_jobs(scenario, 50)
    async with worker(log):
        await asyncio.sleep(0.5)
        async with worker(await scenario.log()) as queue:
            for _ in range(50):
                (await anext(queue)).ack()
                await queue.flush()
    assert len(loaders) < 6


@pytest.mark.rule("queue-dispatcher-is-replaced")
@cluster_test
async def test_one_worker_loads_a_large_table_and_holds_it(scenario, dispatchers, monkeypatch):
    new_view, loaders = QueueFollower._new_view, []

    async def new_view_slowly(self, rows):
        loaders.append(self)
        for _ in range(len(rows) // 10):
            self._indexed_rows += 10
            await asyncio.sleep(0.2)
        return await new_view(self, rows)

    # These 200 rows take as long as about a million.
    monkeypatch.setattr(QueueFollower, "_new_view", new_view_slowly)
    monkeypatch.setattr("corfu.queues.follower._ROWS_PER_STEP", 10)
    monkeypatch.setattr("corfu.queues.dispatcher._LOAD_S_PER_ROW", 0.02)
    log, started = await with_jobs(scenario, 200, delay=1000), asyncio.Queue()
    (process, *_), *others = await start_workers(scenario, 8, started)
    for pause_s, load_count in ((3, 1), (12, 2)):
        process.pause()
        await asyncio.sleep(pause_s)
        process.resume()
        await asyncio.sleep(1)
        assert await seconds_until_start(scenario, log, started) < 0.1
        await asyncio.sleep(0.5)
        assert (len(loaders), len(dispatchers)) == (load_count, 1)
    assert [len(each.view.parked) >= 200 for each in loaders] == [False, True]
    assert not any(queue._log.tables.rows for _, queue, _ in others)


@cluster_test
async def test_idle_workers_send_few_requests_and_replace_their_dispatcher(scenario, monkeypatch):
    log, started = await with_jobs(scenario, 1, delay=1000), asyncio.Queue()
    (process, _, dispatcher), (*_, other) = await start_workers(scenario, 2, started)
    await asyncio.sleep(10)
    ask, requests = Driver.ask, Counter()

    def counted(self, *arguments):
        requests[self.address] += 1
        return ask(self, *arguments)

    monkeypatch.setattr(Driver, "ask", counted)
    await asyncio.sleep(10)
    assert requests[other] <= 9
    assert requests[dispatcher] <= 19
    process.pause()
    assert await seconds_until_start(scenario, log, started) < 3.2


@cluster_test
async def test_idle_worker_finds_a_change_whose_push_was_lost(scenario, monkeypatch):
    monkeypatch.setattr(QueueFollower, "follow", lambda _: asyncio.Event().wait())
    log, started = await with_jobs(scenario, 1), asyncio.Queue()
    await start_workers(scenario, 1, started)
    first = await started.get()
    await asyncio.sleep(10)
    await QueueTable(log.internals, "q").reset(first.position)
    assert (await asyncio.wait_for(started.get(), 3)).position == first.position


@cluster_test
async def test_worker_that_is_appointed_twice_in_one_wait_yields_twice(scenario, dispatchers):
    await with_jobs(scenario, 0)
    workers = await start_workers(scenario, 2, asyncio.Queue())
    for process, *_ in workers * 2:
        process.pause()
        await asyncio.sleep(4)
        process.resume()
        await asyncio.sleep(1)
        assert len(dispatchers) == 1

"""Work queues in a simulated cluster."""

import asyncio
from collections import Counter

import pytest

import corfu
from corfu.admin.group_client import GroupClient
from corfu.admin.queue_client import find_queue, queue_status, reset_queue
from corfu.formats.table_checkpoint import CHECKPOINT_PREFIX
from corfu.messages import GROUP_SLOTS, SlotMapping
from corfu.queues.ranges import UNSET, stored_ranges
from corfu.queues.requests import SlotSharing
from corfu.queues.router import DispatcherRouter
from corfu.queues.table import QueueTable
from corfu.tools.lab.sim.features import draw_with_features
from corfu.tools.lab.sim.seed import simulate
from corfu.types import Position
from tests.sim.archive.cluster import archive_test, lose_the_chain
from tests.sim.members import shape
from tests.sim.queues.workers import ack_all, ack_one_half, letters_of, with_jobs, worker
from tests.size import sized
from tests.unit.corfu.batching import entry_of

pytestmark = pytest.mark.sized

cluster_test = archive_test(archivers=0)


async def status_of(log):
    return await queue_status(log, (await find_queue(GroupClient(log), "q")).summary)


@cluster_test
async def test_delays_and_tries_outlast_the_worker(scenario):
    log, now = await with_jobs(scenario, 2), scenario.loop.time
    began = now()
    await log.stream("jobs").append(b"late", delay=10)
    seen = []
    for _ in range(3):
        async with worker(log, tries=3, dead="dead", idle_timeout=4) as queue:
            async for job in queue:
                seen.append((job.data, job.deliveries, (now() - began) // 5))
                {b"0": job.reject, b"1": lambda job=job: job.retry(after=5)}.get(
                    job.data, job.ack
                )()
    assert sorted(seen) == [
        *((b"0", 1, 0), (b"1", 1, 0), (b"1", 2, 1), (b"1", 3, 2), (b"late", 1, 2))
    ]
    reasons = [(b"0", b"rejected by the worker"), (b"1", b"retried in each of 3 tries")]
    assert await letters_of(log) == reasons
    assert (await status_of(log)).parked == 0


@cluster_test
async def test_exception_counts_as_a_try_and_cancellation_does_not(scenario):
    log, counts = await with_jobs(scenario, 1), []

    async def fail(error):
        async with worker(log, tries=2, dead="dead") as queue:
            counts.append((await anext(queue)).deliveries)
            raise error("bad")

    for error in (asyncio.CancelledError, ValueError, asyncio.CancelledError, ValueError):
        with pytest.raises(error):
            await fail(error)
    async with worker(log, tries=2, dead="dead") as queue:
        assert await ack_all(queue) == []
    assert counts == [1, 1, 2, 2]
    assert await letters_of(log) == [(b"0", b"ValueError: bad")]


@pytest.mark.rule("queue-merge-at-equal-cursors")
@cluster_test
async def test_workers_share_a_hot_key_and_hand_over_without_repeating_a_job(scenario):
    log, seen = await with_jobs(scenario, 300), []

    async def work(number, after_s, count):
        await asyncio.sleep(after_s)
        async with worker(await scenario.log()) as queue:
            async for job in queue:
                await asyncio.sleep(0.02)
                job.ack()
                seen.append((number, int(job.data)))
                if (count := count - 1) == 0:
                    break

    await asyncio.gather(work(0, 0, -1), work(1, 0.5, 30), work(2, 0.7, 40))
    assert sorted(job for _, job in seen) == list(range(300))
    assert Counter(number for number, _ in seen) == {0: 230, 1: 30, 2: 40}
    (merged,) = stored_ranges(await QueueTable(log.internals, "q").rows())
    assert merged.end == GROUP_SLOTS


@pytest.mark.rule("queue-blame-alone")
@archive_test(archivers=0, members=1)
async def test_job_that_kills_workers_is_the_only_one_to_run_out_of_tries(scenario):
    log, done, deaths = await with_jobs(scenario, 12), set(), 0

    async def handle(job, process):
        await asyncio.sleep(0.01)
        if job.data == b"5":
            scenario.loop.call_soon(process.kill, context=scenario.network.context)
            await asyncio.sleep(1)
        await asyncio.sleep(0.05)
        job.ack()
        done.add(int(job.data))

    async def work(process):
        own = await scenario.open_client(False)[0].open(timeout=20)
        async with worker(own, tries=2, dead="dead") as queue:
            await asyncio.gather(
                *[asyncio.create_task(handle(job, process)) async for job in queue]
            )
        done.add("all")

    while "all" not in done and deaths < 9:
        process = scenario.loop.group("worker")
        process.run(asyncio.create_task, work(process))
        await asyncio.sleep(6)
        deaths += "all" not in done
    assert (deaths, done) == (4, {*range(12), "all"} - {5})
    assert await letters_of(log) == [(b"5", b"not finished in 2 tries: its worker died")]


@cluster_test
async def test_reading_pauses_at_the_limit_of_parked_records(scenario, monkeypatch, caplog):
    for module in ("selection", "dispatcher"):
        monkeypatch.setattr(f"corfu.queues.{module}.PARKED_MAX", 10)
    log = await with_jobs(scenario, 10, delay=8)
    async with worker(log) as queue:
        assert await ack_all(queue) == []
        await log.stream("jobs").append(b"10")
        assert await ack_all(queue) == []
        await asyncio.sleep(8)
        assert await ack_all(queue) == list(range(11))
    assert caplog.text.count("queue q has reached its limit of 10 delayed or retried jobs") == 1


@pytest.mark.more
@cluster_test
async def test_rows_and_dead_letters_beyond_one_entry_take_several_writes(scenario):
    log = await with_jobs(scenario, 4000, delay=8)
    async with worker(log) as queue:
        assert await ack_all(queue) == []
    assert (await status_of(log)).delayed == 4000
    async with worker(log, dead="dead", idle_timeout=8) as queue:
        async for job in queue:
            job.reject("x" * 100)
    assert sorted(int(data) for data, _ in await letters_of(log)) == list(range(4000))
    rows = await QueueTable(log.internals, "q").rows()
    assert len([key for key in rows if not key.startswith(CHECKPOINT_PREFIX)]) == 3


@pytest.mark.rule("scan-before-trim")
@cluster_test
async def test_leader_moves_no_cursor_past_jobs_whose_key_is_in_a_finished_slot(scenario):
    log = await with_jobs(scenario, 20)
    await log.stream("other").append(b"moves the tail")
    first = await ack_one_half(log)
    assert 0 < len(first) < 20
    await asyncio.sleep(20)
    async with worker(log) as queue:
        assert sorted(first + await ack_all(queue)) == list(range(20))


@cluster_test
async def test_trim_drops_parked_jobs_and_repeats_no_other(scenario):
    log = await with_jobs(scenario, 3, delay=12)
    async with worker(log) as queue:
        assert await ack_all(queue) == []
        await log.stream("other").append(b"moves the tail")
        await log.trim(corfu.LATEST, force=True)
        await log.stream("jobs").append(b"3")
        assert await ack_all(queue) == [3]
        await asyncio.sleep(12)
        assert await ack_all(queue) == []
    assert (await status_of(await scenario.log())).dropped == 3
    await log.stream("jobs").append(b"4")
    await log.trim(corfu.LATEST, force=True)
    await log.stream("jobs").append(b"5")
    async with worker(await scenario.log()) as queue:
        assert await ack_all(queue) == [5]


@pytest.mark.more
@archive_test()
async def test_parked_jobs_are_read_from_the_archive_unless_their_stream_has_deleted_them(scenario):
    log = await scenario.archive_on()
    jobs, other = log.stream("jobs"), log.stream("other")
    for number in range(6):
        last = await (jobs, other)[number % 2].append(b"%d" % number, key="k", delay=30)
    async with worker(log, streams=["jobs", "other"]) as queue:
        assert await ack_all(queue) == []
    await jobs.append(b"6", key="k")
    await other.append(b"7")
    await jobs.retain(compact=True)
    await other.trim(last.offset - 2, force=True)
    await scenario.run_archive(log)
    async with worker(await scenario.log(), streams=["jobs", "other"], idle_timeout=30) as queue:
        assert await ack_all(queue) == [6, 7, 3, 5]
    assert (await status_of(log)).dropped == 4


@pytest.mark.rule("queue-fence-first")
@cluster_test
async def test_reset_reaches_an_idle_worker_and_voids_its_jobs_in_progress(scenario):
    log = await with_jobs(scenario, 3)
    groups = GroupClient(log)
    async with worker(await scenario.log()) as queue:
        first, second, third = [job async for job in queue]
        second.retry(after=1000)
        third.ack()
        await queue.flush()
        await reset_queue(groups, await find_queue(groups, "q"), Position(0, 0), lambda *_: None)
        first.ack()
        assert await ack_all(queue) == [0, 1, 2]
    async with worker(log, start=corfu.LATEST) as queue:
        await log.stream("jobs").append_many([b"3", b"4"])
        (await anext(queue)).retry(after=1000)
    # A stored log may have a queue that was removed in this way, which keeps its table.
    await groups.remove((await find_queue(groups, "q")).summary)
    table = QueueTable(log.internals, "q")
    await table.reset(UNSET)
    await table.delete_obsolete_rows(lambda *_: None)
    assert len(await table.rows()) == 2
    async with worker(log, start=corfu.LATEST) as queue:
        await log.stream("jobs").append(b"5")
        assert await ack_all(queue) == [5]


@pytest.mark.rule("queue-share-all-slots")
@cluster_test
async def test_dispatcher_shares_the_slots_of_a_new_or_reset_queue_by_itself(scenario, monkeypatch):
    sent, call = set(), DispatcherRouter.call

    async def record(router, request):
        sent.add((request.status.sharing, request.leased))
        return await call(router, request)

    monkeypatch.setattr(DispatcherRouter, "call", record)
    log = await with_jobs(scenario, 20)
    groups = GroupClient(log)
    async with worker(log, start=corfu.LATEST) as first, worker(await scenario.log()) as second:
        await log.stream("jobs").append(b"20")
        assert await ack_all(second) == [20]
        await reset_queue(groups, await find_queue(groups, "q"), Position(0, 0), lambda *_: None)
        assert await ack_all(first) == list(range(21))
    assert sent == {(SlotSharing(), ())}


@pytest.mark.rule("queue-one-append")
@cluster_test
async def test_outcomes_wait_through_an_outage_and_an_exit_reports_it(scenario):
    log = await with_jobs(scenario, 2)
    (leader,) = scenario.leaders()
    queue = await worker(log, dead="dead").__aenter__()
    first, second = [job async for job in queue]
    leader.kill()
    first.reject()
    with pytest.raises(corfu.UnavailableError, match="not stored in time"):
        await queue.flush(timeout=40)
    leader.start()
    await queue.flush(timeout=60)
    assert len(await letters_of(log)) == 1
    leader.kill()
    second.ack()
    with pytest.raises(corfu.UnavailableError, match="may be delivered again"):
        await queue.__aexit__(None, None, None)


@pytest.mark.more
@cluster_test
async def test_workers_continue_when_a_gateway_changes_the_slot_mapping_of_their_group(scenario):
    log, seen = await with_jobs(scenario, 200), []

    async def work(pause_s):
        async with worker(await scenario.log(), idle_timeout=10) as queue:
            async for job in queue:
                await asyncio.sleep(pause_s)
                job.ack()
                seen.append(int(job.data))

    async def add_kafka_records():
        await asyncio.sleep(2)
        await shape(log, 4, name="jobs")
        due = (("corfu.due", b"%d" % ((log.internals.wall_time() + 8) * 1000)),)
        records = [(b"k", b"200", due, 0), (b"k", b"201", (), 0)]
        await log.append_entry(entry_of((log.directory.known["jobs"], 0, records)))

    await asyncio.gather(work(0.01), work(0.05), add_kafka_records())
    assert (sorted(seen), seen[-1]) == (list(range(202)), 200)
    assert await GroupClient(log).mapping("q.queue") is SlotMapping.KEY


@pytest.mark.more
@archive_test(archivers=0, spares=1)
async def test_lost_offsets_stop_a_worker_unless_it_accepts_the_loss(scenario):
    log = await with_jobs(scenario, 1, delay=1000)
    async with worker(log) as queue:
        assert await ack_all(queue) == []
    await lose_the_chain(scenario, log)
    log = await scenario.log()
    await log.stream("jobs").append(b"1", timeout=60)
    with pytest.raises(corfu.LostError, match="unfinished jobs of queue q"):
        async with worker(log) as queue:
            await ack_all(queue)
    async with worker(log, on_lost="skip") as queue:
        assert await ack_all(queue) == [1]


@cluster_test
async def test_idle_worker_appends_nothing(scenario):
    log = await with_jobs(scenario, 1)
    async with worker(log) as queue:
        await ack_all(queue)
        tail = await log.tail()
        await asyncio.sleep(15)
        assert (await log.tail(), (await status_of(log)).group.lag_offsets) == (tail, 0)


@pytest.mark.more
@pytest.mark.parametrize("seed", range(sized(2, 3, 100)))
def test_seed_with_a_queue_breaks_no_rule(seed):
    assert simulate(seed, draw_with_features(seed, {"queue"})).problem is None

"""Retention keeps unfinished jobs, and a policy can delete finished records."""

import asyncio

import pytest

import corfu
from corfu.archiver.worker import reader_progress
from corfu.cluster.holds import hold_text
from corfu.messages import GetHolds
from corfu.queues.parked_jobs import ParkedJobs
from corfu.queues.ranges import UNSET
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.cli.lifecycle.retention_archived import plan_stream
from corfu.tools.mirror.state import MirrorSpec
from tests.sim.archive.cluster import archive_test, read
from tests.sim.archived_topics import commit, produce
from tests.sim.backlog import finish_all, reject_all
from tests.sim.backup import Source
from tests.sim.embedded.logs import Folder, embedded_test
from tests.sim.mirrors import catch_up, mirror_test, promote
from tests.sim.parity import on_both
from tests.sim.pulsar_clients import Gateway
from tests.sim.queues.workers import ack_all, with_jobs, worker

pytestmark = pytest.mark.rule("jobs-hold-retention")

FAST = {"sequencer": SequencerSettings(sample_s=0.5), "archiver": {"policy_s": 2}}
PADDING = b" " * 5000


async def kept(place):
    return [int(each.data) for each in await read(await place.log(), "jobs")]


async def holds(log):
    message = GetHolds(log.endpoint.new_request())
    reply = await log.directory.ask(message, log.internals.deadline(None), "")
    return "; ".join(map(hold_text, reply.holds))


async def retain_log(log, time=0, size=0):
    await log.directory.set_retention(time, size, log.internals.deadline(None))


async def check_delayed_job_survives(place, log, retain, *, is_live, wait_s=14):
    for number in range(6):
        delay = wait_s + 10 if number == 2 else None
        await log.stream("jobs").append(b"%d" % number + PADDING, delay=delay)
    async with worker(log) as queue:
        assert sorted(await ack_all(queue)) == [0, 1, 3, 4, 5]
        await retain
        await asyncio.sleep(wait_s * is_live)
    await asyncio.sleep(wait_s * (not is_live))
    assert await kept(place) == [2, 3, 4, 5]
    is_cluster, log = not isinstance(place, Folder), await place.log()
    assert not is_cluster or "queue q holds stream jobs" in await holds(log)
    await asyncio.sleep(8)
    async with worker(log) as queue:
        job = await anext(aiter(queue))
        assert int(job.data) == 2
        job.ack()
    await asyncio.sleep(wait_s)
    assert 2 not in await kept(place)
    assert not is_cluster or not await holds(log)


limits = pytest.mark.parametrize(
    ("limit", "is_live"), [({"time": 2}, True), ({"size": 1000}, False)]
)


@pytest.mark.more
@limits
@embedded_test()
async def test_embedded_policy_keeps_a_delayed_job(folder, limit, is_live):
    log = await folder.log()
    retain = log.stream("jobs").retain(**limit)
    await check_delayed_job_survives(folder, log, retain, is_live=is_live, wait_s=60)


@pytest.mark.more
@limits
@archive_test(archivers=0, **FAST)
async def test_log_without_an_archive_keeps_a_delayed_job(scenario, limit, is_live):
    log = await scenario.log()
    await check_delayed_job_survives(scenario, log, retain_log(log, **limit), is_live=is_live)


@pytest.mark.more
@limits
@pytest.mark.parametrize("of_log", [False, True])
@archive_test(**FAST)
async def test_archive_keeps_a_delayed_job(scenario, limit, is_live, of_log):
    log = await scenario.archive_on()
    retain = retain_log(log, **limit) if of_log else log.stream("jobs").retain(**limit)
    await check_delayed_job_survives(scenario, log, retain, is_live=is_live)


@pytest.mark.more
@archive_test(idle_archive=True, **FAST)
async def test_hold_activates_an_idle_archive_so_that_other_streams_expire(scenario):
    log = await with_jobs(scenario, 1, delay=1000)
    await finish_all(log)
    await log.stream("other").append(b"expires")
    await retain_log(log, time=1)
    await asyncio.sleep(35)
    assert [each.stream for each in await read(await scenario.log(), "jobs", "other")] == ["jobs"]


@pytest.mark.more
@archive_test(gateways=1, **FAST)
async def test_size_limit_of_a_partition_keeps_waiting_jobs(scenario):
    log = await scenario.archive_on()
    await scenario.create("jobs", 1, {"retention.bytes": "4000"})
    await finish_all(log)
    for number in range(5):
        await produce(scenario, (b"k", b"%d" % number + PADDING, 0), topic="jobs")
    await scenario.run_archive(log)
    assert await finish_all(await scenario.log()) == [0, 1, 2, 3, 4]
    await scenario.run_archive(log)
    assert await kept(scenario) == [4]


@pytest.mark.more
@archive_test(archivers=0, **FAST)
async def test_queue_without_jobs_holds_nothing_even_after_a_trim(scenario):
    log = await with_jobs(scenario, 1, delay=1000)
    await finish_all(log)
    await log.trim(corfu.LATEST, force=True)
    await log.stream("other").append(b"expires")
    await retain_log(log, time=1)
    await asyncio.sleep(8)
    assert not await read(await scenario.log(), "other")


@pytest.mark.more
@archive_test(archivers=0, **FAST)
async def test_worker_protects_the_jobs_that_an_older_one_has_parked(scenario, monkeypatch):
    log = await with_jobs(scenario, 1, delay=1000)
    with monkeypatch.context() as patch:
        patch.setattr(ParkedJobs, "first", UNSET)
        await finish_all(log)
    await finish_all(log)
    await retain_log(log, time=1)
    await asyncio.sleep(8)
    assert await kept(scenario) == [0]


@on_both
async def test_replayed_job_survives_without_a_worker(place, log):
    await log.stream("jobs").append(b"0")
    await reject_all(log)
    await log.replay_dead_letters("q")
    await log.stream("jobs").retain(time=1)
    await asyncio.sleep(70)
    assert await finish_all(await place.log()) == [0]


@on_both
async def test_finished_records_are_deleted_up_to_the_slowest_consumer(place, log):
    for number in range(4):
        await log.stream("jobs").append(b"%d" % number)
    await log.stream("unread").append(b"stays")
    await finish_all(log)
    async with log.group("g", streams=["jobs"]) as member:
        async for record in member:
            if record.data == b"2":
                break
    for name in ("jobs", "unread"):
        await log.stream(name).retain(until_finished=True)
    await asyncio.sleep(125)
    assert await kept(place) == [2, 3]
    log = await place.log()
    if not isinstance(place, Folder):
        assert "group g holds stream jobs" in await holds(log)
    async with log.group("g", streams=["jobs"], idle_timeout=2) as member:
        assert [each.data async for each in member] == [b"2", b"3"]
    await asyncio.sleep(50)
    assert [each.data for each in await read(await place.log(), "jobs", "unread")] == [b"stays"]


@pytest.mark.parametrize("other", ["forever", "compact"])
@embedded_test()
async def test_until_finished_excludes_other_policies(folder, other):
    with pytest.raises(corfu.UsageError, match="until_finished=True cannot be combined"):
        await (await folder.log()).stream("jobs").retain(until_finished=True, **{other: True})


async def replay_without_original(log):
    await log.stream("jobs").append(b"0")
    await reject_all(log)
    await log.stream("jobs").trim(corfu.LATEST)
    assert await log.replay_dead_letters("q") == 1


@on_both
async def test_replayed_job_keeps_its_dead_letter_until_it_is_finished(place, log):
    await replay_without_original(log)
    await log.stream("dead").retain(time=1)
    await asyncio.sleep(70)
    assert await finish_all(await place.log()) == [0]
    await asyncio.sleep(70)
    assert not await read(await place.log(), "dead")


@pytest.mark.more
@mirror_test(archivers=1, east_archivers=1)
async def test_promoted_queue_keeps_its_parked_jobs_without_a_worker(east, west):
    log, copy = await east.archive_on(), await west.archive_on()
    await log.stream("jobs").append(b"0")
    await reject_all(log)
    await log.stream("jobs").trim(corfu.LATEST)
    await log.stream("jobs").append(b"1", delay=20)
    await finish_all(log)
    await log.replay_dead_letters("q")
    await catch_up(east, west, MirrorSpec(("dead", "jobs"), ("q.queue",), ""))
    await promote(west)
    await retain_log(copy, time=1)
    await asyncio.sleep(20)
    await west.run_archive(copy)
    assert sorted(await finish_all(await west.log())) == [0, 1]


async def finish_new_jobs(log, *numbers):
    for number in numbers:
        await log.stream("jobs").append(b"%d" % number)
    await finish_all(log)


async def kept_after_policy(scenario, log):
    await log.stream("jobs").retain(until_finished=True)
    await asyncio.sleep(22)
    await scenario.run_archive(log)
    return await kept(scenario)


@pytest.mark.more
@archive_test(gateways=1, **FAST)
async def test_finished_records_wait_for_kafka_groups_and_pulsar_subscriptions(scenario):
    log, pulsar = await scenario.archive_on(), Gateway(scenario)
    await scenario.create("jobs", 1)
    await finish_new_jobs(log, 0, 1, 2)
    await commit(scenario, {0: 1}, "jobs")
    await pulsar.restart()
    consumer = await pulsar.subscribe(topic="jobs")
    await consumer.ack(*(each[0] for each in (await consumer.deliveries())[:2]))
    assert await kept_after_policy(scenario, log) == [1, 2]
    state = await log.archive.state_of(log.directory.known["jobs"], scenario.deadline())
    plan = await plan_stream(log, "jobs", state, state.owner, state.policy)
    assert "are kept for the Kafka group g" in plan.kept_for[0]
    await commit(scenario, {0: 3}, "jobs")
    assert await kept_after_policy(scenario, log) == [2]
    assert "the Pulsar subscription s holds stream jobs" in await holds(log)


@pytest.mark.more
@mirror_test(archivers=1, east_archivers=1)
async def test_finished_records_wait_for_a_mirror_and_for_its_promotion(east, west):
    log, copy = await east.archive_on(), await west.archive_on()
    await log.stream("jobs").append(b"0")
    await log.stream("jobs").retain(until_finished=True)
    assert await catch_up(east, west, MirrorSpec(("jobs",), ("q.queue",), "")) == []
    await catch_up(east, west)
    assert await kept_after_policy(east, log) == [0], "a mirror alone deletes nothing"
    await finish_new_jobs(log, 1)
    assert await kept_after_policy(east, log) == [1]
    await catch_up(east, west)
    assert await kept(west) == [0, 1]
    stream = await copy.directory.find_stream("jobs", west.deadline())
    assert not (await copy.archive.state_of(stream, west.deadline())).policy.deletes_finished
    await promote(west)
    assert (await copy.archive.state_of(stream, west.deadline())).policy.deletes_finished


@pytest.mark.more
@mirror_test(east_archivers=1)
async def test_finished_records_of_a_kinesis_stream_are_kept_for_a_day(east, west, monkeypatch):
    log = await east.archive_on()
    await (await east.kinesis()).create(name="jobs")
    await finish_new_jobs(log, 0)
    assert await kept_after_policy(east, log) == [0]
    monkeypatch.setattr(reader_progress, "_KINESIS_S", 1)
    await east.run_archive(log)
    assert await kept(east) == []


@pytest.mark.more
def test_finished_records_wait_for_a_recent_backup(monkeypatch):
    async def run(source):
        await finish_new_jobs(log := await source.archive_on(), 0)
        await source.back_up()
        await finish_new_jobs(log, 1)
        assert await kept_after_policy(source, log) == [1]
        monkeypatch.setattr(reader_progress, "_BACKUP_AGE_S_MAX", 10)
        await source.run_archive(log)
        assert await kept(source) == []

    Source().play(run)

"""An unforced trim keeps unfinished jobs, as a retention does, and finished ones never hold it."""

import asyncio

import pytest

import corfu
from corfu.messages import Retention
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.cli.lifecycle import retention
from corfu.tools.cli.reports.trim_text import trim_warnings
from tests.sim.archive.cluster import ArchiveScenario, archive_test, read
from tests.sim.backlog import counts, finish_all, reject_all
from tests.sim.embedded.logs import Folder
from tests.sim.queues.workers import ack_all, worker

pytestmark = [pytest.mark.more, pytest.mark.rule("jobs-hold-retention")]

PLACES = {
    "embedded": Folder,
    "archive": ArchiveScenario,
    "idle archive": lambda: ArchiveScenario(idle_archive=True),
    "no archiver": lambda: ArchiveScenario(archivers=0, idle_archive=True),
    "no archive": lambda: ArchiveScenario(archivers=0),
}
WITH_ARCHIVER = "embedded", "archive", "idle archive"
WITHOUT_ARCHIVER = "no archiver", "no archive"


def in_places(*kinds):
    def decorate(body):
        @pytest.mark.parametrize("kind", kinds)
        def test(kind):
            async def run(place):
                await body(place, await (place.archive_on() if kind == "archive" else place.log()))

            PLACES[kind]().play(run)

        return test

    return decorate


async def append(log, *numbers, delayed=None):
    """Append each number as a job, and then as a record of another stream."""
    positions = []
    for number in numbers:
        data, delay = b"%d" % number, 60 if number == delayed else None
        positions.append(await log.stream("jobs").append(data, delay=delay))
        await log.stream("other").append(data)
    return positions


async def kept(place):
    log = await place.log()
    return [[int(each.data) for each in await read(log, name)] for name in ("jobs", "other")]


@in_places(*PLACES)
async def test_queue_whose_jobs_are_finished_or_dead_holds_nothing(place, log):
    for night in range(2):
        await append(log, 0, 1)
        assert len(await (reject_all if night else finish_all)(log)) == 2
        await log.stream("other").append(b"2")
        tail = await log.tail()
        assert await log.trim(tail) == tail
        assert await kept(place) == [[], []]
        log = await place.log()
        assert await counts(log) == (0, 0, 0, 0)
    await append(log, 3)
    assert await finish_all(log) == [3]


@archive_test(idle_archive=True)
async def test_finished_jobs_cause_no_warning_and_leave_the_archive_idle(scenario):
    log = await scenario.log()
    await append(log, 0)
    await finish_all(log)
    tail = await log.tail()
    assert await trim_warnings(log, tail, force=True) == []
    await log.trim(tail)
    assert not await log.archive.is_on()


@in_places("archive", "idle archive", *WITHOUT_ARCHIVER)
async def test_plan_of_a_trim_names_the_queues_with_unfinished_jobs(place, log):
    await append(log, 0, 1, 2, delayed=1)
    await finish_all(log)
    tail = await log.tail()
    forced, unforced = [await trim_warnings(log, tail, force=each) for each in (True, False)]
    assert forced[0].startswith("--force deletes held records: queue q holds stream jobs")
    is_stopped = any("so the trim fails: queue q" in each for each in unforced)
    assert is_stopped != bool(place.archivers)
    assert not any("jobs" in each for each in await trim_warnings(log, 0, force=True))


@in_places("archive", *WITHOUT_ARCHIVER)
async def test_plan_of_a_retention_names_the_queues_with_unfinished_jobs(place, log):
    async def notes():
        plan = await retention._measure(log, Retention(0, 0, 1))
        return " ".join(plan.held_back if isinstance(plan, retention.LogPlan) else plan[1])

    await append(log, 0)
    await finish_all(log)
    await asyncio.sleep(20)
    assert await notes() == ""
    await append(log, 1, 2, 3)
    await asyncio.sleep(20)
    assert "queue q holds stream jobs" in await notes()


@archive_test()
async def test_finished_jobs_need_no_archiver(scenario):
    log = await scenario.archive_on()
    await append(log, 0)
    await finish_all(log)
    scenario.archivers[0].kill()
    await asyncio.sleep(10)
    await log.trim(corfu.LATEST)
    assert await kept(scenario) == [[], []]


@in_places(*WITH_ARCHIVER)
async def test_only_the_streams_of_a_queue_keep_its_delayed_job(place, log):
    await append(log, 0, 1, 2, delayed=1)
    assert await finish_all(log) == [0, 2]
    tail = await log.tail()
    assert await log.trim(tail) == tail
    assert await kept(place) == [[1, 2], []]
    await asyncio.sleep(60)
    log = await place.log()
    assert await finish_all(log) == [1]
    assert await log.trim(tail) == tail
    assert await kept(place) == [[], []]


@in_places("embedded", "archive")
async def test_jobs_beside_a_table_are_kept_until_they_are_finished(place, log):
    await log.table("users").put("ada", "1")
    await log.stream("jobs").create()
    await finish_all(log)
    await append(log, 0, 1)
    tail = await log.tail()
    for waiting in ([0, 1], []):
        await log.trim(tail)
        assert await kept(place) == [waiting, []]
        log = await place.log()
        assert await finish_all(log) == waiting
    assert await log.table("users").get("ada") == b"1"


@archive_test()
async def test_archiver_keeps_a_job_at_the_first_offset(scenario):
    """Its stream has no stored start, like a stream that was removed before the archive existed."""
    assert (await append(await scenario.log(), 0, delayed=0))[0].offset == 0
    log = await scenario.archive_on()
    await finish_all(log)
    await log.trim(corfu.LATEST)
    await scenario.run_archive(log)
    await asyncio.sleep(60)
    assert await finish_all(await scenario.log()) == [0]


@in_places(*WITHOUT_ARCHIVER)
async def test_trim_without_an_archiver_stops_at_a_delayed_job(place, log):
    positions = await append(log, 0, 1, 2, delayed=1)
    assert await finish_all(log) == [0, 2]
    with pytest.raises(corfu.TrimHeldError, match=r"queue q holds.*corfu archive.*--force") as e:
        await log.trim(corfu.LATEST)
    assert e.value.trim_mark == positions[1].offset
    assert await kept(place) == [[1, 2], [1, 2]]
    await asyncio.sleep(60)
    assert await finish_all(await place.log()) == [1]
    await log.trim(corfu.LATEST)
    assert await kept(place) == [[], []]


@archive_test(archivers=0, sequencer=SequencerSettings(sample_s=0.5))
async def test_retention_stops_where_the_trim_has_stopped(scenario):
    log = await scenario.log()
    await append(log, 0)
    await finish_all(log)
    await log.stream("other").append(b"0")
    (waiting,) = await append(log, 1)
    with pytest.raises(corfu.TrimHeldError) as held:
        await log.trim(corfu.LATEST)
    await log.directory.set_retention(1, 0, scenario.deadline())
    await asyncio.sleep(8)
    retention = await log.directory.retention(scenario.deadline())
    assert held.value.trim_mark == retention.trim_mark == waiting.offset


@archive_test(archivers=0)
async def test_trim_without_an_archive_waits_for_a_running_job(scenario):
    log = await scenario.log()
    await append(log, 0)
    async with worker(log) as queue:
        job = await anext(aiter(queue))
        trim = asyncio.create_task((await scenario.log()).trim(corfu.LATEST, timeout=30))
        await asyncio.sleep(5)
        assert (trim.done(), await kept(scenario)) == (False, [[0], [0]])
        job.ack()
        await trim
        await append(log, 1)
        assert await ack_all(queue) == [1]
    assert await kept(scenario) == [[1], [1]]


@in_places(*WITH_ARCHIVER)
async def test_replayed_job_keeps_its_dead_letter(place, log):
    await append(log, 0)
    await reject_all(log)
    await log.stream("jobs").trim(corfu.LATEST)
    assert await log.replay_dead_letters("q") == 1
    await log.trim(corfu.LATEST)
    assert await finish_all(await place.log()) == [0]


@in_places("embedded", "archive", "no archive")
async def test_forced_trim_deletes_jobs_which_then_hold_no_other_trim(place, log):
    await append(log, 0, delayed=0)
    await finish_all(log)
    await log.trim(corfu.LATEST, force=True)
    await log.stream("other").append(b"1")
    await log.trim(corfu.LATEST)
    assert await kept(place) == [[], []]
    await append(log := await place.log(), 2)
    await asyncio.sleep(60)
    assert await finish_all(log) == [2]


@archive_test(archivers=0, replicas=3)
async def test_next_leader_keeps_the_jobs(scenario):
    log = await scenario.log()
    await append(log, 0, delayed=0)
    await finish_all(log)
    tail = await log.tail()
    scenario.leaders()[0].kill()
    with pytest.raises(corfu.TrimHeldError):
        await log.trim(tail, timeout=30)
    assert await kept(scenario) == [[0], [0]]

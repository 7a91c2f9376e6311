"""The dead-letter stream of the queues and groups that name none."""

import asyncio

import pytest

from corfu import Position, UsageError
from corfu.groups.dead_letters import default_dead_stream
from corfu.keys import Role
from tests.sim.cluster import cluster_test, keyed_test
from tests.sim.queues.workers import ack_all, with_jobs, worker


def fail(*_):
    raise ConnectionRefusedError("the database is down")


async def numbers_in(log, stream):
    return sorted([int(each.data) async for each in log.stream(stream).scan()])


@pytest.mark.parametrize(
    ("name", "inputs", "expected"),
    [
        ("q", ["jobs"], "q.dead"),
        ("q", ["q.dead", "q.dead2"], "q.dead3"),
        ("n" * 243, ["jobs"], "n" * 243 + ".dead"),
        ("n" * 249, ["jobs"], "n" * 244 + ".dead"),
        ("n" * 244 + ".dead", ["n" * 244 + ".dead"], "n" * 243 + ".dead2"),
    ],
    ids=["usual", "input", "longest queue", "longest group", "longest input"],
)
def test_default_name_is_valid_and_no_input(name, inputs, expected):
    assert default_dead_stream(name, inputs) == expected


@cluster_test()
async def test_jobs_that_fail_their_last_try_are_counted_and_replayed(scenario):
    log = await with_jobs(scenario, 20)

    async def work():
        async with worker(await scenario.log(), tries=3) as queue:
            await queue.run(fail, backoff=0.05)

    await asyncio.gather(work(), work())
    assert await numbers_in(log, "q.dead") == [*range(20)]
    assert ((await log.queue_stats("q")).dead, await log.replay_dead_letters("q")) == (20, 20)
    async with worker(log, tries=3) as queue:
        assert sorted(await ack_all(queue)) == [*range(20)]

    await log.drop_queue("q")
    async with worker(log):
        assert (await log.queue_stats("q")).dead == 0
    assert len(await numbers_in(log, "q.dead")) == 20


@cluster_test()
async def test_consumers_without_failures_create_no_stream(scenario):
    log = await with_jobs(scenario, 3)
    async with worker(log, tries=3) as queue:
        await ack_all(queue)
    async with log.group("g", streams=["jobs"], idle_timeout=1) as member:
        await member.run(lambda _: None, tries=3)
    assert (await log.streams(), await log.replay_dead_letters("q")) == (["jobs"], 0)
    with pytest.raises(UsageError, match="has no dead letter at"):
        await log.replay_dead_letters("q", [Position(0, 0)])


@cluster_test()
async def test_record_stays_unfinished_if_its_letter_is_refused(scenario):
    log = await with_jobs(scenario, 1)
    await log.table("q.dead").put("a", "row")
    with pytest.raises(UsageError, match="is a table") as caught:
        async with worker(log, tries=1) as queue:
            await queue.run(fail)
    assert "stays unfinished" in caught.value.__notes__[0]
    async with worker(log, dead="other", idle_timeout=30) as queue:
        assert await ack_all(queue) == [0]

    await log.table("g.dead").put("a", "row")
    async with log.group("g", streams=["jobs"], idle_timeout=1) as member:
        with pytest.raises(UsageError, match="is a table"):
            await member.run(fail, tries=1)
        assert [each.data async for each in member] == [b"0"]
    assert await log.table("q.dead").items() == [(b"a", b"row")]


@pytest.mark.parametrize("method", ["run", "run_batches", "process"])
@cluster_test()
async def test_group_raises_without_tries_and_has_dead_letters_with_them(scenario, method):
    log, name = await with_jobs(scenario, 3), "g" * 249
    async with log.group(name, streams=["jobs"], idle_timeout=1) as member:
        for options in ({}, {"tries": 2, "dead": False}):
            with pytest.raises(ConnectionRefusedError):
                await getattr(member, method)(fail, **options)
        await getattr(member, method)(fail, tries=2)
    assert await numbers_in(log, "g" * 244 + ".dead") == [0, 1, 2]
    assert await log.group_lag(name) == 0


@keyed_test()
async def test_member_with_a_reader_key_raises_the_error_and_keeps_the_record(scenario):
    await with_jobs(scenario, 1)
    reader = await scenario.client(role=Role.READER)[0].open()
    async with reader.group("g", streams=["jobs"], idle_timeout=1) as member:
        with pytest.raises(ConnectionRefusedError):
            await member.run(fail, tries=2)
        assert [each.data async for each in member] == [b"0"]

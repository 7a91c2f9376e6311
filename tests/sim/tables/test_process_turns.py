"""The rate of `process` with several members, and how soon a member stops or gives up slots."""

import asyncio
import contextlib
import random
from collections import Counter

import pytest

from corfu.client.reads.chain_reader import ChainReader
from corfu.errors import UsageError
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings
from corfu.transactional import turns
from tests.sim.archive.cluster import archive_test, read
from tests.sim.tables.counters import increment, with_lock

pytestmark = pytest.mark.more

cluster_test = archive_test(
    archivers=0,
    latency=DiskLatency(stall_probability=0),
    network=NetworkSettings(delay_s_min=0.001, delay_s_max=0.001),
)


@contextlib.asynccontextmanager
async def processing(logs, name, handle):
    """Run a member with `handle(log, tx, record)` for each log, and yield the members."""
    members = []

    async def work(log):
        async with log.group(name, streams=[name]) as member:
            members.append(member)
            await member.process(lambda tx, record: handle(log, tx, record))

    await logs[0].stream(name).create()
    async with asyncio.TaskGroup() as tasks:
        for log in logs:
            tasks.create_task(work(log))
        await asyncio.sleep(3)
        yield members
        for member in members:
            member.stop()


async def append_clicks(log, name, count, items=1):
    """Append clicks of 500 users, and return their number for each item."""
    stream, rng = log.stream(name), random.Random(1)
    clicks = [(b"%d" % rng.randrange(items), b"%d" % rng.randrange(500)) for _ in range(count)]
    await stream.append_many([stream.record(item, key=user) for item, user in clicks])
    return Counter([item for item, _ in clicks])


async def click_rate(scenario, members, items, count, handler_s, first_call_s=0):
    """Return the records per second. Each one updates the row of its item, or else of its key."""
    logs, name = [await scenario.log() for _ in range(members + 1)], f"clicks-{members}"
    log, calls = logs.pop(), Counter()

    async def handle(log, tx, record):
        await increment(tx, log.table(f"{name}-counts"), key=record.data if items else record.key)
        tx.append(f"{name}-out", b"")
        calls[log] += 1
        if first_call_s and calls[log] == 1:
            await asyncio.sleep(first_call_s)
        if not calls[log] % 10:
            await asyncio.sleep(10 * handler_s)

    await log.stream(f"{name}-out").create()
    async with processing(logs, name, handle):
        began, left = scenario.loop.time(), count
        expected = await append_clicks(log, name, count, items or 1)
        async with contextlib.aclosing(log.stream(f"{name}-out").follow_batches(0)) as batches:
            while left:
                left -= len(await anext(batches))
        rate = count / (scenario.loop.time() - began)
    counts = {key: int(value) for key, value in await log.table(f"{name}-counts").items()}
    assert counts == expected if items else sum(counts.values()) == count
    assert calls.total() < 1.2 * count
    await asyncio.sleep(0.1)
    assert not any(each.internals.locks.leases or each.internals.locks.queue.locks for each in logs)
    return rate


@pytest.mark.rule("members-take-turns")
@pytest.mark.parametrize(
    ("items", "count", "handler_s"),
    [(50, 3000, 1e-3), (1, 4000, 5e-4)],
)
@cluster_test
async def test_members_with_shared_rows_keep_the_rate_of_one(scenario, items, count, handler_s):
    one, *many = [await click_rate(scenario, n, items, count, handler_s) for n in (1, 3, 8)]
    assert min(many) >= 0.9 * one


@pytest.mark.rule("members-take-turns")
@cluster_test
async def test_members_whose_first_call_is_slow_lock_overlapping_rows(scenario):
    one, eight = [await click_rate(scenario, n, 50, 3000, 5e-4, first_call_s=0.03) for n in (1, 8)]
    assert eight >= 0.85 * one


@cluster_test
async def test_rate_without_shared_rows_grows_with_the_members(scenario):
    one, three = [await click_rate(scenario, n, 0, 1000, 4e-3) for n in (1, 3)]
    assert three >= 2.4 * one


@cluster_test
async def test_members_that_read_slowly_keep_the_rate_of_one(scenario, monkeypatch):
    read_filtered = ChainReader.read_filtered

    async def read_slowly(*args):
        await asyncio.sleep(0.05)
        return await read_filtered(*args)

    monkeypatch.setattr(ChainReader, "read_filtered", read_slowly)
    one, three = [await click_rate(scenario, n, 50, 2000, 3e-3) for n in (1, 3)]
    assert three >= 0.8 * one


@cluster_test
async def test_revoked_slots_are_released_after_the_record_in_progress(scenario):
    log, other, calls = await scenario.log(), await scenario.log(), []
    has_lost, late = asyncio.Event(), []

    async def handle(tx, record):
        calls.append(record.position)
        late.append(member._assignment._closed and not has_lost.is_set())
        tx.append("out", str(record.position))
        await asyncio.sleep(0.004)

    def on_slots(_gained, lost):
        if lost:
            has_lost.set()

    await append_clicks(log, "in", 1000)
    async with log.group("g", streams=["in"], on_slots=on_slots) as member:
        running = asyncio.create_task(member.process(handle))
        await asyncio.sleep(0.3)
        async with other.group("g", streams=["in"]):
            await asyncio.wait_for(has_lost.wait(), 3)
            await asyncio.sleep(0.1)
            member.stop()
            await running
    assert not any(late)
    assert [each.data.decode() for each in await read(log, "out")] == list(map(str, calls))
    assert 0 < await log.group_lag("g") == 1000 - len(calls)


@pytest.mark.parametrize("obstacle", ["conflict", "size"])
@cluster_test
async def test_record_that_stops_the_member_is_committed_after_a_failed_attempt(scenario, obstacle):
    log, other, seen = await scenario.log(), await scenario.log(), set()
    await log.stream("in").append_many([b"%d" % n for n in range(20)])

    async def handle(tx, record):
        await tx.get(log.table("t"), "n")
        tx.append("out", record.data, key=b"k" * (15_000 if obstacle == "size" else 1))
        if record.data == b"9" and record.data not in seen:
            member.stop()
            if obstacle == "conflict":
                await other.table("t").put("n", "1")
        seen.add(record.data)

    async with log.group("g", streams=["in"]) as member:
        await member.process(handle)
    assert [int(each.data) for each in await read(log, "out")] == [*range(10)]
    assert len(seen) == await log.group_lag("g") == 10


@cluster_test
async def test_member_that_waits_for_a_lock_stops_at_once(scenario):
    log, holder, other = [await scenario.log() for _ in range(3)]
    await log.stream("in").append(b"")
    has_read, is_locked, has_stopped = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def handle(tx, _record):
        await increment(tx, log.table("t"))
        has_read.set()
        await is_locked.wait()

    async def hold():
        is_locked.set()
        await has_stopped.wait()

    async with log.group("g", streams=["in"]) as member:
        running = asyncio.create_task(member.process(handle))
        await has_read.wait()
        holding = asyncio.create_task(with_lock(holder, other, hold))
        await is_locked.wait()
        await asyncio.sleep(0.05)
        member.stop()
        await asyncio.wait_for(running, 0.06)
    has_stopped.set()
    await holding
    assert await other.table("t").get("n") == b"2"
    assert not log.internals.locks.leases


@cluster_test
async def test_cancellation_reaches_a_handler_that_never_awaits(scenario):
    log, calls = await scenario.log(), []
    await log.stream("in").append_many([b""] * 100)

    def handle(_tx, record):
        calls.append(record)
        scenario.loop.now += 0.01
        running.cancel()

    async with log.group("g", streams=["in"]) as member:
        running = asyncio.create_task(member.process(handle))
        await asyncio.wait([running])
    assert (len(calls), await log.group_lag("g")) == (1, 100)


@pytest.mark.rule("purge-outwaits-leases")
@pytest.mark.parametrize("erased", ["in progress", "next", "next, without replies"])
@archive_test(members=1)
async def test_erased_record_gets_no_further_call_and_no_dead_letter(scenario, erased, monkeypatch):
    admin, log, calls = await scenario.archive_on(hot_s=3600), await scenario.log(), []
    monkeypatch.setattr(turns, "_UNLOCKED_S", 1000)
    keys = ["ann", "bob"] if erased == "in progress" else ["bob", "ann"]
    await log.stream("in").append_many([log.stream("in").record(key, key=key) for key in keys])
    await log.stream("dead").create()

    async def handle(_tx, record):
        calls.append(record.key)
        if len(calls) == 1:
            if erased.endswith("without replies"):
                member._assignment.handle_reply = lambda _reply, _sent: None
            await admin.stream("in").erase_key("ann", purge=True, timeout=60)
            vars(member._assignment).pop("handle_reply", None)
        if record.key == b"ann":
            raise ValueError("bad")

    async with log.group("g", streams=["in"], idle_timeout=3) as member:
        await member.process(handle, dead="dead")
    assert calls.count(b"ann") == (erased == "in progress")
    assert b"bob" in calls
    assert not await read(log, "dead")


@cluster_test
async def test_slow_record_is_committed_before_the_next_one_begins(scenario):
    log, committed = await scenario.log(), []
    await log.stream("in").append_many([b""] * 3)
    await log.stream("out").create()

    async def handle(tx, _record):
        committed.append(len(await read(log, "out")))
        tx.append("out", b"")
        await asyncio.sleep(0.3)

    async with log.group("g", streams=["in"], idle_timeout=1) as member:
        await member.process(handle)
    assert committed == [0, 1, 2]


@cluster_test
async def test_running_member_notices_that_its_table_was_dropped(scenario):
    log, other = await scenario.log(), await scenario.log()
    await log.stream("in").append(b"")
    async with log.group("g", streams=["in"], idle_timeout=5) as member:
        running = asyncio.create_task(member.process(lambda tx, _: increment(tx, log.table("t"))))
        await asyncio.sleep(1)
        await other.table("t").drop()
        await other.stream("in").append(b"")
        with pytest.raises(UsageError, match="the table t was dropped"):
            await running
    assert await other.table("t").get("n") is None


@cluster_test
async def test_records_before_a_failed_one_do_not_count_as_lag(scenario):
    log = await scenario.log()
    await log.stream("s").append_many([log.stream("s").record(str(n), key="k") for n in range(60)])

    def handle(tx, record):
        if record.data == b"40":
            raise ValueError("bad record")
        tx.append("out", record.data)

    with pytest.raises(ValueError, match="bad record"):
        async with log.group("g", streams=["s"]) as member:
            await member.process(handle)
    assert len(await read(log, "out")) == 40
    assert await log.group_lag("g") == 20

"""Drops of a table as `corfu table drop` runs them, also while groups read it."""

import asyncio

import pytest
from msgspec.structs import replace

import corfu
from corfu.admin import table_client
from corfu.admin.table_client import apply_drop, plan_drop
from corfu.admin.waiting import Waiter
from corfu.admin_changes import change_of
from corfu.errors import UnavailableError
from corfu.messages import AdminChange, ReleaseTable
from corfu.queues import stream_change
from corfu.refusals import PlanOutdatedError
from corfu.tools.cli.common.failure import Status, status_of
from corfu.transactional import tables
from corfu.transactional.tables import drop_table
from tests.sim.archive.cluster import archive_test


async def drop(log, *, force, timeout_s=10):
    waiter = Waiter(log.endpoint.now, log.endpoint.now() + timeout_s, renews=True)
    await apply_drop(log, await plan_drop(log, "users", force=force), waiter)


async def consume(member, seen):
    async with member:
        async for record in member:
            seen.append(record.data)
            if isinstance(record, corfu.Job):
                record.ack()


async def reader(scenario, kind, streams):
    """Start a member that has received one record of each stream. Return the admin's log too."""
    log, seen = await scenario.log(), []
    await log.table("users").put("ada", "row")
    await log.stream("clicks").append(b"first")
    member = getattr(await scenario.log(), kind)("g", streams=streams, start=0)
    task = asyncio.create_task(consume(member, seen))
    await asyncio.sleep(10)
    assert len(seen) == len(streams)
    return log, task


@pytest.mark.parametrize("kind", ["group", "queue"])
@archive_test()
async def test_forced_drop_stops_a_reader_which_keeps_its_other_progress(scenario, kind):
    log, task = await reader(scenario, kind, ["clicks", "users"])
    with pytest.raises(corfu.UsageError, match=r"reads the table.*--force"):
        await drop(log, force=False)
    await drop(log, force=True)
    with pytest.raises(corfu.UsageError, match="users, which is being dropped"):
        await task
    assert await log.table("users").items() == []
    await log.stream("clicks").append(b"second")
    seen = []
    await consume(getattr(log, kind)("g", streams=["clicks"], idle_timeout=3), seen)
    assert seen == [b"second"]


@archive_test()
async def test_worker_that_adds_the_new_table_gets_its_jobs_without_a_warning(
    scenario, monkeypatch
):
    warnings, seen, streams = [], [], ["clicks", "users"]
    monkeypatch.setattr(stream_change, "warn_always", lambda text, *v: warnings.append(text % v))
    log, task = await reader(scenario, "queue", streams)
    await drop(log, force=True)
    with pytest.raises(corfu.UsageError):
        await task
    await log.table("users").put("bob", "new")
    await consume(log.queue("g", streams=streams, idle_timeout=3), seen)
    assert (seen, warnings) == ([b"new"], [])


@archive_test()
async def test_member_that_is_restarted_at_once_cannot_prevent_a_forced_drop(scenario):
    log, task = await reader(scenario, "group", ["users"])
    other, refusals = await scenario.log(), []

    async def supervise(task):
        while True:
            with pytest.raises(corfu.UsageError) as refused:
                await task
            refusals.append(refused.value)
            await asyncio.sleep(0.01)
            task = asyncio.create_task(consume(other.group("g", streams=["users"]), []))

    supervisor = asyncio.create_task(supervise(task))
    await drop(log, force=True)
    supervisor.cancel()
    assert len(refusals) > 10
    assert await log.table("users").items() == []


@archive_test()
async def test_abandoned_drop_names_the_group_and_opens_the_table_again(scenario):
    log, task = await reader(scenario, "group", ["users"])
    with pytest.raises(UnavailableError, match="group g has members") as error:
        await drop(log, force=True, timeout_s=2)
    assert error.value.outcome == "unknown"
    with pytest.raises(corfu.UsageError):
        await task
    await asyncio.sleep(20)
    await log.table("users").put("bob", "later")
    seen = []
    await consume(log.group("g", streams=["users"], idle_timeout=3), seen)
    assert seen[-1] == b"later"


@archive_test()
async def test_drop_never_reaches_a_later_table_of_the_name(scenario):
    log, other = await scenario.log(), await scenario.log()
    await log.table("users").put("ada", "old")
    planned = await plan_drop(log, "users", force=True)
    await other.table("users").drop()
    await other.table("users").put("bob", "new")
    # The table is created again after the plan's last check.
    await drop_table(log.internals, planned.table, scenario.deadline())
    with pytest.raises(PlanOutdatedError):
        await apply_drop(log, planned, Waiter(log.endpoint.now, scenario.deadline()))
    assert await other.table("users").items() == [(b"bob", b"new")]


@archive_test()
async def test_queue_that_is_dropped_only_in_part_has_an_unknown_outcome(scenario, monkeypatch):
    log, task = await reader(scenario, "queue", ["clicks"])
    task.cancel()
    await asyncio.sleep(15)

    async def time_out(*_):
        raise UnavailableError("no unit answers")

    with monkeypatch.context() as patch:
        patch.setattr("corfu.queues.removal.drop_table", time_out)
        with pytest.raises(UnavailableError, match="repeat") as error:
            await log.drop_queue("g")
    assert error.value.outcome == "unknown"
    await log.drop_queue("g")
    seen = []
    await consume(log.queue("g", streams=["clicks"], idle_timeout=3), seen)
    assert seen == [b"first"]


@pytest.mark.parametrize("change", ["created", "created again", "other stream removed"])
@archive_test()
async def test_forced_drop_spares_a_group_that_differs_from_its_plan(scenario, change):
    log, task = await reader(scenario, "group", ["clicks", "users"])
    planned, seen = await plan_drop(log, "users", force=True), []
    task.cancel()
    await asyncio.sleep(15)
    if change == "created again":
        await log.drop_group("g")
    name = "new" if change == "created" else "g"
    streams = ["users"] if change == "other stream removed" else ["clicks", "users"]
    task = asyncio.create_task(consume(log.group(name, streams=streams, start=0), seen))
    await asyncio.sleep(10)
    with pytest.raises(PlanOutdatedError, match=f"group {name} was created or has changed"):
        await apply_drop(log, planned, Waiter(log.endpoint.now, scenario.deadline()))
    await log.table("users").put("bob", "later")
    await asyncio.sleep(10)
    assert (task.done(), seen[-1]) == (False, b"later")
    task.cancel()


@archive_test()
async def test_late_requests_of_an_abandoned_drop_stop_no_new_group(scenario, monkeypatch):
    log, task = await reader(scenario, "group", ["users"])
    cluster, sent = log.archive.cluster, []
    ask = cluster._find_and_ask
    monkeypatch.setattr(cluster, "_find_and_ask", lambda m, *rest: sent.append(m) or ask(m, *rest))
    with pytest.raises(UnavailableError):
        await drop(log, force=True, timeout_s=2)
    with pytest.raises(corfu.UsageError):
        await task
    await asyncio.sleep(20)
    task = asyncio.create_task(consume(log.group("new", streams=["users"]), []))
    await asyncio.sleep(5)
    duplicate = next(each for each in sent if isinstance(each, AdminChange))
    release = change_of(duplicate)
    assert isinstance(release, ReleaseTable)
    delayed = replace(release, request=log.endpoint.new_request())
    for message in (duplicate, delayed):
        await ask(message, scenario.deadline(), "repeat", None, None)
        await asyncio.sleep(10)
    assert not task.done()
    assert len((await plan_drop(log, "users", force=True)).readers) == 2
    task.cancel()


@archive_test()
async def test_drop_that_is_refused_for_readers_has_the_exit_status_of_a_refusal(scenario):
    await scenario.archive_on()
    log, task = await reader(scenario, "group", ["clicks", "users"])
    for call in (drop(log, force=False), log.table("users").drop(), log.stream("clicks").delete()):
        with pytest.raises(corfu.UsageError, match="the group g reads the") as error:
            await call
        assert status_of(error.value) is Status.NO
    task.cancel()


@archive_test()
async def test_each_drop_checks_once_for_a_mirror(scenario, monkeypatch):
    log, checked, check = await scenario.log(), [], tables.check_not_mirrored
    for module in tables, table_client:
        monkeypatch.setattr(module, "check_not_mirrored", lambda *a: checked.append(a) or check(*a))
    for call in (drop(log, force=False), log.table("users").drop()):
        await log.table("users").put("ada", "row")
        checked.clear()
        await call
        assert len(checked) == 1

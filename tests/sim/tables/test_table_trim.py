"""Trims of a simulated cluster that has tables."""

import asyncio

import pytest

import corfu
from corfu.messages import Trim
from corfu.sequencer.leader import holds
from corfu.sequencer.state.table_trim import TrimStreams
from corfu.tools.lab.sim.archive.table import TrimmedTable
from corfu.tools.lab.sim.machine.network import PathFault
from corfu.transactional.tables import read_rows
from tests.sim.archive.cluster import archive_test, fill, read, whole
from tests.sim.backup import Restored, Source
from tests.sim.full_disk import fill_disk
from tests.sim.interfaces import PROTOCOLS, site_test
from tests.sim.queues.workers import ack_all, with_jobs, worker

pytestmark = [pytest.mark.more, pytest.mark.rule("trim-keeps-tables")]

ROWS = [(b"ada", b"2"), (b"bob", b"3")]


async def with_table(scenario):
    """Return a log in which a table shares an entry with a stream, and its tail."""
    log = await scenario.log()
    users = log.table("users")
    await users.put("ada", "1")
    await users.put("gone", "1")
    await fill(log, 2)
    await users.put("ada", "2")
    await users.delete("gone")

    def write_both(tx):
        tx.put(users, "bob", "3")
        tx.append(log.stream("b"), b"secret")

    await log.transact(write_both)
    return log, await log.tail()


async def rows(scenario):
    return await (await scenario.log()).table("users").items()


@archive_test(idle_archive=True)
async def test_trim_activates_the_archive_and_keeps_only_the_rows(scenario):
    log, tail = await with_table(scenario)
    cached = (await read(log, "a"))[0].position
    other = await scenario.log()
    await asyncio.gather(log.read(cached), other.read(cached))
    await log.stream("a").append(b"later")
    assert [await log.trim(tail), await other.trim(0)] == [tail, tail]
    for each in (log, other, await scenario.log()):
        with pytest.raises(corfu.TrimmedError):
            await each.read(cached)
        assert [record.data for record in await read(each, "a", "b")] == [b"later"]
        assert not any(b"plain" in (record[1] or b"") for record in await whole(each))
        assert await each.table("users").get("bob") == b"3"
        with pytest.raises(corfu.TrimmedError):
            await whole(each, cached)
    assert await rows(scenario) == ROWS
    assert (await log.archive.status(scenario.deadline())).trim_mark >= tail
    assert b"secret" not in scenario.stored_bytes()


@archive_test(idle_archive=True)
async def test_trim_below_all_tables_leaves_the_archive_idle(scenario):
    log = await scenario.log()
    end = (await log.append(b"old")).offset + 1
    await asyncio.sleep(10)
    await with_table(scenario)
    assert await log.trim(end) == end
    assert (await rows(scenario), await log.archive.is_on()) == (ROWS, False)


@archive_test(idle_archive=True)
async def test_reply_does_not_make_an_older_client_skip_the_rows(scenario):
    log, tail = await with_table(scenario)
    request = Trim(log.endpoint.new_request(), tail, False)
    reached = await log.archive.cluster.ask_leader(request, scenario.deadline(), "trim")
    assert reached.mark <= log.internals.backend.guarded["users"].start


async def check_refusal(scenario, remedy):
    log, tail = await with_table(scenario)
    before = await whole(log)
    with pytest.raises(corfu.TrimHeldError, match=rf"table users.*{remedy}.*--force"):
        await log.trim(tail)
    assert (await rows(scenario), await whole(await scenario.log())) == (ROWS, before)
    return log, tail


@archive_test(archivers=0)
async def test_trim_without_an_archive_is_refused_unless_it_is_forced(scenario):
    log, tail = await check_refusal(scenario, "corfu archive on")
    assert await log.trim(tail, force=True) == tail
    with pytest.raises(corfu.TrimmedError):
        await rows(scenario)


@archive_test(archivers=0, idle_archive=True)
async def test_trim_without_an_archiver_is_refused(scenario):
    await check_refusal(scenario, "corfu archive start")


@archive_test()
async def test_trim_with_a_dead_archiver_is_refused(scenario):
    await scenario.archive_on()
    scenario.archivers[0].kill()
    await asyncio.sleep(10)
    await check_refusal(scenario, "corfu archive start")


@archive_test()
async def test_trim_that_times_out_finishes_when_the_archiver_returns(scenario):
    await scenario.archive_on(hot_s=3600)
    log, tail = await with_table(scenario)
    await asyncio.sleep(2)
    scenario.archivers[0].kill()
    with pytest.raises(corfu.UnavailableError, match=r"may take effect.*corfu archive start"):
        await log.trim(tail)
    scenario.archivers[0].start()
    await asyncio.sleep(10)
    assert (await rows(scenario), await read(await scenario.log(), "a", "b")) == (ROWS, [])


@archive_test(replicas=3)
async def test_next_leader_finishes_a_trim_of_many_streams(scenario, monkeypatch):
    monkeypatch.setattr(holds, "STATES_PER_MESSAGE_MAX", 1)
    await scenario.archive_on(hot_s=3600)
    log, tail = await with_table(scenario)
    is_applied, apply = asyncio.Event(), TrimStreams.apply
    monkeypatch.setattr(TrimStreams, "apply", lambda *args: is_applied.set() or apply(*args))
    trim = asyncio.create_task(log.trim(tail))
    await is_applied.wait()
    scenario.leaders()[0].kill()
    assert await trim == tail
    assert (await rows(scenario), await read(await scenario.log(), "a", "b")) == (ROWS, [])


@archive_test(idle_archive=True)
async def test_queue_and_group_that_have_missed_nothing_continue(scenario):
    log = await with_jobs(scenario, 3)

    async def consume():
        client = await scenario.log()
        async with worker(client) as queue:
            jobs = await ack_all(queue)
        async with client.group("g", streams=["jobs"], idle_timeout=3) as member:
            return jobs, [int(record.data) async for record in member]

    assert await consume() == ([0, 1, 2],) * 2
    await fill(log, 2)
    await log.trim(corfu.LATEST)
    await log.stream("jobs").append(b"3")
    assert await consume() == ([3],) * 2


@archive_test()
async def test_trim_deletes_a_table_that_was_dropped_before_the_archive(scenario):
    log, _ = await with_table(scenario)
    await log.table("dropped").put("key", "secret")
    await log.table("dropped").drop()
    await scenario.archive_on()
    await log.trim(corfu.LATEST)
    await scenario.run_archive(log)
    assert b"secret" not in scenario.stored_bytes()


@site_test(has_archive=False, idle_archive=True)
async def test_gateways_keep_their_tables_and_lose_the_records(site):
    for name in PROTOCOLS:
        assert await site.admin[name].create(name, 3)
        await site.log.stream(name).append(b"old", key="k")
    await site.log.trim(corfu.LATEST, timeout=30)
    await asyncio.sleep(5)
    for name in PROTOCOLS:
        client = site.admin[name]
        assert (await client.partitions(name), await client.has_records(name)) == (3, False), name
    fresh = await site.scenario.log()
    for table in ("kinesis:streams", "pulsar:topics"):
        assert await read_rows(fresh.internals, table, "raise", site.scenario.deadline())


@archive_test(idle_archive=True, unit_journal_bytes=128 << 10)
async def test_trim_frees_a_full_disk_and_keeps_the_rows(scenario):
    log, _ = await with_table(scenario)
    await fill_disk(scenario, log)
    await log.trim(corfu.LATEST)
    await asyncio.sleep(2)
    await log.append(bytes(20_000))
    assert await rows(scenario) == ROWS


def test_backup_after_a_trim_restores_the_rows_and_no_trimmed_record():
    async def write(source):
        log, tail = await with_table(source)
        await log.trim(tail)
        await source.back_up()

    async def check(restored):
        assert (await rows(restored), await read(await restored.log(), "a", "b")) == (ROWS, [])

    source = Source(idle_archive=True)
    source.play(write)
    Restored(source).play(check)


@archive_test()
async def test_workload_continues_after_a_row_is_evicted_before_its_acknowledgement(scenario):
    log, table = await scenario.archive_on(), TrimmedTable(scenario, None)
    await table.add_row(log, 60)
    units = [unit.address for unit in scenario.units]
    scenario.network.path_faults.append(PathFault(units, [log.endpoint.address], inbound=False))
    writing = asyncio.create_task(table.add_row(log, 60))
    await asyncio.sleep(1)
    await scenario.run_archive(other := await scenario.log())
    scenario.network.path_faults.clear()
    await writing
    assert scenario.faults["table rows not acknowledged"] == 1
    assert len(await other.table("kept").items()) == 2

"""Stale reads, prefixes and drops of tables in a simulated cluster."""

import asyncio

import pytest

import corfu
from corfu.errors import TableDroppedError, UnavailableError, UsageError
from corfu.formats.conditions import DROP_MARKER_KEY
from corfu.gateway.kafka import messages as m
from corfu.sequencer.state import directory, dropped_tables
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from corfu.tools.mirror.state import MirrorSpec
from tests.function_writes import unrelated
from tests.sim.archive.cluster import archive_test
from tests.sim.backup import Restored, Source
from tests.sim.mirrors import catch_up, data_of, mirror_test, promote, running

pytestmark = pytest.mark.more

cluster_test = archive_test(archivers=0)


async def restart_leader(scenario):
    (leader,) = scenario.leaders()
    leader.kill()
    await asyncio.sleep(1)
    leader.start()


async def clients_that_know(scenario, count, name="t"):
    logs = [await scenario.log() for _ in range(count)]
    for log in logs:
        await log.table(name).put("old", "secret")
        await log.table(name).get("old")
    return logs


@cluster_test
async def test_stale_reads_answer_during_an_outage_and_include_own_writes(scenario):
    log, other = await clients_that_know(scenario, 2)
    table, missing = log.table("t"), log.table("missing")
    assert await missing.get("a", stale=True) is None
    await table.put("own", "1")
    await log.transact(lambda tx: tx.delete(table, "old"))
    await log.table("unread").put("a", "1")
    for host in scenario.replicas:
        host.kill()
    for limit_s in (0.6, *[0] * 80):
        await asyncio.sleep(0.9 + limit_s)
        began = scenario.loop.time()
        assert await table.items(stale=True) == [(b"own", b"1")]
        assert await table.get("old", b"none", stale=True) == b"none"
        assert await missing.get("a", stale=True) is None
        assert scenario.loop.time() - began <= limit_s
    with pytest.raises(UnavailableError):
        await log.table("unread").get("a", stale=True, timeout=1)
    for host in scenario.replicas:
        host.start()
    await other.table("t").put("own", "2")
    await other.table("missing").put("a", "3")
    await asyncio.sleep(3)
    assert [await table.get("own", stale=True), await missing.get("a", stale=True)] == [b"2", b"3"]


@pytest.mark.rule("marker-before-drop", "dropped-id-is-refused")
@pytest.mark.parametrize("fails_over", [False, True])
@cluster_test
async def test_clients_with_the_old_id_use_the_new_table(scenario, fails_over):
    admin, reader, stale, writer, blind, scanner, lister = await clients_that_know(scenario, 7)
    await admin.table("t").drop()
    await admin.table("t").drop()
    if fails_over:
        await restart_leader(scenario)
    await asyncio.sleep(3)
    assert await lister.streams() == await stale.table("t").items(stale=True) == []
    await writer.table("t").put("a", "1")
    await blind.transact(lambda tx: tx.put(blind.table("t"), "b", "2"))
    assert await reader.table("t").items() == [(b"a", b"1"), (b"b", b"2")]
    assert await data_of(scanner, "t") == [b"1", b"2"]


@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize("is_own_drop", [False, True])
@cluster_test
async def test_transaction_that_has_read_a_dropped_table_starts_again(
    scenario, writes, is_own_drop
):
    log, other = await clients_that_know(scenario, 2)
    seen = []

    async def function(tx):
        seen.append(await tx.get(log.table("t"), "old"))
        if len(seen) == 1:
            await unrelated((log if is_own_drop else other).table("t").drop())
            await other.table("u").put("is-dropped", "yes")
        if writes:
            tx.append("out", seen[-1] or b"none")
        else:
            await log.table("u").items()
            await tx.get(log.table("u"), "is-dropped")

    await log.transact(function)
    assert seen == [b"secret", None]
    assert not writes or await data_of(log, "out") == [b"none"]


@cluster_test
async def test_watcher_continues_after_an_interrupted_drop_and_ends_at_a_drop(scenario):
    log, other = await clients_that_know(scenario, 2)
    changes = other.table("t").watch("o")
    assert await anext(changes) == (b"old", b"secret")
    await log.table("t").delete(DROP_MARKER_KEY)
    await log.table("t").put("skipped", "1")
    await log.table("t").put("old", "2")
    assert await anext(changes) == (b"old", b"2")
    waiting = asyncio.ensure_future(anext(changes))
    await log.table("t").drop()
    assert await asyncio.wait_for(waiting, 2) == (b"old", None)
    with pytest.raises(TableDroppedError):
        await anext(changes)
    assert await log.streams() == []


@pytest.mark.parametrize("has_archive", [False, True])
@archive_test()
async def test_sleeping_clients_notice_a_drop_whose_marker_is_deleted(scenario, has_archive):
    log = await (scenario.archive_on() if has_archive else scenario.log())
    reader, watcher = await clients_that_know(scenario, 2)
    changes = watcher.table("t").watch()
    await anext(changes)
    await log.table("t").drop()
    if has_archive:
        for _ in range(3):
            await scenario.run_archive(log)
        assert b"secret" not in scenario.stored_bytes()
    else:
        await log.trim(corfu.LATEST)
    assert await reader.table("t").items() == []
    assert await asyncio.wait_for(anext(changes), 5) == (b"old", None)
    await changes.aclose()


@cluster_test
async def test_drop_frees_the_name_and_the_place_in_the_limit(scenario, monkeypatch):
    monkeypatch.setitem(directory._LIMITS, directory.Kind.GUARDED, ("guarded streams", 2))
    monkeypatch.setattr(dropped_tables, "DROPPED_MAX", 1)
    log, other = await clients_that_know(scenario, 2)
    (sleeper,) = await clients_that_know(scenario, 1, "u")
    with pytest.raises(UsageError, match="guarded streams"):
        await log.table("v").create()
    await log.table("u").drop()
    await log.table("t").drop()
    await log.table("v").create()
    await other.stream("t").append(b"plain")
    assert await data_of(log, "t") == await data_of(other, "t") == [b"plain"]
    await restart_leader(scenario)
    await asyncio.sleep(61)
    await sleeper.table("u").put("new", "1")
    assert await log.table("u").items() == [(b"new", b"1")]


@cluster_test
async def test_drop_is_refused_for_streams_and_tables_of_groups(scenario):
    (log,) = await clients_that_know(scenario, 1)
    await guarded_stream(log, "events")
    with pytest.raises(UsageError, match="not a table"):
        await log.table("events").drop()
    async with log.group("g", streams=["t"]):
        with pytest.raises(UsageError, match="the group g reads"):
            await log.table("t").drop()
    assert await data_of(log, "t") == [b"secret"]


@cluster_test
async def test_dropped_queue_starts_again_for_its_earlier_worker(scenario):
    log, admin = await scenario.log(), await scenario.log()
    await log.stream("jobs").append(b"job")
    for _ in range(2):
        async with log.queue("q", streams=["jobs"]) as queue, asyncio.timeout(10):
            async for job in queue:
                job.ack()
                break
            with pytest.raises(UsageError, match="member"):
                await admin.drop_queue("q")
        await admin.drop_queue("q")
        assert await admin.guarded.list_all(scenario.deadline()) == []


@cluster_test
async def test_worker_whose_table_is_dropped_ends_with_an_error(scenario, monkeypatch):
    # The leader overlooks the group, as if the worker had joined just after the drop.
    monkeypatch.setattr(dropped_tables, "QUEUE_GROUP_SUFFIX", ".none")
    log, admin = await scenario.log(), await scenario.log()
    await log.stream("jobs").create()

    async def work():
        async with log.queue("q", streams=["jobs"]) as queue:
            await anext(queue)

    working = asyncio.create_task(work())
    await asyncio.sleep(3)
    await corfu.Table(admin.internals, "queue:q", "skip").drop()
    await admin.stream("jobs").append(b"job")
    with pytest.raises(UsageError, match="queue q was dropped"):
        await asyncio.wait_for(working, 10)


@archive_test(gateways=1, archivers=0)
async def test_kafka_topic_of_a_dropped_table_is_deleted(scenario):
    (log,) = await clients_that_know(scenario, 1)
    assert [each.name for each in (await scenario.ask(m.MetadataRequest(None))).topics] == ["t"]
    await log.table("t").drop()
    await asyncio.sleep(2)
    assert not (await scenario.ask(m.MetadataRequest(None))).topics
    request = m.CreateTopicsRequest((m.CreateTopicsRequest.Topic("t", 1, -1),), 1000)
    assert not (await scenario.ask(request)).topics[0].error_code


@pytest.mark.rule("copy-outlives-drop")
@pytest.mark.parametrize("names", [("t",), ("s", "t")])
@mirror_test(archivers=1, east_archivers=1)
async def test_mirror_keeps_a_dropped_table_until_a_new_one_replaces_it(east, west, names):
    source, target, warnings = await east.archive_on(), await west.archive_on(), []
    table, copy = source.table("t"), target.table("t")
    await source.stream("s").create()
    await table.put("first", "1")
    async with running(east, west, MirrorSpec(names, (), ""), warn=warnings.append):
        await asyncio.sleep(3)
        await table.drop()
        await table.put("second", "2")
        await asyncio.sleep(3)
        assert await copy.items() == [(b"second", b"2")]
    await table.drop()
    await source.stream("s").append(b"later")
    for _ in range(2):
        await east.run_archive(source)
    await catch_up(east, west, warn=warnings.append)
    assert any("has dropped the table t" in each for each in warnings)
    assert await copy.items() == [(b"second", b"2")]
    assert "s" not in names or await data_of(target, "s") == [b"later"]
    await table.put("third", "3")
    await catch_up(east, west)
    assert await copy.items() == [(b"third", b"3")]
    await table.drop()
    await source.stream("t").append(b"plain")
    await catch_up(east, west)
    assert await copy.items() == [(b"third", b"3")]
    with pytest.raises(UsageError, match="the mirror east writes"):
        await copy.drop()
    await promote(west)
    await copy.drop()


@pytest.mark.parametrize("is_in_first_point", [False, True])
def test_restore_has_the_table_that_had_the_name_at_its_time(is_in_first_point):
    async def write(source):
        log, times = await source.log(), []
        table = log.table("t")
        await log.table("t" if is_in_first_point else "other").put("a", "1")
        await source.back_up()
        await log.table("kept").create()
        for key in "ab":
            await table.put(key, "1")
            times.append(await source.moment())
            await table.drop()
        await log.stream("t").append(b"plain")
        await source.back_up()
        return times

    async def rows(restored):
        log = await restored.log()
        await log.table("t").put("z", "1")
        return b"".join(key for key, _ in await log.table("t").items())

    async def records(restored):
        return await data_of(await restored.log(), "t")

    source = Source(archivers=0)
    found = [Restored(source, time=time, archivers=0).play(rows) for time in source.play(write)]
    assert found == [b"az", b"bz"]
    assert Restored(source, archivers=0).play(records) == [b"plain"]

"""Removal of deleted streams, beside cached ids, follows, failovers, mirrors and backups."""

import asyncio
from functools import partial

import pytest

import corfu
from corfu.client.directory import deleted_streams
from corfu.sequencer.state.directory import HIDDEN_STREAMS, Kind
from corfu.sequencer.state.guarded_rows import readable_id
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from corfu.tools.mirror.state import MirrorSpec
from tests.sim.archive.cluster import archive_test
from tests.sim.archive.stream_removal import KEPT, remove_streams_early
from tests.sim.backup import Restored, Source
from tests.sim.kafka_admin import directory_of
from tests.sim.mirrors import catch_up, data_of, mirror_test, running

pytestmark = pytest.mark.more
both_kinds = pytest.mark.parametrize("guarded", [False, True])


@pytest.fixture(autouse=True)
def early_removal(monkeypatch):
    remove_streams_early(monkeypatch)


async def stream_of(log, name, guarded):
    return await guarded_stream(log, name) if guarded else log.stream(name)


async def append_to(log, name, data, guarded, **options):
    """Append to a stream. A missing one is created with the given kind."""
    return await (await stream_of(log, name, guarded)).append(data, **options)


async def delete(log, names, guarded):
    for name in names:
        await (await stream_of(log, name, guarded)).create()
        await log.stream(name).delete(timeout=120)


async def until_removed(scenario, name):
    for _ in range(600):
        if readable_id(directory_of(scenario), name) is None:
            return
        await asyncio.sleep(0.1)
    pytest.fail(f"{name} is not removed")


async def remove_a(scenario, log, guarded):
    await delete(log, "abc", guarded)
    await until_removed(scenario, "a")


def before_first_removal(monkeypatch, action):
    """Run an action between the archiver's read and its request. Return an event for that."""
    check, done = deleted_streams.check_unused, asyncio.Event()

    async def check_and_act(*arguments):
        is_unused = await check(*arguments)
        if not done.is_set():
            await action()
            done.set()
        return is_unused

    monkeypatch.setattr(deleted_streams, "check_unused", check_and_act)
    return done


@pytest.mark.rule("guarded-id-expires")
@archive_test()
async def test_clients_with_the_id_of_a_removed_guarded_stream_use_the_new_one(scenario):
    log = await scenario.archive_on()
    writer, other, reader = [await scenario.log() for _ in range(3)]
    for each in (writer, other, reader):
        await append_to(each, "a", b"old", True)
    await remove_a(scenario, log, True)
    assert len(directory_of(scenario).entries(Kind.HIDDEN_GUARDED)) == KEPT
    await writer.stream("a").append(b"1", unchanged_since=0)
    await other.transact(lambda tx: tx.append("a", b"2"))
    assert await data_of(reader, "a") == [b"1", b"2"]
    with pytest.raises(corfu.ChangedError):
        await log.stream("a").append(b"3", unchanged_since=0)


@pytest.mark.rule("guarded-id-expires")
@pytest.mark.parametrize("in_transaction", [False, True])
@archive_test()
async def test_guarded_stream_stays_if_written_just_before_its_removal(
    scenario, monkeypatch, in_transaction
):
    log, writer = await scenario.archive_on(), await scenario.log()

    async def append():
        assert await data_of(writer, "a") == []
        if in_transaction:
            await writer.transact(lambda tx: tx.append("a", b"new"))
        else:
            await writer.stream("a").append(b"new")

    done = before_first_removal(monkeypatch, append)
    await delete(log, "abcd", True)
    await until_removed(scenario, "b")
    assert done.is_set()
    assert await data_of(await scenario.log(), "a") == [b"new"]


@both_kinds
@pytest.mark.parametrize("role", ["leader", "archiver"])
@archive_test(archivers=3, replicas=3)
async def test_removal_continues_after_a_failover_and_keeps_a_written_stream(
    scenario, monkeypatch, role, guarded
):
    log = await scenario.archive_on()

    async def kill():
        leader = next(each for each in scenario.replicas if each.process.core.leads)
        workers = (each for each in scenario.archivers if each.process._worker_tasks)
        host = leader if role == "leader" else next(workers)
        scenario.loop.call_soon(host.kill)

    killed = before_first_removal(monkeypatch, kill)
    await delete(log, "abcde", guarded)
    await killed.wait()
    await append_to(log, "a", b"new", guarded, timeout=60)
    await until_removed(scenario, "c")
    assert directory_of(scenario).number(Kind.ARCHIVE, HIDDEN_STREAMS) == KEPT
    assert await data_of(await scenario.log(), "a") == [b"new"]


@both_kinds
@pytest.mark.parametrize("is_new_guarded", [False, True])
@archive_test()
async def test_follow_of_a_removed_stream_raises(scenario, guarded, is_new_guarded):
    log, reader = await scenario.archive_on(), await scenario.log()
    await append_to(log, "a", b"old", guarded)
    await log.stream("other").append(b"old")
    waiting, paused, other = (reader.stream(n).follow(corfu.EARLIEST) for n in ("a", "a", "other"))
    for each in (waiting, paused, other):
        assert (await anext(each)).data == b"old"
    wait = asyncio.ensure_future(anext(waiting))
    await remove_a(scenario, log, guarded)
    await append_to(log, "a", b"new", is_new_guarded)
    await log.stream("other").append(b"new")
    for each in (wait, anext(paused)):
        with pytest.raises(corfu.UsageError, match="'a' was deleted and removed"):
            await asyncio.wait_for(each, 15)
    assert (await anext(other)).data == b"new"
    assert (await anext(reader.stream("a").follow(corfu.EARLIEST))).data == b"new"


@both_kinds
@pytest.mark.parametrize("restarts", [False, True])
@mirror_test(archivers=1, east_archivers=1)
async def test_mirror_keeps_its_copy_and_continues_with_the_new_stream(
    east, west, guarded, restarts
):
    source, target = await east.archive_on(), await west.archive_on()
    spec = MirrorSpec(("a",), (), "")
    await append_to(source, "a", b"old", guarded)
    async with running(east, west, spec):
        await asyncio.sleep(2)
        await remove_a(east, source, guarded)
        await asyncio.sleep(6)
        await west.run_archive(target)
        if not restarts:
            await append_to(source, "a", b"new", guarded)
            await asyncio.sleep(2)
    if restarts:
        await catch_up(east, west)
        await asyncio.sleep(3)
        await west.run_archive(target)
        await append_to(source, "a", b"new", guarded)
        await catch_up(east, west)
    assert await data_of(target, "a") == [b"old", b"new"]


@both_kinds
@mirror_test(archivers=1, east_archivers=1)
async def test_deleted_target_of_a_mirror_keeps_its_name(east, west, guarded):
    source, target = await east.archive_on(), await west.archive_on()
    await append_to(source, "a", b"old", guarded)
    await catch_up(east, west, MirrorSpec(("a",), (), ""), deletions=True)
    async with running(east, west, None):
        await source.stream("a").delete(timeout=120)
        await asyncio.sleep(6)
        assert await target.streams() == []
        await delete(target, "bcd", guarded)
        await until_removed(west, "b")
        assert readable_id(directory_of(west), "a")
        await append_to(source, "a", b"new", guarded)
        await asyncio.sleep(2)
    assert await data_of(target, "a") == [b"new"]


@both_kinds
@pytest.mark.parametrize("is_new_guarded", [False, True])
def test_restore_gives_a_reused_name_to_the_stream_of_that_time(guarded, is_new_guarded):
    source, expected = Source(), {None: [b"new", b"newer"]}

    async def write(_):
        log = await source.archive_on(hot_s=3600, hot_bytes=1 << 30)
        await append_to(log, "a", b"old", guarded)
        await log.stream("other").append(b"x")
        await source.back_up()
        expected[(await log.stream("other").append(b"x")).offset + 1] = [b"old"]
        await log.stream("other").append(b"x")
        await remove_a(source, log, guarded)
        stream = await stream_of(await source.log(), "a", is_new_guarded)
        expected[(await stream.append(b"new")).offset + 1] = [b"new"]
        await stream.append(b"newer")
        await asyncio.sleep(3)
        await source.run_archive(log, purges=False)
        await source.back_up()

    async def check(records, restored):
        log, directory = await restored.log(), directory_of(restored)
        assert await data_of(log, "a") == records
        assert (b"a" in directory.entries(Kind.STREAM)) != (b"a" in directory.entries(Kind.GUARDED))
        ids = [directory.number(Kind.STREAM, name) for name in directory.entries(Kind.STREAM)]
        assert ids == sorted(ids)

    source.play(write)
    for offset, records in expected.items():
        Restored(source, offset=offset).play(partial(check, records))

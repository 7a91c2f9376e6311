"""The expiry of a table's rows, in a cluster and in an embedded log."""

import asyncio
from contextlib import suppress

import pytest
from msgspec.structs import replace

import corfu
from corfu.keys import Role
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.mirror.state import MirrorSpec
from corfu.transactional import expiry
from tests.sim.archive.cluster import archive_test, read
from tests.sim.backup import Restored, Source
from tests.sim.cluster import keyed_test
from tests.sim.embedded.logs import FILE_BYTES, all_bytes, embedded_test
from tests.sim.mirrors import catch_up, mirror_test, promote
from tests.sim.parity import on_both


async def keys_of(table):
    return [key for key, _ in await table.items()]


async def pause(scenario, log, *, is_paused):
    config = (await log.archive.status(scenario.deadline())).config
    new = replace(config, revision=config.revision + 1, is_paused=is_paused)
    await log.archive.configure(new, scenario.deadline())


@on_both
async def test_old_row_is_deleted_for_readers_watchers_and_transactions(place, log):
    table, other, calls = log.table("t"), log.table("other"), []
    for key in ("old", "renewed", "deleted"):
        await table.put(key, "1")
    await table.delete("deleted")
    await other.put("old", "kept")
    await table.retain(time=60)
    await asyncio.sleep(50)
    await table.put("renewed", "2")
    changes = table.watch("old")
    assert await anext(changes) == (b"old", b"1")

    async def copy(tx):
        calls.append(await tx.get(table, "old", b"missing"))
        if len(calls) == 1:
            assert await anext(changes) == (b"old", None)
        tx.put(other, "copy", calls[-1])

    await log.transact(copy, timeout=100)
    await changes.aclose()
    assert calls == [b"1", b"missing"]
    assert await keys_of(table) == [b"renewed"]
    log = await place.log()
    await asyncio.sleep(90)
    tombstones = [each.key for each in await read(log, "t") if each.data is None]
    assert tombstones == [b"deleted", b"old", b"renewed"]
    assert await keys_of(log.table("other")) == [b"copy", b"old"]


@on_both
async def test_compacted_rows_expire_and_free_their_space_until_the_limit_is_removed(place, log):
    table = log.table("t")
    await table.put("old", "1")
    await log.purge()
    await table.retain(time=10)
    await asyncio.sleep(40)
    await log.purge()
    assert [each.data for each in await read(log, "t")] == [None]
    await table.put("kept", "2")
    await table.retain()
    await asyncio.sleep(40)
    assert await keys_of(table) == [b"kept"]


@pytest.mark.rule("expiry-is-conditional")
@on_both
async def test_write_just_before_the_tombstone_wins(place, log):
    table, delete_some, written = log.table("t"), expiry._OldRows.delete_some, asyncio.Event()

    async def write_and_delete(rows):
        if not written.is_set():
            await table.put("b", "new")
            written.set()
        await delete_some(rows)

    await log.transact(lambda tx: [tx.put(table, key, "old") for key in "abc"])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(expiry._OldRows, "delete_some", write_and_delete)
        await table.retain(time=10)
        await written.wait()
        await asyncio.sleep(2)
    assert await table.items() == [(b"b", b"new")]


@pytest.mark.more
@embedded_test(file_bytes=2 << 20)
async def test_many_rows_expire_in_parts_and_once(folder, monkeypatch):
    monkeypatch.setattr(expiry, "_KEYS_MAX", 100)
    monkeypatch.setattr(expiry, "_ROWS_PER_COMMIT", 30)
    log = await folder.log()
    table, keys = log.table("t"), [b"%03d" % number + bytes(3000) for number in range(300)]
    await asyncio.gather(*(table.put(key, "old") for key in keys))
    await asyncio.sleep(20)
    await log.transact(lambda tx: [tx.put(table, key, "new") for key in keys[::50]])
    start = await log.tail()
    await table.retain(time=15)
    await asyncio.sleep(10)
    assert await keys_of(table) == keys[::50]
    assert len(await read(log, "t", start=start)) == 294


@embedded_test()
async def test_new_table_of_a_dropped_name_has_no_limit(folder):
    table = (await folder.log()).table("t")
    await table.put("row", "old")
    await table.retain(time=5)
    await table.drop()
    await table.put("row", "new")
    await asyncio.sleep(20)
    assert await keys_of(table) == [b"row"]


@pytest.mark.more
@archive_test()
async def test_rows_stay_while_deletions_are_paused(scenario):
    log = await scenario.archive_on()
    table = log.table("t")
    await table.retain(time=1)
    await pause(scenario, log, is_paused=True)
    await table.put("row", "value")
    await asyncio.sleep(40)
    assert await keys_of(table) == [b"row"]
    await pause(scenario, log, is_paused=False)
    await asyncio.sleep(10)
    assert await keys_of(table) == []


@pytest.mark.more
def test_restored_rows_stay_until_deletions_are_resumed_and_then_expire():
    async def write(source):
        table = (await source.archive_on()).table("t")
        await table.retain(time=20)
        await table.put("expired", "value")
        await asyncio.sleep(50)
        await table.put("row", "value")
        await source.back_up()

    async def check(restored):
        log = await restored.log()
        await asyncio.sleep(60)
        assert await keys_of(log.table("t")) == [b"row"]
        await pause(restored, log, is_paused=False)
        await asyncio.sleep(30)
        return await keys_of(log.table("t"))

    source = Source()
    source.play(write)
    assert Restored(source, archivers=1).play(check) == []


@pytest.mark.more
@mirror_test(archivers=1, east_archivers=1)
async def test_copy_gets_the_deletions_of_its_source_and_expires_after_its_promotion(east, west):
    table, copy = [(await each.archive_on(hot_s=3600)).table("t") for each in (east, west)]
    await table.put("first", "value")
    await table.retain(time=10)
    assert await catch_up(east, west, MirrorSpec(("t",), (), "")) == []
    await asyncio.sleep(40)
    assert (await keys_of(table), await keys_of(copy)) == ([], [b"first"])
    await table.put("second", "value")
    await catch_up(east, west)
    assert await keys_of(copy) == [b"second"]
    await promote(west)
    await asyncio.sleep(40)
    assert await keys_of(copy) == []


@pytest.mark.more
@archive_test(sequencer=SequencerSettings(enable_all_features=False))
async def test_limit_is_refused_until_the_cluster_is_upgraded(scenario, monkeypatch):
    log = await scenario.archive_on()
    with pytest.raises(corfu.UsageError, match="first run corfu sequencer upgrade"):
        await log.table("t").retain(time=10)
    assert await log.streams() == []
    monkeypatch.setattr(log.directory, "is_upgraded", lambda _: asyncio.sleep(0, True))
    with pytest.raises(corfu.UsageError, match="is a table"):
        await log.table("t").retain(time=10)


@pytest.mark.more
@archive_test(archivers=0)
async def test_limit_without_an_archive_is_refused_and_creates_no_table(scenario):
    log = await scenario.log()
    with pytest.raises(corfu.UsageError, match="archive"):
        await log.table("t").retain(time=10)
    assert await log.streams() == []


@pytest.mark.parametrize("role", [Role.READER, Role.WRITER])
@keyed_test()
async def test_limit_needs_an_admin_key_and_otherwise_creates_no_table(world, role):
    key = await world.create("app", role)
    world.client_key = lambda _role: key
    log = await world.client(role=role)[0].open()
    with pytest.raises(corfu.AccessError, match="what a stream or table keeps takes an admin's"):
        await log.table("t").retain(time=10)
    assert await log.streams() == []


@pytest.mark.parametrize("stream", [None, "t"])
@embedded_test()
async def test_embedded_purge_removes_the_rows_that_have_just_expired(folder, stream):
    log = await folder.log()
    table = log.table("t")
    await table.retain(time=100)
    await table.put("old", "secret")
    await asyncio.sleep(50)
    await table.put("young", "value")
    await asyncio.sleep(50.01)
    assert await keys_of(table) == [b"old", b"young"]
    await log.purge(stream)
    assert await keys_of(table) == [b"young"]
    assert b"secret" not in all_bytes(folder.disk)


@embedded_test()
async def test_embedded_purge_fails_only_for_a_table_whose_rows_cannot_expire(folder):
    log = await folder.log()
    table, other = log.table("t"), log.stream("other")
    await table.retain(time=10)
    await table.put("trimmed", "value")
    await log.trim(corfu.LATEST, force=True)
    await table.put("old", "value")
    await asyncio.sleep(20)
    await other.append(b"ada-secret", key="ada")
    await other.erase_key("ada", purge=True)
    await other.append(b"bob-secret")
    await other.delete()
    with pytest.raises(corfu.TrimmedError):
        await log.purge()
    assert b"ada-secret" not in all_bytes(folder.disk)
    assert b"bob-secret" not in all_bytes(folder.disk)


@pytest.mark.more
@embedded_test()
async def test_embedded_purge_frees_a_full_disk_before_it_expires_rows(folder):
    folder.disk.capacity_bytes = 24 * FILE_BYTES
    log = await folder.log()
    table, bulk = log.table("t"), log.stream("bulk")
    await table.retain(time=20)
    await table.put("old", "secret")
    for size in (10_000, 1):
        with suppress(corfu.NotAppendedError):
            while True:
                await bulk.append(bytes(size), timeout=2)
    await asyncio.sleep(30)
    assert await keys_of(table) == [b"old"]
    await bulk.delete()
    await log.purge()
    assert b"secret" not in all_bytes(folder.disk)


@pytest.mark.parametrize("time", [0, -1, "1d", float("inf")])
@embedded_test()
async def test_invalid_limit_is_refused(folder, time):
    with pytest.raises(corfu.UsageError, match="time"):
        await (await folder.log()).table("t").retain(time=time)

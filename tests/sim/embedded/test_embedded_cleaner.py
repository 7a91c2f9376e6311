"""The embedded log's cleaner: disk space, memory, damage, and folders of earlier versions."""

import asyncio
import errno
from contextlib import aclosing, suppress

import pytest

import corfu
from corfu.embedded.segment import BLOCK_ROWS_MAX
from corfu.formats.compression import EntryCodec
from tests.sim.archive.cluster import dictionary_client, fill, read
from tests.sim.embedded.logs import FILE_BYTES, all_bytes, embedded_test


def version(folder):
    return folder.disk.read("identity", 9, 1)[0]


def flip(disk, name, position):
    position %= disk.size(name)
    disk.write(name, position, bytes([disk.read(name, position, 1)[0] ^ 1]))


async def overwrite(log, count):
    rows = {}
    for number in range(count):
        key = b"%d" % (number % 5)
        rows[key] = b"%5000d" % number
        await log.table("t").put(key, rows[key])
    return sorted(rows.items())


@pytest.mark.more
@embedded_test()
async def test_overwritten_table_keeps_its_rows_in_bounded_disk_and_memory(folder):
    log = await folder.log()
    await log.table("quiet").put("row", "first")
    for _ in range(10):
        rows = await overwrite(log, 60)
        assert folder.size() < 12 * FILE_BYTES
    assert len(list(log.internals.backend._context.store._store.index.items(0))) < 100
    log = await folder.log()
    assert await log.table("t").items() == rows
    assert await log.table("quiet").get("row") == b"first"


@pytest.mark.more
@embedded_test()
async def test_short_lived_programs_free_space(folder):
    for _ in range(30):
        await overwrite(await folder.log(), 5)
    assert folder.size() < 8 * FILE_BYTES


@pytest.mark.more
@embedded_test()
async def test_queue_with_a_retention_levels_off(folder):
    log, sizes = await folder.log(), []
    await log.stream("jobs").create()
    await log.stream("jobs").retain(time=5)
    async with log.queue("q", streams=["jobs"]) as queue:
        jobs = aiter(queue)
        for number in range(400):
            await log.stream("jobs").append(b"%2000d" % number)
            job = await anext(jobs)
            assert int(job.data) == number
            job.ack()
            await asyncio.sleep(2)
            sizes.append(sum(map(folder.disk.size, folder.segments())))
    assert 0 < max(sizes[200:]) < 1.2 * max(sizes[:200]) < 2 * FILE_BYTES
    assert folder.size() < 8 * FILE_BYTES


@embedded_test()
async def test_plain_log_copies_nothing_and_keeps_its_format(folder):
    log = await folder.log()
    for _ in range(60):
        await log.stream("s").append(bytes(5000), key="k")
    await log.trim(10)
    await folder.log()
    assert (folder.segments(), version(folder)) == ([], 2)


@pytest.mark.more
@embedded_test()
async def test_earlier_folder_is_cleaned_only_on_request(folder):
    await folder.log()
    folder.disk.remove("manifest")
    rows = await overwrite(await folder.log(), 200)
    log = await folder.log()
    assert (len(await read(log, "t")), version(folder)) == (200, 2)
    await log.table("t").retain()
    await asyncio.sleep(5)
    assert folder.size() < 8 * FILE_BYTES
    assert (await log.table("t").items(), version(folder)) == (rows, 3)


@pytest.mark.more
@pytest.mark.parametrize("has_table", [False, True])
@embedded_test()
async def test_deletion_frees_a_full_disk(folder, has_table):
    folder.disk.capacity_bytes = 16 * FILE_BYTES
    log, kept = await folder.log(), []
    rows = await overwrite(log, 5 * has_table)
    for _ in range(3):
        before = len(kept)
        with suppress(corfu.NotAppendedError):
            while True:
                await log.stream("bulk").append(bytes(10_000))
                kept.append(await log.stream("kept").append(bytes(100)))
        assert len(kept) - before > 40
        await log.stream("bulk").delete()
    log = await folder.log()
    assert [each.position for each in await read(log, "kept")] == kept
    assert await log.table("t").items() == rows


@pytest.mark.more
@embedded_test()
async def test_appends_slow_down_for_a_cleaner_that_is_behind(folder):
    log = await folder.log()
    stream, fetch = log.stream("s"), folder.worker.fetch
    await stream.create()
    await stream.retain(compact=True)
    folder.worker.fetch = lambda *args, **_: folder.loop.call_later(0.2, fetch, *args)
    for _ in range(200):
        await stream.append(bytes(20_000), key="k")
        assert folder.size() < 14 * FILE_BYTES


@pytest.mark.more
@embedded_test()
async def test_transactions_and_readers_are_correct_during_cleaning(folder):
    log = await folder.log()
    table, events, positions = log.table("t"), log.stream("events"), []
    await events.create()

    async def transfer(tx):
        for key, change in zip(folder.rng.sample("abcde", 2), (1, -1), strict=True):
            tx.put(table, key, b"%2000d" % (int(await tx.get(table, key) or 0) + change))

    async def write():
        for _ in range(60):
            await log.transact(transfer)
            positions.append(await events.append("event"))

    writers = asyncio.gather(write(), write())
    while not writers.done():
        assert sum(int(value) for _, value in await table.items()) == 0
        known = sorted(positions)
        assert [each.position for each in await read(log, "events")][: len(known)] == known
        await asyncio.sleep(0.02)
    await writers
    assert len(await read(log, "t")) < 200


@embedded_test()
async def test_paused_watcher_learns_of_a_deletion_whose_tombstone_is_gone(folder):
    log = await folder.log()
    table = log.table("t")
    await table.put("row", "value")
    async with aclosing(table.watch()) as changes:
        assert (await anext(changes)).value == b"value"
        await table.delete("row")
        await log.purge()
        await asyncio.sleep(100_000)
        assert await read(log, "t") == []
        assert (await asyncio.wait_for(anext(changes), 5)).value is None


@embedded_test()
async def test_paused_scan_extends_its_end_after_compaction_and_notices_a_trim(folder):
    log = await folder.log()
    stream, keys = log.stream("s"), [b"%d" % number for number in range(8)]
    for key in keys:
        await stream.append(bytes(40_000), key=key)
    first, second = stream.scan(), stream.scan()
    assert (await anext(first)).key == (await anext(second)).key == keys[0]
    await stream.append("newer", key=keys[-1])
    await stream.retain(compact=True)
    await log.purge()
    assert [each.key async for each in first] == keys[1:]
    await stream.trim(6, force=True)
    with pytest.raises(corfu.TrimmedError):
        await anext(second)


@pytest.mark.more
@embedded_test(file_bytes=1 << 20)
async def test_reads_of_a_segment_use_its_index(folder):
    log, sizes = await folder.log(), []
    for number in range(900):
        await log.stream("ab"[number % 3 == 0]).append(b"%300d" % number, key=f"k{number % 800}")
    records = await read(log, "a")
    await log.purge()
    assert await read(log, "a") == records
    fetch = folder.worker.fetch
    folder.worker.fetch = lambda *args: (sizes.append(args[2]), fetch(*args))
    assert int((await log.stream("a").last(key="k2")).data) == 802
    assert await log.stream("a").last(key="absent") is None
    assert sum(sizes) < folder.disk.size(*folder.segments()) // 2
    assert [int(each.data) async for each in log.stream("a").scan(key="k2")] == [2, 802]


@pytest.mark.more
@embedded_test()
async def test_compaction_of_too_many_keys_takes_several_passes(folder, monkeypatch):
    monkeypatch.setattr("corfu.embedded.compaction._KEYS_MAX", 10)
    log = await folder.log()
    for number in range(400):
        await log.table("t").put(f"{number % 150:40}", str(number))
    await log.purge()
    assert [int(each.data) for each in await read(log, "t")] == list(range(250, 400))


@pytest.mark.parametrize("end", [3, 13])
@embedded_test()
async def test_forced_trim_of_segments_or_journal_survives_reopening(folder, end):
    log = await folder.log()
    await fill(log, 3)
    await log.purge()
    records = await fill(log, 3)
    await log.trim(end, force=True)
    log = await folder.log()
    assert await log.trim(0) == end
    assert await read(log, "a", "b") == [each for each in records if each.position.offset >= end]


@pytest.mark.parametrize("fault", ["block", "file"])
@embedded_test()
async def test_damaged_segment_is_a_loss_even_after_a_rewrite(folder, fault):
    log = await folder.log()
    await fill(log, 5)
    await log.purge()
    (name,) = folder.segments()
    later = await log.stream("a").append("later")
    flip(folder.disk, name, 100) if fault == "block" else folder.disk.remove(name)
    for _ in range(2):
        log = await folder.log()
        for call in (read(log, "a"), log.read(7), log.stream("a").last(key="k1")):
            with pytest.raises(corfu.LostError):
                await call
        assert [each.position async for each in log.stream("a").scan(on_lost="skip")] == [later]
        await log.stream("b").erase_key("k1", purge=True)
        assert name not in folder.segments()


@pytest.mark.more
@pytest.mark.parametrize(
    ("size", "others"),
    [(10, [bytes(70_000)] * 3), (60_000, [b"b"] * 2 * BLOCK_ROWS_MAX)],
    ids=["indexed", "dense"],
)
@embedded_test(file_bytes=8 << 20)
async def test_damaged_block_does_not_affect_a_stream_without_rows_in_it(folder, size, others):
    log = await folder.log()
    written = [await log.stream("a").append(bytes(size)) for _ in range(50)]
    between = [await log.stream("b").append(data) for data in others]
    written.append(await log.stream("a").append(b"last"))
    await log.purge()
    (segment,) = log.internals.backend._catalog.segments
    middle = between[len(between) // 2].offset
    (number,) = segment.blocks_between(middle, middle + 1)
    flip(folder.disk, segment.file.name, segment.block(number).position)
    assert [each.position async for each in log.stream("a").scan()] == written
    with pytest.raises(corfu.LostError):
        await read(log, "b")


@embedded_test()
async def test_manifest_footer_and_index_each_survive_a_damaged_byte(folder):
    log = await folder.log()
    records = await fill(log, 5)
    await log.purge()
    (segment,) = log.internals.backend._catalog.segments
    await log.close()
    for place in (
        ("manifest", 20),
        (segment.file.name, -1),
        (segment.file.name, segment.page(0)[0]),
    ):
        flip(folder.disk, *place)
    assert await read(await folder.log(), "a", "b") == records
    folder.disk.remove("manifest")
    with pytest.raises(corfu.CorruptionError, match=r"manifest.*is missing"):
        await folder.log()


@pytest.mark.parametrize("operation", ["read", "write", "sync", "rename", "remove"])
@embedded_test()
async def test_disk_error_fails_a_purge_and_loses_nothing(folder, operation):
    log = await folder.log()
    await fill(log, 5)
    await log.purge()
    records = await read(log, "a")

    def fail(doing, name):
        if doing == operation and name.startswith(("segment", "manifest")):
            raise OSError(errno.EIO, "injected")

    await log.stream("b").erase_key("k1")
    folder.disk.before_operation, fetch = fail, folder.worker.fetch
    if operation == "read":
        folder.worker.fetch = lambda _name, _position, _length, done, **_: done(None)
    with pytest.raises(corfu.UnavailableError, match="purge"):
        await log.purge()
    folder.disk.before_operation, folder.worker.fetch = None, fetch
    await log.purge()
    assert b"secret00001" not in all_bytes(folder.disk)
    assert await read(await folder.log(), "a") == records


@embedded_test()
async def test_entry_without_its_dictionary_holds_back_tombstones_and_fails_erasure(folder):
    codec = EntryCodec(dictionary_client().compression)
    await (await folder.log(codec)).table("t").put("row", "ab" * 500)
    log = await folder.log()
    await log.table("t").delete("row")
    for call in (log.purge, log.purge, lambda: log.table("t").erase_key("row")):
        with pytest.raises(corfu.MissingCodecError):
            await call()
        await asyncio.sleep(2 * 86_400)
    log = await folder.log(codec)
    await log.purge()
    assert {each.data for each in await read(log, "t")} == {None}


@pytest.mark.parametrize("is_trimmed", [False, True])
@pytest.mark.parametrize("closes", [False, True])
@embedded_test()
async def test_erased_value_leaves_every_file_without_a_purge(folder, closes, is_trimmed):
    log = folder.open()
    first = await log.stream("a").append(b"personal-data", key="ann")
    await log.stream("a").append(b"kept" * 100, key="bob")
    if is_trimmed:
        await log.stream("a").trim(first.offset + 1)
    await log.stream("a").erase_key("ann")
    await (log.close() if closes else asyncio.sleep(70))
    assert b"personal-data" not in all_bytes(folder.disk)

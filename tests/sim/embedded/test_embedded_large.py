"""Large appends in an embedded log."""

import asyncio
import random

import pytest

import corfu
import corfu.sync
from corfu.errors import JunkError, LostError, MissingCodecError, NotAppendedError, UsageError
from corfu.formats.compression import EntryCodec
from corfu.formats.large import LARGE_BYTES_MAX
from corfu.tools.lab.sim.machine.disk import SimDisk
from tests.atomic_appends import check_readers, check_refusals, contents, keyed_records, scanned
from tests.sim.archive.cluster import dictionary_client
from tests.sim.embedded.logs import Folder, all_bytes, embedded_test

BIG = random.Random(0).randbytes(1_100_000)
FILE_BYTES = 256 << 10

large_test = embedded_test(file_bytes=FILE_BYTES)


async def data_of(source, **options):
    return [record.data async for record in source.scan(**options)]


async def begin_append(log, name="a"):
    """Return the task of a large append of which only some parts are in the journal."""
    store = log.internals.backend._context.store
    task, first = asyncio.create_task(log.stream(name).append(BIG)), store.next
    while store.durable_until < first + 2:  # noqa: ASYNC110
        await asyncio.sleep(1e-5)
    assert await log.tail() == first
    return task


@large_test
async def test_records_read_alike_from_the_cache_the_journal_and_segments(folder):
    log = await folder.log()
    a, values = log.stream("a"), [b"first", BIG, b"last"]
    positions = [await each for each in [a.submit(v, key=v[:4]) for v in values]]
    await log.append_many([log.stream(name).record(BIG[:600_000]) for name in "bc"])
    for step in ("cache", "journal", "segments"):
        a = log.stream("a")
        assert await data_of(log) == [*values, *[BIG[:600_000]] * 2]
        assert await data_of(a) == values
        assert await data_of(a, key=BIG[:4]) == [BIG]
        assert (await log.read(positions[1])).data == (await a.last(key=BIG[:4])).data == BIG
        assert (await a.last(key="firs")).position == positions[0]
        assert await log.seek((await a.last()).time) == positions[2].offset
        if step == "journal":
            with pytest.raises(JunkError):
                await log.read(positions[1].offset + 1)
            await log.purge()
            assert folder.segments()
        log = await folder.log()


@pytest.mark.more
@large_test
async def test_compaction_erasure_and_trims_remove_the_parts(folder):
    log = await folder.log()
    table, a = log.table("t"), log.stream("a")
    await table.put("row", b"replaced" + BIG)
    await log.transact(lambda tx: tx.put(table, "row", BIG))
    await a.append(BIG + b"trimmed!")
    position = await a.append(BIG, key="kept")
    await a.append(BIG + b"erased!", key="erased")
    await log.trim(position.offset)
    await a.erase_key("erased")
    task = await begin_append(log)
    await log.purge()
    await task
    stored = all_bytes(folder.disk)
    assert not any(each in stored for each in (b"replaced" + BIG[:4], b"trimmed!", b"erased!"))
    log = await folder.log()
    assert await log.table("t").get("row") == BIG
    assert await data_of(log.stream("a")) == [BIG, BIG]


@pytest.mark.parametrize("is_moved", [False, True])
@large_test
async def test_read_by_key_skips_the_large_records_of_other_keys(folder, is_moved):
    log = await folder.log()
    for key, data in (("small", b"1"), ("big", BIG), ("small", b"2")):
        await log.stream("a").append(data, key=key)
    if is_moved:
        await log.purge()
    log, lengths = await folder.log(), []
    fetch = folder.worker.fetch
    folder.worker.fetch = lambda *args: (lengths.append(args[2]), fetch(*args))
    assert await data_of(log.stream("a"), key="small") == [b"1", b"2"]
    assert sum(lengths) < len(BIG) // 2


@large_test
async def test_cancelled_append_is_skipped_and_close_waits_for_a_submitted_one(folder):
    log = await folder.log()
    (await begin_append(log)).cancel()
    for data in (BIG[::-1], b"small"):
        log.stream("a").submit(data)
    for _ in range(2):
        log = await folder.log()
        assert await data_of(log) == [BIG[::-1], b"small"]
        await log.purge()


@pytest.mark.more
@pytest.mark.parametrize("seed", range(30))
def test_append_is_whole_or_absent_after_a_crash(seed):
    folder = Folder(file_bytes=FILE_BYTES, seed=seed)

    async def steps():
        log = await folder.log()
        store, task = log.internals.backend._context.store, await begin_append(log)
        while store.next < 2 * seed and not task.done():  # noqa: ASYNC110
            await asyncio.sleep(1e-5)
        await asyncio.sleep(folder.rng.uniform(0, 0.002))
        return task.done()

    is_acknowledged = folder.loop.run(steps())
    folder.worker.stop()
    folder.loop.close()
    folder.disk.power_cut(folder.rng)

    async def recover(folder):
        log = await folder.log()
        kept = await data_of(log, on_lost="skip")
        assert kept == [BIG] or not (kept or is_acknowledged)
        await log.stream("a").append(BIG[::-1])
        for _ in range(2):
            log = await folder.log()
            assert await data_of(log, on_lost="skip") == [*kept, BIG[::-1]]
            await log.purge()

    Folder(folder.disk, file_bytes=FILE_BYTES).play(recover)


def test_trim_frees_the_parts_of_an_append_that_has_filled_the_disk():
    async def steps(folder):
        log = await folder.log()
        with pytest.raises(NotAppendedError):
            await log.stream("a").append(3 * BIG, timeout=5)
        assert await data_of(log) == []
        await log.trim(corfu.LATEST)
        await log.stream("a").append(BIG)
        assert await data_of(log) == [BIG]

    Folder(SimDisk(capacity_bytes=3 << 20), file_bytes=FILE_BYTES).play(steps)


@large_test
async def test_damaged_part_loses_the_whole_append(folder):
    log, disk = await folder.log(), folder.disk
    await log.stream("a").append_many([BIG, b"lost too"])
    await log.stream("a").append(b"small")
    log = await folder.log()
    for name in disk.names():
        if (at := disk.read(name, 0, disk.size(name)).find(BIG[500_000:500_020])) >= 0:
            disk.write(name, at, b"damage")
    with pytest.raises(LostError):
        await data_of(log.stream("a"))
    assert await data_of(log.stream("a"), on_lost="skip") == [b"small"]


@large_test
async def test_compressed_record_survives_a_move_without_its_dictionary(folder):
    codec, data = EntryCodec(dictionary_client().compression), b"text" * 300_000
    await (await folder.log(codec)).stream("a").append(data, key="k")
    log = await folder.log()
    await log.purge()
    with pytest.raises(MissingCodecError):
        await data_of(log.stream("a"))
    assert 0 < sum(map(folder.disk.size, folder.segments())) < len(data) // 10
    assert await data_of((await folder.log(codec)).stream("a"), key="k") == [data]


@pytest.mark.more
def test_blocking_log_takes_16_mib_and_no_more(tmp_path):
    values = [b"first", bytes(LARGE_BYTES_MAX), b"last"]
    with corfu.sync.local(tmp_path, file_bytes=4 << 20) as log:
        for data in values:
            log.stream("a").submit(data)
        log.append(b"waits for them")
    with corfu.sync.local(tmp_path) as log:
        assert [record.data for record in log.stream("a").scan()] == values
        with pytest.raises(UsageError, match="16,777,216 bytes of data"):
            log.stream("a").append(bytes(LARGE_BYTES_MAX + 1))


@pytest.mark.more
@pytest.mark.parametrize("count", [2000, 100_000])
@embedded_test(file_bytes=2 << 20)
async def test_many_keyed_records_are_one_append_in_the_journal_and_in_segments(folder, count):
    log = await folder.log()
    records = keyed_records(log, count, "ab")
    positions = await log.append_many(records)
    log = await folder.log()
    await check_readers(log, records, positions)
    await log.purge()
    assert folder.segments()
    await check_readers(await folder.log(), records, positions)


@pytest.mark.more
@large_test
async def test_erasure_removes_one_record_of_an_extended_append(folder):
    log = await folder.log()
    records = keyed_records(log, 5000, "ab")
    await log.append_many(records)
    erased = records.pop(1)
    await log.stream("b").erase_key(erased.key, purge=True)
    log = await folder.log()
    assert contents(await scanned(log, "ab")) == contents(records)
    assert (await log.stream("a").last(key=records[1].key)).data == records[1].data
    assert erased.key not in all_bytes(folder.disk)


@pytest.mark.more
@large_test
async def test_records_without_a_stream_are_one_append_within_the_limits(folder):
    log, values = await folder.log(), [BIG[:600_000], b"", BIG[-600_000:]]
    await check_refusals(log)
    assert await log.append_many(values) == [(0, index) for index in range(3)]
    log = await folder.log()
    assert await data_of(log) == values
    await log.purge()
    assert await data_of(await folder.log()) == values

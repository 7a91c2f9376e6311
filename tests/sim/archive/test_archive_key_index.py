"""Reads by key from the archive, and the life cycle of its key indexes."""

import asyncio
import random

import pytest

from corfu.archiver.files.manifest import key_index_name
from corfu.archiver.reads import indexed_reads
from corfu.archiver.stores.store import StoreError
from corfu.client.settings import ClientSettings
from corfu.errors import ArchiveFileError, LostError
from corfu.formats.archive_filter import ArchiveFilter
from corfu.formats.batches import Codec
from corfu.formats.compression import Compression
from corfu.formats.filters import key_filter
from corfu.tools.lab.sim.machine.disk import SimDisk
from tests.sim.archive.cluster import archive_test, fill, read
from tests.sim.archive_store import bucket_test, data_of
from tests.sim.archived_topics import produce

pytestmark = [pytest.mark.more, pytest.mark.rule("key-index-is-derived")]

UNMERGED = {"merge_files": 50}


async def compare_with_full_scan(log, *streams):
    for name in streams:
        records, stream = await read(log, name), log.stream(name)
        assert await stream.last() == records[-1]
        for key in sorted({b"absent", *(each.key for each in records)} - {None}):
            own = [each for each in records if each.key == key]
            assert [each async for each in stream.scan(key=key)] == own
            assert await stream.last(key=key) == (own[-1] if own else None)


def indexes_in(names):
    """Return the names of the indexes, after checking that they are those of the data files."""
    found = {name for name in names if name.endswith(".keys")}
    assert found == {key_index_name(name) for name in names if name.endswith(".data")}
    return sorted(found)


def unindexed_reads(scenario):
    return sum(host.process.archive.key_cache.scanned_files for host in scenario.archivers)


async def add_unrelated_file(scenario, log):
    orders = log.stream("orders")
    for n in range(10):
        await orders.append_many([orders.record(bytes(99), key=f"{n}-{i}") for i in range(50)])
        await log.stream("bulk").append(bytes(5000), key="wanted")
    await scenario.run_archive(log)


@bucket_test(archiver=UNMERGED)
async def test_requests_to_the_store_do_not_grow_with_unrelated_data(scenario):
    log, bucket, counts = await scenario.bucket_on(), scenario.bucket, []
    await log.stream("quiet").append(b"q")
    await log.stream("orders").append(b"o", key="wanted")
    for files in (1, 9):
        for _ in range(files):
            await add_unrelated_file(scenario, log)
        await scenario.restart_archivers()
        bucket.reads = []
        assert await data_of(log, "quiet") == [b"q"]
        assert await data_of(log, "orders", key="wanted") == [b"o"]
        assert (await log.stream("orders").last(key="wanted")).data == b"o"
        assert await log.stream("orders").last(key="absent") is None
        counts.append(len(bucket.reads))
    assert counts == [2, 2]


@pytest.mark.parametrize("key", [None, "k"])
@bucket_test(archiver=UNMERGED | {"key_index_bytes": 0})
async def test_records_in_many_files_are_read_concurrently_without_a_cache(scenario, key):
    log = await scenario.bucket_on()
    for _ in range(12):
        await log.stream("quiet").append(b"q", key="k")
        await scenario.run_archive(log)
    await scenario.restart_archivers()
    assert not scenario.archivers[0].process.archive.key_cache.blooms
    scenario.bucket.latency_s = 0.03
    async with asyncio.timeout(10 * 0.03):
        assert await data_of(log, "quiet", key=key) == [b"q"] * 12


@bucket_test(archiver=UNMERGED)
async def test_find_last_returns_the_last_match_of_each_range(scenario):
    log, rng = await scenario.bucket_on(), random.Random(1)
    for _ in range(6):
        await fill(log, rounds=4, size=1500)
        await scenario.run_archive(log)
    records, backend, tail = await read(log, "a"), log.internals.backend, await log.tail()
    streams = await backend.stream_ids(["a"], scenario.deadline(), create=False)
    for key in [None, b"k1", b"gone2", b"absent"] * 15:
        start, end = sorted(rng.sample(range(tail + 1), 2))
        offsets = [r.position.offset for r in records if key in (None, r.key)]
        only = key_filter(streams, key and [key])
        hint = await backend.find_last(only, start, end, scenario.deadline())
        assert hint == max([start, *(each for each in offsets if each < end)])


@archive_test(archivers=2)
async def test_each_folder_has_exactly_the_indexes_of_its_files(scenario):
    log = await scenario.archive_on()
    await fill(log, rounds=6)
    for change in (log.tail, lambda: log.stream("a").retain(compact=True), log.stream("b").delete):
        await change()
        await scenario.run_archive(log)
        await compare_with_full_scan(log, "a")
        assert all(indexes_in(host.disk.names()) for host in scenario.archivers)
    assert unindexed_reads(scenario) == 0
    (host := scenario.archivers[1]).kill()
    host.disk = SimDisk()
    host.start()
    await asyncio.sleep(10)
    assert indexes_in(host.disk.names())


@pytest.mark.parametrize("fault", ["missing", "truncated", "swapped", "last byte"])
@bucket_test(archivers=2, archiver=UNMERGED)
async def test_unusable_index_changes_no_result_and_is_rebuilt(scenario, fault):
    log, objects = await scenario.bucket_on(), scenario.bucket.objects
    for rounds in (3, 2):
        await fill(log, rounds)
        await scenario.run_archive(log)
    *_, other, name = names = indexes_in(objects)
    intact = objects.pop(name)
    if fault != "missing":
        flipped = intact[:-1] + bytes([intact[-1] ^ 1])
        objects[name] = {"truncated": intact[:-9], "swapped": objects[other]}.get(fault, flipped)
    await scenario.restart_archivers(0)
    await compare_with_full_scan(log, "a", "b")
    # Until an archiver has listed the store, it also counts the indexes that no read has opened.
    await asyncio.sleep(1)
    assert (await log.archive.usage(scenario.deadline())).unindexed_files == 1
    await asyncio.sleep(35)
    assert objects[name] == intact
    usage, before = await log.archive.usage(scenario.deadline()), unindexed_reads(scenario)
    assert usage.unindexed_files == 0
    assert usage.key_index_bytes == sum(len(objects[each]) for each in names)
    await compare_with_full_scan(log, "a", "b")
    assert unindexed_reads(scenario) == before > 0


@bucket_test()
async def test_index_that_cannot_be_stored_does_not_stop_the_archive(scenario):
    log, bucket = await scenario.bucket_on(), scenario.bucket
    put = bucket.put

    async def refuse_indexes(name, data, **options):
        if name.endswith(".keys"):
            raise StoreError("the store is full")
        await put(name, data, **options)

    bucket.put = refuse_indexes
    await fill(log, rounds=2)
    await scenario.run_archive(log)
    await compare_with_full_scan(log, "a")
    bucket.put = put
    await asyncio.sleep(35)
    assert indexes_in(bucket.objects)


@bucket_test()
async def test_key_of_a_missing_or_abandoned_file_is_an_error(scenario):
    log = await scenario.bucket_on()
    for data in (b"old", b"secret"):
        await (stream := log.stream("s")).append(data, key="k")
        await scenario.run_archive(log)
    (name,) = scenario.bucket.with_bytes(b"secret")
    del scenario.bucket.objects[name]
    await scenario.restart_archivers()
    for error in (ArchiveFileError, LostError):
        if error is LostError:
            await log.archive.abandon(name, scenario.deadline())
            await asyncio.sleep(10)
        with pytest.raises(error):
            await data_of(log, "s", key="k", timeout=2)
        with pytest.raises(error):
            await stream.last(key="k", timeout=2)
    assert key_index_name(name) not in indexes_in(scenario.bucket.objects)


@bucket_test(gateways=1, client=ClientSettings(compression=Compression("zstd")))
async def test_kafka_batches_and_large_and_compressed_entries_are_indexed(scenario):
    log = await scenario.bucket_on()
    await scenario.create("t", 2)
    for codec in Codec:
        rows = [(key, b"v" * 50, 1000) for key in (b"k%d" % codec, b"", None)]
        await produce(scenario, *rows, partition=codec % 2, codec=codec)
    stream = log.stream("t")
    await stream.append_many([stream.record(bytes(500), key=f"k{n % 7}") for n in range(200)])
    await stream.append(random.Random(1).randbytes(1_200_000), key="large")
    await scenario.run_archive(log)
    await compare_with_full_scan(log, "t")
    await scenario.restart_archivers()
    scenario.bucket.reads = []
    assert await data_of(log, "t", key="absent") == scenario.bucket.reads == []


@pytest.mark.parametrize("limit", ["_ROWS_MAX", "_LOOKUP_S", "an archiver without indexes"])
@bucket_test(archiver=UNMERGED)
async def test_lookups_that_end_early_or_ignore_keys_change_no_result(scenario, monkeypatch, limit):
    if limit.startswith("_"):
        monkeypatch.setattr(indexed_reads, limit, 0)
    else:
        # Earlier versions take all numbers of the filter for stream ids.
        monkeypatch.setattr(ArchiveFilter, "decode", ArchiveFilter)
    log = await scenario.bucket_on()
    for n in range(7):
        await fill(log, rounds=1 + n % 3)
        await scenario.run_archive(log)
    await compare_with_full_scan(log, "a")


@bucket_test(archiver={"file_bytes": 5000, **UNMERGED})
async def test_files_that_were_cut_with_a_backlog_are_indexed_later(scenario):
    log, objects = await scenario.bucket_on(), scenario.bucket.objects
    scenario.archivers[0].kill()
    await fill(log, rounds=8, size=1000)
    await asyncio.sleep(10)
    await scenario.restart_archivers(3)
    assert (await log.archive.usage(scenario.deadline())).unindexed_files > 2
    await asyncio.sleep(10)
    assert indexes_in(objects)

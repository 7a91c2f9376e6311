"""The cost of an old backup, and the lists that its indexes share."""

import asyncio
import random
import tracemalloc

import pytest
from msgspec.structs import replace

from corfu.messages import StoredFile
from corfu.tools.backup import cleanup, coverage
from corfu.tools.backup.catalog import read_catalog, verify
from corfu.tools.backup.file_lists import IndexEncoder
from corfu.tools.backup.files import PREFIX, EntryFile, Index, encode_index
from tests.sim.backup import Source, ignore
from tests.sim.harness import as_test

backup_test = as_test(lambda test_body: Source(archivers=0).play(test_body))


def entry_files(count):
    digests = map(random.Random(1).getrandbits, [64] * count)
    return tuple(
        EntryFile(StoredFile(f"{PREFIX}{0:016}-{n}-{digest:016x}.entries", 9, digest), n, n + 1)
        for n, digest in enumerate(digests)
    )


def names_of(source, suffix):
    return sorted(name for name in source.store.objects if name.endswith(suffix))


def record_reads(source):
    get, names = source.store.get, []

    async def recorded(name, *arguments, **options):
        names.append(name)
        return await get(name, *arguments, **options)

    source.store.get = recorded
    return names


async def add_points(source, count, **settings):
    log, writer = await source.log(), await source.writer(**settings)
    for _ in range(count):
        await log.append(b"x")
        point = await writer.add_point()
    return point


async def problems(source):
    catalog = await read_catalog(source.store)
    return [each.name for each in await verify(source.store, catalog, ignore)]


@pytest.mark.more
@pytest.mark.parametrize("count", [2_000, 20_000])
def test_series_that_drops_and_adds_files_writes_a_few_kilobytes_at_any_size(count):
    files = entry_files(count)
    archive = tuple(file.stored for file in files)
    first = Index(bytes(8), 1, entries=files[:-5], archive_files=archive)
    second = Index(bytes(8), 2, entries=files[5:], archive_files=archive[:900] + archive[910:])
    before, after = (set(IndexEncoder(bytes(8)).encode(index)) for index in (first, second))
    assert sum(file.size for file, _ in after - before) < 30_000


def test_coverage_finds_files_in_its_compressed_pages(monkeypatch):
    monkeypatch.setattr(coverage, "_PAGE_FILES", 4)
    files = [file for file in entry_files(50) if file.start != 30]
    found = coverage.Coverage(random.Random(2).sample(files, len(files)))
    assert found.files(7, 40) == files[7:39] == [*found.files_backwards(7, 40)][::-1]
    assert (found.first_gap(0, 50), found.reach(31)) == ((30, 31), 50)


@pytest.mark.more
@backup_test
async def test_memory_does_not_grow_with_indexes_that_each_list_every_file(source):
    point, files, peaks = await source.back_up(), entry_files(1000), []
    source.store.objects = {file.stored.name: bytes(9) for file in files}
    for count in (30, 90):
        for series in range(count):
            points = tuple(replace(point, time_ms=120 * series + n) for n in range(120))
            stored, data = encode_index(Index(bytes(8), series + 1, 1, points, files))
            source.store.objects[stored.name] = data
        tracemalloc.start()
        try:
            catalog = await read_catalog(source.store)
            await cleanup.delete_expired(source.store, catalog.listing, None)
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
        assert [each.time_ms for each in catalog.points()[:]] == list(range(120 * count))
    assert peaks[1] < peaks[0] + 2e6


@pytest.mark.more
@backup_test
async def test_old_backup_is_pruned_rarely_but_at_once_for_a_lower_keep(source):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cleanup, "_READS_PER_SERIES", 4)
        patch.setattr(cleanup, "_DELETIONS_MAX", 2)
        reads = record_reads(source)
        await add_points(source, 40, series_s=0, small_files_max=9)
        assert sum(name.endswith(".index") for name in reads) < 4 * 40
        await asyncio.sleep(3)
        await source.back_up(series_s=0, keep_s=1)
    catalog, listed = await read_catalog(source.store), []
    assert len(catalog.points()) == 2
    assert await verify(source.store, catalog, listed.append) == []
    assert {file.name for file in listed} == source.store.objects.keys() - catalog.listing.named


@pytest.mark.more
@pytest.mark.parametrize("is_deleted", [False, True])
@backup_test
async def test_bad_list_is_reported_and_the_next_point_is_complete(source, is_deleted):
    await add_points(source, 14)
    objects, name = source.store.objects, names_of(source, ".list")[0]
    entries = names_of(source, ".entries")
    objects[name] = bytes(len(objects[name]))
    if is_deleted:
        del objects[name]
    assert await problems(source) == [name]
    await source.back_up()
    assert name in source.warnings[0]
    assert (await source.planner()).to_end().end == 14
    assert objects.keys() >= {*entries}


@pytest.mark.more
@backup_test
async def test_earlier_version_of_an_index_keeps_its_lists(source):
    for count in range(1, 20):
        await add_points(source, 1, rechecks=True)
        name = names_of(source, ".index")[-1]
        newest = source.store.objects.pop(name)
        assert await problems(source) == []
        assert (await read_catalog(source.store)).coverage().reach(0) == count - 1
        source.store.objects[name] = newest
    assert names_of(source, ".list")


@backup_test
async def test_backup_can_be_read_if_every_listing_takes_several_points(source):
    sizes, listings = source.store.sizes, []
    await add_points(source, 1)

    async def slow(prefix, **options):
        found = await sizes(prefix, **options)
        if prefix == PREFIX:
            listings.append(await add_points(source, 3))
            assert len(listings) == 1
        return found

    source.store.sizes = slow
    catalog = await read_catalog(source.store)
    assert (catalog.points()[-1], catalog.missing, catalog.problems) == (listings[0], set(), [])


@backup_test
async def test_small_files_without_a_small_neighbour_are_not_read_again(source):
    files, reads = entry_files(20)[::2], record_reads(source)
    assert await cleanup.merge_small(source.store, bytes(8), files, (99, 2), ignore) == [*files]
    assert reads == []

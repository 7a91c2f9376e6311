"""How much the catalog reads, and how often long work lets other tasks run."""

import asyncio
from contextlib import aclosing

import pytest

from corfu.archiver.files.catalog import Caches, Catalog
from corfu.archiver.files.data_file import FileWriter
from corfu.archiver.stores.settings import ArchiverSettings
from corfu.formats.archived_entry import NO_DETAILS, Row

BLOCK_BYTES = 8000


class _OneFile:
    def __init__(self, data):
        self._data = data

    async def get(self, name, position, length, *, fresh=False):
        return self._data[position : position + length]


def _writer(count, streams_at):
    writer = FileWriter(BLOCK_BYTES)
    for offset in range(count):
        sizes = tuple((stream, 1) for stream in streams_at(offset))
        writer.add(Row(offset, NO_DETAILS, bytes(984)), sizes, 0)
    return writer


async def _catalog(count, cache_bytes, streams_at=lambda _: [1]):
    """Return a catalog that has read the footer of one file, whose rows have 1,000 bytes."""
    (new,) = await _writer(count, streams_at).finish()
    file = new.named(bytes(8), 1)
    caches = Caches(ArchiverSettings(cache_bytes=cache_bytes))
    catalog = Catalog(_OneFile(new.data), caches, on_damage=print)
    await catalog.summary(file)
    caches.bytes_read = 0
    return catalog, caches, file


@pytest.mark.more
async def test_interleaved_short_scans_read_each_block_once():
    catalog, caches, file = await _catalog(4000, cache_bytes=400_000)
    for page in range(0, 80, 8):
        for reader in range(0, 4000, 80):
            runs = catalog.runs([file], lambda _: True, reader + page, ahead_bytes=BLOCK_BYTES)
            async with aclosing(runs):
                assert len((await anext(runs)).offsets) == 8
    assert caches.bytes_read == 4_000_000


async def test_footer_larger_than_the_cache_is_not_read_again():
    catalog, caches, file = await _catalog(100, cache_bytes=100)
    assert await catalog.blocks(file)
    assert caches.bytes_read == 0


async def test_caches_forget_a_file_that_the_manifest_has_removed():
    catalog, caches, file = await _catalog(100, cache_bytes=400_000)
    assert [run async for run in catalog.runs([file], lambda _: True)]
    block = file.name, (await catalog.blocks(file))[0].position
    items = (caches.blocks, block), (caches.footers, file.name)
    assert all(cache.get(key) is not None for cache, key in items)
    caches.on_manifest(2, [file])
    assert all(cache.get(key) is None for cache, key in items)


async def test_rare_stream_among_several_is_read_without_neighbouring_entries():
    catalog, caches, file = await _catalog(100, 400_000, lambda at: [1, 2, 3, 4 if at == 50 else 5])
    runs = catalog.runs([file], lambda contents: 4 in contents.streams)
    assert [run.offsets async for run in runs] == [[50]]
    assert caches.bytes_read == 1000


async def test_other_tasks_run_while_a_large_file_is_finished():
    finishing = asyncio.create_task(_writer(10_000, lambda _: [1]).finish())
    turns = 0
    while not finishing.done():
        await asyncio.sleep(0)
        turns += 1
    assert turns > 5

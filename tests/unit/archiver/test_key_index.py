"""The format of key indexes, and lookups in them."""

import random

import pytest

from corfu.archiver.files import key_index_file
from corfu.archiver.files.data_file import FileWriter
from corfu.archiver.files.entries import describe
from corfu.archiver.files.file_selection import describe_file
from corfu.archiver.files.key_index_file import build_key_index, may_contain, stream_key_hashes
from corfu.archiver.files.key_indexes import KeyIndexCache, KeyIndexReader
from corfu.archiver.files.manifest import DATA, stored_file
from corfu.archiver.stores.store import BadFileError
from corfu.formats import record_keys
from corfu.formats.archive_filter import LOOKUPS_MAX, ArchiveFilter
from corfu.formats.archived_entry import NO_DETAILS, Row
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.entry import encode_entry
from corfu.formats.labels import Label, encode_headers
from tests.integration.releases import unpacked

CODEC = EntryCodec(Compression())


class OneFile:
    def __init__(self, data):
        self.data = data

    async def get(self, name, position, length):
        if position + length > len(self.data):
            raise BadFileError(name, "is too short")
        return self.data[position : position + length]


def entry_of(keys):
    labels = [Label(1, 0, key, (), None, False) for key in keys]
    return encode_entry([b"data"] * len(keys), 0, encode_headers(labels))


async def indexed(entries):
    writer = FileWriter(500)
    for offset, entry in entries.items():
        writer.add(row := Row(offset, NO_DETAILS, entry), *describe(row, CODEC))
    (new,) = await writer.finish()
    return (file := new.named(bytes(8), 1)), await build_key_index(file, new.data, CODEC)


def reader_of(data):
    return KeyIndexReader(OneFile(data), KeyIndexCache(10_000), print)


def hashes_of(*keys):
    return stream_key_hashes(1, map(record_keys.key_hash, keys))


def offsets_of(found):
    return sorted(offset for own in found.rows.values() for offset in own)


@pytest.mark.parametrize(("stride", "mask"), [(1, 2**64 - 1), (2**50, 2**64 - 1), (3, 1)])
async def test_lookups_return_the_offsets_of_their_hashes(monkeypatch, stride, mask):
    monkeypatch.setattr(key_index_file, "_PAGE_POSTINGS", 3)
    monkeypatch.setattr(record_keys, "HASH_MASK", mask)
    rng, names = random.Random(1), [b"", *(b"%d" % n for n in range(30))]
    keys = {5 + n * stride: [b"frequent", *rng.sample(names, 2)] for n in range(64)}
    file, data = await indexed({offset: entry_of([None, *own]) for offset, own in keys.items()})
    reader = reader_of(data)
    for wanted in [[b"frequent"], [b"absent"], [b""], [b"1", b"frequent"], [b"2", b"3"]] * 6:
        hashes, offsets = hashes_of(*wanted), []
        start, end = sorted(rng.sample([0, *keys, 2**62], 2))
        expected = [at for at in keys if start <= at < end and {*hashes} & {*hashes_of(*keys[at])}]
        last = await reader.find(file, hashes, start, end, only_last=True)
        assert offsets_of(last)[-1:] == expected[-1:]
        while start < end:
            found = await reader.find(file, hashes, start, end)
            offsets, start = offsets + offsets_of(found), found.end
        assert offsets == expected


async def test_damage_to_any_byte_is_detected():
    file, data = await indexed({7: entry_of([b"a", b"b"]), 9: entry_of([b"a"])})

    async def read_all(reader):
        await reader.bloom(file, index := await reader.open(file))
        await reader.pages(file, index, index.pages)

    await read_all(reader_of(data))
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 4]) + data[at + 1 :]):
            with pytest.raises(BadFileError):
                await read_all(reader := reader_of(damaged))
            assert await reader.find(file, hashes_of(b"a"), 0, 99) is None


@pytest.mark.parametrize("entry", [b"", b"no entry", entry_of([b"b", b"c"])], ids=len)
async def test_block_that_is_lost_unreadable_or_beyond_the_limit_matches_any_key(
    monkeypatch, entry
):
    monkeypatch.setattr(key_index_file, "_POSTINGS_MAX", 2)
    file, data = await indexed({1: entry_of([b"a"]), 2: entry})
    reader, hashes = reader_of(data), hashes_of(b"absent")
    assert list((await reader.find(file, hashes, 0, 9)).rows.values()) == [None]
    assert may_contain(await reader.bloom(file, await reader.open(file)), hashes)


async def test_bloom_filter_has_every_key_and_few_others():
    keys = [b"%d" % n for n in range(6000)]
    file, data = await indexed({1: entry_of(keys[:3000])})
    bloom = await (reader := reader_of(data)).bloom(file, await reader.open(file))
    found = [may_contain(bloom, hashes_of(key)) for key in keys]
    assert all(found[:3000])
    assert sum(found[3000:]) < 30


async def test_stored_index_of_version_1_finds_its_keys(tmp_path):
    """The sample has 12 entries, which each have the key "all" and every 12th numbered key."""
    data, index, _ = (
        path.read_bytes() for path in sorted(unpacked("67e92d58", tmp_path).iterdir())
    )
    file = await describe_file(OneFile(data), stored_file(bytes(8), 1, DATA, data), ())
    bloom = await (reader := reader_of(index)).bloom(file, await reader.open(file))
    offsets = offsets_of(await reader.find(file, hashes_of(b"all"), 0, file.end))
    assert offsets == list(range(file.start, file.start + 12))
    for n in range(0, 1440, 7):
        assert may_contain(bloom, hashes := hashes_of(b"k%d" % n))
        assert offsets_of(await reader.find(file, hashes, 0, file.end)) == [offsets[n % 12]]


def test_filter_adds_only_numbers_that_are_no_stream_ids():
    numbers = ArchiveFilter([3], [2**64 - 1, 0]).encode()
    assert numbers == (3, 2**33, 2**33 + 2**32 - 1)
    assert ArchiveFilter.decode(numbers) == ([3], [0, 2**32 - 1], b"")
    assert ArchiveFilter([3], range(LOOKUPS_MAX + 1)).encode() == (3,)

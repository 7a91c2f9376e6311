"""Outlines, fingerprints, footers without a manifest, and the memory of the index."""

import tracemalloc

import pytest
from xxhash import xxh3_64_intdigest

from corfu.archiver.files.catalog import Caches, Catalog
from corfu.archiver.files.data_file import FileWriter, decode_summary
from corfu.archiver.files.file_selection import describe_file
from corfu.archiver.files.file_tree import FileTree
from corfu.archiver.files.manifest import Fingerprint, Manifest, files_digest
from corfu.archiver.files.outline import Outline, encode_streams
from corfu.archiver.files.stream_index import Indexer
from corfu.archiver.stores.settings import ArchiverSettings
from corfu.formats.archived_entry import NO_DETAILS, Row
from corfu.messages import StoredFile

# A stored manifest, and its only data file: the loss of offsets 5 to 8 of the streams 3 and 9.
MANIFEST_NAME = "0000000000000000-000000000001-385bc0e9d2c16b1c.manifest"
MANIFEST = bytes.fromhex(
    "434f5246554d414e010086a66e756d62657201a3656e6409a566696c65739187a673746f72656483a46e616d65d9"
    "33303030303030303030303030303030302d3030303030303030303030312d363033343336313536613037393265"
    "652e64617461a473697a657fa6646967657374cf603436156a0792eea5737461727405a3656e6409a9666f6f7465"
    "725f61743ead666f6f7465725f646967657374cf6dc6b3b0000fd062b169735f666f725f636f6d70616374696f6e"
    "c2a76f75746c696e6596c403000802c3c200ffc41498050800c281ceffffffff9305082080c0920309b070617274"
    "6974696f6e5f73746172747380ab636f6d70616374696f6e7380b1706172746974696f6e5f6375746f66667380"
)
DATA = bytes.fromhex(
    "434f524655415243010000000000000000050000000a0000000097c2c090c090c092030900000000000000080000"
    "000a0000000097c2c090c0900592030992940a1acff773044bb608153698050500c281ceffffffff9305051080c0"
    "92030994241acf875b0860852c14df98080800c281ceffffffff9308081080c0920309"
)


class _Files(dict):
    async def get(self, name, position, length):
        return self[name][position : position + length]

    async def add(self, start, streams, entry=b"entry"):
        writer = FileWriter(1)
        for offset, stream in enumerate(streams, start):
            writer.add(Row(offset, NO_DETAILS, entry), ((stream, 10),), 0)
        (new,) = await writer.finish()
        file = new.named(bytes(8), 1, ArchiverSettings().inline_summary_bytes)
        self[file.name] = new.data
        return file


@pytest.mark.parametrize("ids", [[], [0], [7, 8], range(1, 999), range(0, 200, 3), [5, 2**32 - 2]])
def test_outline_has_exactly_its_streams_in_a_few_bytes(ids):
    outline = Outline(encode_streams(ids), False, False, 0, 0, b"")
    assert list(outline.stream_ids()) == list(ids)
    assert list(filter(outline.has, [*range(1100), 2**32 - 2, 2**32 - 1])) == list(ids)
    assert len(outline.streams) <= 26


async def test_stored_sample_has_its_outline_fingerprint_and_lost_streams():
    stored = StoredFile(MANIFEST_NAME, len(MANIFEST), xxh3_64_intdigest(MANIFEST))
    (file,) = Manifest.decode(stored, MANIFEST).files
    assert Fingerprint.of(stored) == Fingerprint(files_digest([file]), False)
    assert [n for n in range(20) if file.outline.affects([n])] == [3, 9]
    assert decode_summary(file.outline.summary).lost_streams == (3, 9)
    assert await describe_file(_Files({file.name: DATA}), file.stored, ()) == file


@pytest.mark.parametrize("blocks", [1, 16, 2000])
async def test_footer_is_found_although_the_records_contain_one(blocks):
    files = _Files()
    file = await files.add(0, range(blocks), DATA)
    assert await describe_file(files, file.stored, ()) == file


@pytest.mark.more
async def test_index_of_many_files_and_streams_stays_within_its_memory():
    store, limit = _Files(), 400_000
    files = FileTree([await store.add(100 * n, range(100)) for n in range(300)])
    caches = Caches(ArchiverSettings(cache_bytes=1000, summary_bytes=limit))
    indexer = Indexer(Catalog(store, caches, print), limit)
    tracemalloc.start()
    try:
        index = await indexer.index(files)
        assert tracemalloc.get_traced_memory()[0] < 3 * limit
    finally:
        tracemalloc.stop()
    assert index.root.contents.streams[7].size == 3000
    read_first, caches.bytes_read = caches.bytes_read, 0
    index = await indexer.index(files.edited((), files[:1]))
    assert index.root.contents.streams[7].size == 2990
    assert caches.bytes_read < read_first / 5

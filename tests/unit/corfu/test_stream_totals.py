"""The totals of entries, from the fast path and from its Python fallback."""

import random
import struct

import pytest
from xxhash import xxh3_64_intdigest

from corfu.fastpath import native
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.entry import decode_entry, encode_entry
from corfu.formats.labels import Label, encode_headers
from corfu.formats.large import PART_HEADERS, LargeAppend
from corfu.formats.stream_totals import ESTIMATED, SIZE_ESTIMATED, decode_totals, total_within
from corfu.formats.value import data_value
from corfu.messages import UNKNOWN_STREAM
from corfu.scans.internal_rows import label_streams, streams_of, without_streams
from corfu.storage_units.storage import memory
from corfu.storage_units.storage.posting_file import PostingFileEncoder
from corfu.types import State
from tests.unit.corfu.batching import RECORDS, entry_of

each_implementation = pytest.mark.parametrize("module", list(filter(None, (memory, native()))))


def labelled(streams, codec=None):
    """Each record has 100 times its stream's id in bytes."""
    return EntryCodec(Compression(codec, bytes_min=0)).encode_labelled(
        [bytes(100 * each) for each in streams], 0, [Label(each, key=b"key") for each in streams]
    )


LARGE = LargeAppend([bytes(5000)], encode_headers([Label(4)]), 0)
KAFKA = entry_of((5, 0, RECORDS))
CASES = [
    (encode_entry([b"ab", b"c"], 0), [(0, 0, 2, 3)]),
    (labelled([1, 1], "zstd"), [(1, 0, 2, 200)]),
    (labelled([1, 3, 1]), [(1, 0, 2, 200), (3, 0, 1, 300)]),
    (labelled([1, 3] * 40), [(1, 0, 40, 4000), (3, 0, 40, 12000)]),
    (labelled([1, 3] * 40, "zstd"), [(id_, SIZE_ESTIMATED, 40, 8000) for id_ in (1, 3)]),
    (LARGE.main_entry([9]), [(4, SIZE_ESTIMATED, 1, LARGE.size)]),
    (encode_entry([b"part"], 0, PART_HEADERS), []),
    (KAFKA, [(5, SIZE_ESTIMATED, len(RECORDS), len(decode_entry(KAFKA).records[0]))]),
    (encode_entry([b"x"], 0, b"labels of a later version"), [(UNKNOWN_STREAM, ESTIMATED, 1, 0)]),
]


def totals(module, entries, step=1, junk=()):
    buffer, index = module.PostingBuffer(0, 1 << 20), module.OffsetIndex(8192)
    for offset, entry in entries:
        buffer.put(offset, entry)
        index.set(offset, State.JUNK if offset in junk else State.DATA)
    return buffer.totals(index, 0, 1000, step)


@each_implementation
def test_each_kind_of_entry_is_counted(module):
    for entry, counts in CASES:
        assert list(decode_totals(totals(module, [(7, entry)]))) == [(*e, 7, 7) for e in counts]


@each_implementation
def test_repeated_filled_and_foreign_offsets_add_nothing_and_merges_add_up(module):
    entries = [(offset, labelled([1])) for offset in (6, 2, 2, 3, 4, 6, 8)]
    found = totals(module, entries, step=2, junk=[8])
    assert list(decode_totals(found)) == [(1, 0, 3, 300, 2, 6)]
    merged = module.merge_totals(totals(module, [(9, labelled([2, 1]))]) + found)
    assert list(decode_totals(merged)) == [(1, 0, 4, 400, 2, 9), (2, 0, 1, 200, 9, 9)]


@each_implementation
def test_malformed_entries_raise_no_error(module):
    rng = random.Random(1)
    for entry, _ in CASES * 60:
        data = bytearray(entry)
        data[rng.randrange(min(len(data), 120))] = rng.choice((0, 1, 128, 255))
        totals(module, [(0, bytes(data)), (1, entry[: rng.randrange(len(entry))])])


def test_part_of_a_total_is_empty_only_above_its_last_record():
    total = 1, 0, 2, 20, 10, 1000
    assert total_within(total, 10, 1001) == total
    assert total_within(total, 1000, 2000) == (1, ESTIMATED, 1, 10, 1000, 1000)
    assert total_within(total, 1001, 2000) is None
    assert total_within(total, 0, 11) == (1, ESTIMATED, 1, 10, 10, 10)
    assert total_within(total, 0, 10) is None


def test_posting_file_with_totals_has_its_documented_bytes():
    encoded = totals(memory, [(7, labelled([1, 1]))])
    assert encoded == struct.pack("<IIQQQQ", 1, 0, 2, 200, 7, 7)
    footer = struct.pack("<QQ8sHxxI", 40, xxh3_64_intdigest(encoded), b"CORFUPST", 2, 1)
    footer += b"i" * 16 + struct.pack("<4Q", 7, 8, 0, xxh3_64_intdigest(b""))
    _, data = PostingFileEncoder(range(7, 8), b"i" * 16).finish(encoded)
    assert data == encoded + footer + struct.pack("<Q", xxh3_64_intdigest(footer))


@pytest.mark.parametrize("module", [None, native()])
def test_streams_of_labels_are_found_unless_there_is_a_part(module):
    codec = EntryCodec(Compression(), module)
    entries = labelled([1, 257]), labelled([2, 3] * 40), labelled([4, 6] * 40, "zstd"), KAFKA
    values = [data_value(0, each, codec) for each in (*entries, encode_entry([b""], 0))]
    assert set(label_streams(values, codec)) == {1, 2, 3, 4, 5, 6, 257}
    part = data_value(0, encode_entry([b"part"], 0, PART_HEADERS), codec)
    assert label_streams([*values, part], codec) is None


def test_entry_with_an_empty_run_is_not_partly_hidden():
    codec, headers = EntryCodec(Compression()), encode_headers([Label(1), Label(2)])
    malformed = headers.replace(struct.pack(">II", 2, 1), struct.pack(">II", 2, 0))
    value = data_value(0, encode_entry([b"a", b"b"], 0, malformed), codec)
    assert without_streams(value, streams_of(value, codec), {2}) is value

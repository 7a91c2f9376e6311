"""Entries that are reduced to the records of some keys."""

import random

import pytest

from corfu.formats.archived_entry import NO_DETAILS, EntryDetails, Row
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.labels import Label, decode_labels, summary_of
from corfu.formats.record_keys import key_hash
from corfu.formats.sparse import with_only_keys


def random_entry(rng, codec):
    has_times, streams = rng.random() < 0.5, rng.choice((1, 3))
    labels = [
        Label(
            rng.randint(1, streams),
            rng.randrange(1024),
            b"" if n == 7 else rng.choice((None, b"k%d" % rng.randrange(50))),
            rng.choice(((), (("h", None), ("i", b"%d" % n)))),
            n if has_times else None,
            rng.random() < 0.1,
        )
        for n in range(200)
    ]
    records = [b"" if each.is_null else rng.randbytes(rng.randrange(200)) for each in labels]
    return records, labels, codec.encode_labelled(records, 5, labels)


@pytest.mark.parametrize("compression", [None, "zstd", "lz4"])
@pytest.mark.parametrize("seed", range(5))
def test_sparse_row_has_the_records_labels_and_indexes_of_its_keys(seed, compression):
    codec, keys = EntryCodec(Compression(compression)), (b"", b"k3")
    records, labels, entry = random_entry(random.Random(seed), codec)
    compacted = Row(9, EntryDetails(indexes=tuple(range(0, 400, 2))), entry)
    value = with_only_keys(compacted, [*map(key_hash, keys)], codec).value(codec)
    wanted = [n for n, each in enumerate(labels) if each.key in keys]
    assert (value.offset, value.timestamp_us) == (9, 5)
    assert list(value.indexes) == [2 * n for n in wanted]
    assert list(value.records) == [records[n] for n in wanted]
    found = decode_labels(summary_of(value.headers), codec.columns(value.headers), len(wanted))
    assert list(found) == [labels[n] for n in wanted]


@pytest.mark.more
def test_fast_path_and_fallback_agree_also_on_malformed_entries():
    native = pytest.importorskip("corfu.fastpath._native")
    rng, codecs = random.Random(1), [EntryCodec(Compression(), each) for each in (None, native)]
    entry, reduced = random_entry(rng, codecs[0])[2], 0
    for _ in range(400):
        damaged = bytearray(entry)
        damaged[rng.randrange(rng.choice((60, 6000)))] = rng.randrange(256)
        row = Row(0, NO_DETAILS, bytes(damaged))
        slow, fast = [with_only_keys(row, [key_hash(b"") & 255], each, 255) for each in codecs]
        assert slow == fast
        reduced += slow != row
    assert 50 < reduced < 350

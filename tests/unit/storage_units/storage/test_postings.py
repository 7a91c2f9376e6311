"""Terms and postings of the stream index, in Rust and in the Python fallback."""

from __future__ import annotations

import random
from array import array

import pytest

from corfu.fastpath import native
from corfu.formats.batches import Codec
from corfu.formats.entry import CODEC_ZSTD_DICTIONARY, encode_entry, head_of, headers_of
from corfu.formats.filters import key_filter
from corfu.formats.labels import (
    BatchLabel,
    counted_headers,
    encode_batch_headers,
    encode_main_headers,
)
from corfu.formats.large import LargeAppend
from corfu.storage_units.storage import memory
from corfu.storage_units.storage.postings import OFFSET_BITS, POSTING_MAX, SPAN_MAX, sections_of
from corfu.storage_units.storage.terms import entry_terms, filter_terms
from tests.unit.corfu.batching import RECORDS, entry_of
from tests.unit.storage_units.indexed_unit import keyed_entry

needs_native = pytest.mark.skipif(native() is None, reason="the fast path is not available")

HEADERS = headers_of(keyed_entry([(1, b"a")]))
UNDECODED = {
    "kafka": encode_batch_headers([BatchLabel(1, 0, 1, 0, 0, 0, 1, 1, 0)]),
    "large": encode_main_headers(counted_headers(HEADERS), b"parts"),
    "dictionary": HEADERS[:20] + bytes((CODEC_ZSTD_DICTIONARY, 0, 0, 0, 9)) + bytes(20),
    "malformed": HEADERS[:-1],
}


def terms_of(stream, key=None):
    return filter_terms(key_filter([stream], None if key is None else [key]))


def random_entry(rng, codec=None):
    keys = [None, b"", b"hot", *(rng.randbytes(rng.randrange(20)) for _ in range(9))]
    count = rng.choice((1, 1, 3, 120))
    return keyed_entry([(rng.randrange(4), rng.choice(keys)) for _ in range(count)], codec)


@pytest.mark.parametrize("codec", [None, "zstd", "lz4"])
@pytest.mark.parametrize("runs", [2, 200])
def test_entry_matches_only_its_own_streams_and_keys(implementation, codec, runs):
    records = [(1 + number * runs // 200 % 2, b"key-%d" % number) for number in range(200)]
    entry = keyed_entry([*records, (2, b""), (1, None)], codec)
    headers = headers_of(entry)
    assert bool(headers[int.from_bytes(headers[2:4])]) == bool(codec)
    for stream, key in [*records[::19], (2, b"")]:
        assert implementation.has_term(entry, terms_of(stream, key))
        assert not implementation.has_term(entry, terms_of(3 - stream, key))
    assert [implementation.has_term(entry, terms_of(each)) for each in (2, 3)] == [True, False]


@pytest.mark.parametrize("kind", UNDECODED)
def test_entry_with_unknown_keys_matches_every_key_of_its_stream(implementation, kind):
    entry = encode_entry([b""], 0, UNDECODED[kind])
    assert implementation.has_term(entry, terms_of(1, b"other"))
    assert implementation.has_term(entry, terms_of(1))
    assert not implementation.has_term(entry, terms_of(2, b"a"))


@pytest.mark.parametrize("codec", Codec)
def test_kafka_batches_match_only_their_own_streams_and_keys(implementation, codec):
    other = [(b"other", b"", (), 0)]
    entry = entry_of((1, 0, RECORDS), (1, 256, RECORDS[1:2]), (2, 0, other), codec=codec)
    for stream, key in ((1, b"user-9"), (1, b""), (2, b"other")):
        assert implementation.has_term(entry, terms_of(stream, key))
        assert not implementation.has_term(entry, terms_of(3 - stream, key))
    assert [implementation.has_term(entry, terms_of(each)) for each in (2, 3)] == [True, False]
    assert implementation.has_term(head_of(entry), terms_of(1, b"other"))


def test_kafka_batches_that_expand_too_far_match_every_key(implementation):
    entry = entry_of(*[(1, 0, [(b"a", bytes(9 << 20), (), 0)])] * 6, codec=Codec.ZSTD)
    assert implementation.has_term(entry, terms_of(1, b"other"))


def test_small_entry_is_not_expanded_to_a_megabyte(implementation):
    entry = entry_of((1, 0, [(b"a", bytes(1 << 20), (), 0)]), codec=Codec.ZSTD)
    assert implementation.has_term(entry, terms_of(1, b"other"))


@needs_native
def test_kafka_batches_of_too_many_records_match_every_key(implementation):
    entry = entry_of(*[(1, 0, [(b"a", None, (), 0)] * 1000)] * 263, codec=Codec.ZSTD)
    assert implementation.has_term(entry, terms_of(1, b"other"))


def main_entry():
    labels = headers_of(keyed_entry([(1, b"a"), (2, b"b")]))
    return LargeAppend([b"data"] * 2, labels, 0).main_entry([1])


def test_main_entry_matches_only_the_keys_that_it_lists(implementation):
    pairs = (1, b"a"), (2, b"b"), (1, None), (1, b"b"), (2, b"a"), (3, None)
    found = [implementation.has_term(main_entry(), terms_of(*each)) for each in pairs]
    assert found == [True] * 3 + [False] * 3


@needs_native
@pytest.mark.parametrize("kind", ["main", "kafka"])
def test_terms_of_damaged_entries_agree(kind):
    whole = main_entry() if kind == "main" else entry_of((1, 0, RECORDS), (2, 0, RECORDS[2:]))
    for at in range(len(whole)):
        changed = [whole[:at] + bytes((byte,)) + whole[at + 1 :] for byte in (0, 1, 255)]
        for entry in (whole[:at], *changed):
            buffer = native().PostingBuffer(0, 1000)
            buffer.put(0, entry)
            found = {each >> OFFSET_BITS for each in array("Q", buffer.encode(0, 1))}
            assert found == entry_terms(entry), entry


@needs_native
def test_terms_of_mutated_entries_agree():
    rng = random.Random(0)
    entries = [random_entry(rng) for _ in range(20)]
    entries += [encode_entry([b""], 0, headers) for headers in UNDECODED.values()]
    for _ in range(1500):
        entry = bytearray(rng.choice(entries))
        entry[rng.randrange(min(70, len(entry)))] = rng.choice((0, 1, 2, 3, 7, 255))
        entry = bytes(entry[: rng.choice((None, None, rng.randrange(80)))])
        buffer = native().PostingBuffer(0, 1000)
        buffer.put(0, entry)
        found = {each >> OFFSET_BITS for each in array("Q", buffer.encode(0, 1))}
        assert found == entry_terms(entry), entry


@needs_native
@pytest.mark.parametrize("base", [0, SPAN_MAX - 50, 2**62])
def test_buffers_and_merges_agree(base):
    rng = random.Random(base)
    rust, python = buffers = [each.PostingBuffer(base, 10**6) for each in (native(), memory)]
    parts = []
    for number in range(120):
        base += SPAN_MAX if number == 100 else 1
        entry, offset = (
            random_entry(rng, rng.choice((None, "zstd", "lz4"))),
            base + rng.randrange(9),
        )
        for buffer in buffers:
            buffer.put(offset, entry)
            buffer.drop_below(max(0, base - 40))
        span = max(0, base - rng.randrange(50)), base + rng.randrange(9)
        terms = terms_of(rng.randrange(4), rng.choice((None, b"hot")))
        assert rust.start == python.start
        assert rust.matching(terms, *span, 5) == python.matching(terms, *span, 5)
        assert rust.last(terms, *span) == python.last(terms, *span)
        assert rust.encode(*span) == python.encode(*span)
        sections = list(sections_of(python, range(*span), rng.choice((0, 50))))
        encoded = [rust.encode(*span, each) for each in sections]
        assert encoded == [python.encode(*span, each) for each in sections]
        assert b"".join(encoded) == rust.encode(*span)
        parts.append((rust.encode(*span), 100 * number))
    for bounds in (0, POSTING_MAX), (1 << 63, 3 << 62), (5, 5):
        assert native().merge_postings(parts, *bounds) == memory.merge_postings(parts, *bounds)


def test_large_merge_sorts_hashes_and_repeated_terms(implementation):
    rng = random.Random(0)
    terms = [*range(50), *(rng.getrandbits(40) for _ in range(5000))]
    parts = [sorted(term << OFFSET_BITS for term in rng.sample(terms, 3000)) for _ in range(5)]
    encoded = [(array("Q", part).tobytes(), shift) for shift, part in enumerate(parts)]
    merged = array("Q", implementation.merge_postings(encoded, 0, POSTING_MAX))
    assert list(merged) == sorted(each + shift for shift, part in enumerate(parts) for each in part)


def test_full_buffer_drops_its_lowest_offsets(implementation):
    buffer = implementation.PostingBuffer(0, 40)
    for offset in range(100):
        buffer.put(offset, keyed_entry([(1, b"a")]))
    assert 30 < buffer.count(0, 100) <= 40
    assert buffer.matching(terms_of(1, b"a"), 0, 100, 100) == list(range(buffer.start, 100))

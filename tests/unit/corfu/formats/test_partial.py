"""Partial entries: readers get the same records as from whole ones, in Python and in Rust."""

import pytest
from xxhash import xxh3_64_intdigest

from corfu.errors import WireError
from corfu.fastpath import native
from corfu.formats.archive_filter import ArchiveFilter
from corfu.formats.batches import Codec, stamped
from corfu.formats.compression import EntryCodec
from corfu.formats.entry import decode_entry, headers_of
from corfu.formats.labels import batch_labels
from corfu.formats.partial import (
    ACCEPTS_ZSTD,
    BY_KEY,
    MARKER,
    NO_RECORDS,
    STORED_RECORDS,
    RecordChoice,
    block_values,
    encode_partial,
    partial_value,
    ranges_of,
)
from corfu.formats.reducer import EntryReducer, PartialReader
from corfu.messages import SlotMapping
from corfu.stats import ThroughputCounter
from corfu.stream_records import RecordSelector
from tests.unit.corfu.batching import encode_batches, entry_of
from tests.unit.corfu.partial_entries import KINDS, compression, dictionary, entry

CLIENT, OFFSET = b"c" * 16, 7
MODULES = [None, *filter(None, [native()])]
QUARTER = RecordChoice(BY_KEY | ACCEPTS_ZSTD, 2**256 - 1)


def new_reducer(module, cache_bytes=1 << 20):
    reducer = (module.EntryReducer if module else EntryReducer)(cache_bytes)
    assert reducer.add_dictionary(CLIENT, dictionary())
    return reducer


@pytest.fixture(params=MODULES, ids=lambda module: "rust" if module else "python")
def module(request):
    return request.param


def reduce(reducer, whole, choice=QUARTER, client=CLIENT, digest_of=None):
    digest = xxh3_64_intdigest(digest_of or whole)
    reduced = reducer.reduce(OFFSET, digest, whole, PartialReader(client, [1], choice.encode()))
    return reduced and reduced[0]


def records_of(data, module=None, mapping=SlotMapping.KEY):
    codec = EntryCodec(compression("dictionary"), module)
    selector = RecordSelector({1: "s"}, None, 0, None, codec, mapping)
    assert selector.take(partial_value(OFFSET, data, codec))
    return selector.batch(ThroughputCounter(), 0.0).records


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("mapping", SlotMapping)
def test_partial_entry_has_exactly_the_records_of_its_slots(kind, mapping):
    whole, flags = entry(kind, 40, (1, 2, 1)), BY_KEY * (mapping is SlotMapping.KEY)
    every, reducers = records_of(whole, None, mapping), list(map(new_reducer, MODULES))
    for quarter in range(4):
        own = [each for each in every if each.slot // 256 == quarter]
        slots = QUARTER.slots << 256 * quarter
        assert len({reduce(each, whole, RecordChoice(flags, slots)) for each in reducers}) == 1
        for reducer in reducers:
            partial = reduce(reducer, whole, RecordChoice(flags | ACCEPTS_ZSTD, slots))
            assert (partial == NO_RECORDS) == (not own)
            assert all(records_of(partial, each, mapping) == own for each in MODULES)


@pytest.mark.parametrize("kind", ["plain", "zstd", "GZIP"])
def test_ranges_choose_records_by_their_indexes(module, kind):
    whole, reducer = entry(kind, 30), new_reducer(module)
    own = [records_of(whole)[n] for n in (0, 1, 2, 9, 29)]
    ranges = ranges_of([(OFFSET - 1, 5), *[each.position for each in own * 2], (OFFSET + 1, 6)])
    assert len(ranges) == 5
    assert records_of(reduce(reducer, whole, RecordChoice(QUARTER.flags, None, ranges))) == own
    assert reduce(reducer, whole, RecordChoice(0, None, ranges[:1])) is None


def test_stored_records_come_without_labels(module):
    whole = entry("LZ4", 3, (1, 2, 3))
    partial = reduce(
        new_reducer(module), whole, RecordChoice(STORED_RECORDS, None, [(OFFSET, 1, 2)])
    )
    assert partial == encode_partial(5_000_000, b"", [1], decode_entry(whole).records[1:2])


def test_records_of_a_stamped_batch_have_its_time(module):
    whole = entry("NONE", 30)
    batch = stamped(decode_entry(whole).records[0], 9000)
    whole = encode_batches([batch], batch_labels(headers_of(whole)), 1)
    assert {each.time for each in records_of(reduce(new_reducer(module), whole))} == {9.0}


@pytest.mark.rule("verify-before-reducing")
@pytest.mark.parametrize("kind", ["plain", "NONE", "lz4"])
def test_corrupt_bytes_never_get_a_new_digest(module, kind):
    whole, reducer = entry(kind, 30), new_reducer(module)
    corrupt = whole.replace(b"Mozilla", b"Mozillb")
    stored = RecordChoice(STORED_RECORDS, None, [(OFFSET, 0, 1)])
    assert reduce(reducer, corrupt, digest_of=whole) is None
    assert reduce(reducer, corrupt, stored, digest_of=whole) is None
    assert (intact := reduce(reducer, whole))
    assert reduce(reducer, corrupt, digest_of=whole) in (None, intact)


@pytest.mark.rule("dictionary-per-client")
def test_dictionary_serves_only_its_sender_until_it_is_evicted(module):
    whole, reducer = entry("dictionary", 30), new_reducer(module)
    assert reduce(reducer, whole)
    assert reduce(reducer, whole, client=bytes(16)) is None
    for invalid in (b"", b"no dictionary", dictionary()[:12]):
        assert not reducer.add_dictionary(CLIENT, invalid)
    for n in range(16):
        assert reducer.add_dictionary(CLIENT, dictionary() + bytes([n]))
    assert reduce(reducer, whole) is None


@pytest.mark.parametrize("cache_bytes", [1000, 1 << 20])
def test_entry_is_expanded_once_if_it_fits_in_the_cache(module, cache_bytes):
    whole, reducer = entry("GZIP", 100), new_reducer(module, cache_bytes)
    reduce(reducer, whole)
    first_us = reducer.spent_us
    reduce(reducer, whole)
    assert (reducer.spent_us < 1.5 * first_us) == (cache_bytes > 1000)


@pytest.mark.more
@pytest.mark.parametrize("codec", list(Codec)[1:])
def test_batch_that_expands_too_far_is_sent_whole(module, codec):
    records = [(b"%d" % n, bytes(1 << 20), (), 0) for n in range(9)]
    nothing = RecordChoice(0, 0)
    for count, result in ((7, NO_RECORDS), (9, None)):
        whole = entry_of((1, 0, records[:count]), codec=codec)
        assert reduce(new_reducer(module), whole, nothing) == result


def mutations(data):
    for at in range(len(data)):
        yield data[:at]
        for bit in (1, 128):
            yield data[:at] + bytes([data[at] ^ bit]) + data[at + 1 :]


@pytest.mark.more
@pytest.mark.parametrize("kind", ["plain", "lz4", "NONE", "XERIAL"])
def test_malformed_entry_is_reduced_only_if_a_reader_could_decode_it(module, kind):
    reducer, count = new_reducer(module), 0
    choice = RecordChoice(BY_KEY, None, [(OFFSET, 1, 2)])
    for whole in mutations(entry(kind, 7)):
        if (partial := reduce(reducer, whole, choice)) and partial != NO_RECORDS:
            count += 1
            assert records_of(partial) == [r for r in records_of(whole) if r.position.index == 1]
    assert count > 100


def test_stored_entry_cannot_pass_for_a_partial_one(module):
    reducer = new_reducer(module)
    assert reduce(reducer, reduce(reducer, entry("plain", 30))) == MARKER
    with pytest.raises(WireError):
        records_of(MARKER, module)


def test_encodings_are_stable_and_both_decoders_agree_on_malformed_ones():
    partial = encode_partial(9, b"L", [1, 4], [b"ab", b""])
    assert partial == bytes.fromhex(
        "fe00 0000000000000009 00000002 00000001 4c 00000001 00000002 00000002 00000000 6162"
    )
    assert RecordChoice(BY_KEY, 1 << 9).encode() == b"\3\0\2" + bytes(126)

    def decoded(data, module):
        try:
            value = partial_value(OFFSET, data, EntryCodec(compression("plain"), module))
        except WireError:
            return None
        return value.indexes, tuple(value.records), value.headers, value.timestamp_us, value.size

    assert decoded(partial, None)[:2] == ((1, 4), (b"ab", b""))
    for data in mutations(partial):
        assert len({decoded(data, each) for each in MODULES}) == 1


def test_block_has_its_entries_and_is_rejected_if_cut_short_or_out_of_range(module):
    entries = [(at, encode_partial(9, b"", [at], [bytes(50)])) for at in (3, 8)]
    block = new_reducer(module).encode_block(entries)
    assert len(block) < len(entries[0][1])
    for codec in [EntryCodec(compression("plain"), each) for each in MODULES]:
        values = block_values(block, range(3, 9), codec)
        assert [(each.offset, *each.indexes) for each in values] == [(3, 3), (8, 8)]
        for data, end in [(block, 8), *[(block[:at], 9) for at in range(len(block))]]:
            with pytest.raises(WireError):
                block_values(data, range(3, end), codec)


def test_archive_filter_carries_the_slots_of_a_choice():
    choice = QUARTER._replace(ranges=[(1, 2, 3)]).encode()
    decoded = ArchiveFilter.decode(ArchiveFilter([3], choice=choice).encode())
    assert (decoded.streams, decoded.choice) == ([3], QUARTER.encode())

"""Record labels: round trips with every codec, unlabelled records, and invalid input."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from corfu.errors import WireError
from corfu.formats.compression import Compression, EntryCodec, MissingCodec
from corfu.formats.entry import contents_of, decode_entry, encode_entry, headers_of, record_count_of
from corfu.formats.labels import (
    RUNS_MAX,
    SLOTS,
    BatchLabel,
    Label,
    _encode_batch_headers,
    columns_of,
    decode_labels,
    encode_batch_headers,
    encode_headers,
    slot_of,
    summary_of,
)
from corfu.types import StreamId
from tests.size import some
from tests.unit.corfu.compressing import clicks, dictionary, every_compression, without_libraries

CODECS = {"plain": EntryCodec(Compression())} | {
    name: EntryCodec(way) for name, way in every_compression().items()
}
READER = EntryCodec(Compression(dictionaries=(dictionary(),)))

VALUES = st.none() | st.binary(max_size=20)
LABELS = st.builds(
    Label,
    stream=st.integers(0, 2**32 - 1).map(StreamId) | st.sampled_from([StreamId(1), StreamId(2)]),
    slot=st.integers(0, SLOTS - 1),
    key=VALUES,
    headers=st.lists(st.tuples(st.text(max_size=8), VALUES), max_size=3).map(tuple),
    is_null=st.booleans(),
)


def entry(codec: EntryCodec, labels: list[Label]) -> bytes:
    records = [b"" if label.is_null else b"%d" % number for number, label in enumerate(labels)]
    return codec.encode_labelled(records, 9, labels)


@pytest.mark.sized
@pytest.mark.parametrize("name", CODECS)
@settings(max_examples=some(200))
@given(labels=st.lists(LABELS, min_size=1, max_size=80), times=st.data())
def test_labels_round_trip_and_leave_the_records_unchanged(name, labels, times):
    if times.draw(st.booleans()):
        at = st.integers(-(2**63), 2**63 - 1)
        labels = [Label(*each.__reduce__()[1][:4], times.draw(at), each.is_null) for each in labels]
    data = entry(CODECS[name], labels)
    assert READER.decode_labels(data) == tuple(labels)
    body = READER.decode(data)
    assert [bool(record) for record in body.records] == [not label.is_null for label in labels]
    assert contents_of(data) == (len(labels), sum(map(len, body.records)))


def test_entry_without_headers_has_default_labels():
    assert READER.decode_labels(encode_entry((b"a", b"b"), 5)) == (Label(), Label())


def test_slot_of_a_key_never_changes():
    assert (slot_of(b""), slot_of(b"user-9")) == (194, 496)


def test_many_runs_are_stored_in_a_column():
    labels = [Label(StreamId(1 + number % 2)) for number in range(RUNS_MAX + 1)]
    few, many = (summary_of(encode_headers(labels[start:])) for start in (1, 0))
    assert few.runs == ((StreamId(2), 1), (StreamId(1), 1)) * (RUNS_MAX // 2)
    assert many.runs is None
    assert READER.decode_labels(entry(READER, labels)) == tuple(labels)


def test_labels_of_many_records_are_compressed_with_them():
    records = clicks(200)
    labels = [Label(StreamId(1), slot_of(each[10:30]), each[10:30]) for each in records]
    plain, packed = (CODECS[name].encode_labelled(records, 5, labels) for name in ("plain", "zstd"))
    assert len(headers_of(packed)) < 0.8 * len(headers_of(plain))


def test_labels_for_which_a_library_is_missing_say_which(monkeypatch):
    data = entry(CODECS["lz4"], [Label(StreamId(1), 3, b"key" * 100)])
    without_libraries(monkeypatch, "lz4")
    assert EntryCodec(Compression()).decode_labels(data) == MissingCodec("lz4")


def test_what_a_later_version_adds_is_skipped():
    labels = [Label(StreamId(7), 3, b"key")]
    headers = encode_headers(labels)
    longer = headers[:2] + struct.pack(">H", 24) + headers[4:20] + b"more" + headers[20:]
    longer += b"\xc8\0\0\0\x03new"
    assert READER.decode_labels(encode_entry((b"a",), 5, longer)) == tuple(labels)


SOUND = encode_headers([Label(StreamId(7), 3, b"key"), Label(StreamId(7), 3, is_null=True)])


@pytest.mark.parametrize(
    ("headers", "reason"),
    [
        (SOUND[:11], "11 bytes"),
        (b"\x02" + SOUND[1:], "unknown form"),
        (SOUND[:1] + b"\x02" + SOUND[2:], "malformed"),
        (SOUND[:19] + b"\x01" + SOUND[20:], "streams"),
        (SOUND[:11] + b"\x02" + SOUND[12:], "slots"),
        (SOUND[:-1], "cut short"),
        (SOUND + SOUND[21:28], "twice"),
        (SOUND[:-1] + b"\x02", "not there"),
        (SOUND[:20] + b"\x09" + SOUND[21:], "codec 9"),
    ],
)
def test_labels_that_are_malformed_are_refused_and_the_records_are_not(headers, reason):
    data = encode_entry((b"a", b""), 5, headers)
    assert decode_entry(data).records == (b"a", b"")
    with pytest.raises(WireError, match=reason):
        READER.decode_labels(data)


def test_every_cut_of_the_columns_is_refused():
    labels = [Label(StreamId(n), n, b"k", (("h", b"v"),), n, is_null=n == 2) for n in range(3)]
    headers = encode_headers(labels)
    summary, columns = summary_of(headers), bytes(columns_of(headers).data)
    assert decode_labels(summary, columns, 3) == tuple(labels)
    for end in range(len(columns)):
        # With a whole column missing, labels may lack values but are never wrong.
        try:
            found = decode_labels(summary, columns[:end], 3)
        except WireError:
            continue
        assert [each.stream for each in found] == [0, 1, 2]
        assert end in _ends(columns)


def _ends(columns):
    ends, at = {0}, 0
    while at < len(columns):
        at += 5 + int.from_bytes(columns[at + 1 : at + 5], "big")
        ends.add(at)
    return ends


def test_record_count_is_read_without_the_headers():
    assert record_count_of(entry(READER, [Label(StreamId(1))] * 3)) == 3


@pytest.mark.parametrize("places", [[(1, 0)], [(1, 5)] * 3, [(1, 5), (1, 6)], [(1, 5), (2, 5)]])
def test_cached_batch_headers_equal_uncached_ones(places):
    labels = [BatchLabel(*place, 1, 1, 0, 2, n + 1, 70, 9) for n, place in enumerate(places)]
    assert encode_batch_headers(labels) == _encode_batch_headers(labels)

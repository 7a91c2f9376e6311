"""The origin column: its encoding, and its survival when the archive removes records."""

import pytest

from corfu.archiver.files.entries import OpenEntry, UnreadableError
from corfu.errors import WireError
from corfu.formats.archived_entry import EntryDetails, Row
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.entry import encode_entry
from corfu.formats.labels import Label, decode_labels, encode_headers, summary_of
from corfu.formats.origins import BatchOrigin, encode_origins, origin_bytes, origins_of

CODEC = EntryCodec(Compression("zstd"))
LABELS = [Label(1, 0, bytes([n]) * 40) for n in range(5)] + [Label(2, 0, b"row")]
ORIGINS = [
    BatchOrigin(0, 2, 0, b"first"),
    BatchOrigin(2, 3, 1023, b"second", [b"x", b"", b"secret"]),
]


def row_with(column, *, is_compressed=False):
    records = [bytes([n]) * 300 for n in range(len(LABELS))]
    entry = encode_entry(records, 1, encode_headers(LABELS, column))
    return Row(7, EntryDetails(), CODEC.compress(entry) if is_compressed else entry)


def keeping(row, *indexes):
    entry = OpenEntry(row, CODEC)
    return entry.with_only(
        lambda group: [n for n, i in enumerate(group.indexes) if entry.original_index(i) in indexes]
    )


def test_origins_round_trip_and_leave_the_other_labels_unchanged():
    column = encode_origins(ORIGINS)
    headers = encode_headers(LABELS, column)
    assert len(column) == sum(origin_bytes(each.metadata, each.details) for each in ORIGINS)
    assert origins_of(CODEC.columns(headers)) == ORIGINS
    assert decode_labels(summary_of(headers), CODEC.columns(headers), 6) == tuple(LABELS)
    assert origins_of(CODEC.columns(encode_headers(LABELS))) == []


def test_origin_has_its_documented_bytes():
    column = encode_origins([BatchOrigin(1, 2, 3, b"m", [b"", b"d"])])
    assert column == bytes.fromhex(
        "00000001 00000002 0003 00000001 00000009 6d 00000000 00000001 64"
    )


@pytest.mark.parametrize(
    "column",
    [
        encode_origins(ORIGINS)[:-1],
        encode_origins(ORIGINS) + b"\0",
        encode_origins(ORIGINS[::-1]),
        encode_origins([BatchOrigin(0, 0, 0, b"")]),
        bytes.fromhex("00000000 ffffffff 0000 00000000 00000001 00"),
        bytes.fromhex("00000000 00000001 0000 00000000 00000005 00000002 00"),
    ],
)
def test_malformed_origins_are_refused_and_their_entry_is_not_rewritten(column):
    with pytest.raises(WireError):
        origins_of(CODEC.columns(encode_headers(LABELS, column)))
    with pytest.raises(UnreadableError):
        keeping(row_with(column), 0)


@pytest.mark.parametrize("is_compressed", [False, True])
def test_archive_keeps_the_bounds_of_thinned_batches_and_erases_removed_details(is_compressed):
    row = keeping(row_with(encode_origins(ORIGINS), is_compressed=is_compressed), 1, 2, 3, 5)
    assert OpenEntry(row, CODEC).origins() == [
        ORIGINS[0],
        BatchOrigin(2, 3, 1023, b"second", [b"x", b"", b""]),
    ]
    row = keeping(row, 3, 5)
    assert OpenEntry(row, CODEC).origins() == [BatchOrigin(2, 3, 1023, b"second")]
    assert OpenEntry(keeping(row, 5), CODEC).origins() == []

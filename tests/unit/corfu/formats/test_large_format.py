"""The format of large appends, and the joining of malformed ones."""

from __future__ import annotations

import hashlib
import random
import struct

import pytest
from msgspec.structs import replace

from corfu.errors import ConflictError, WireError
from corfu.formats.compression import Compression, EntryCodec, MissingCodec
from corfu.formats.entry import encode_entry, head_of, headers_of
from corfu.formats.labels import (
    BatchLabel,
    Label,
    batch_labels,
    columns_of,
    encode_batch_headers,
    encode_headers,
    encode_main_headers,
    split_main_headers,
)
from corfu.formats.large import (
    BASIC_RECORDS_MAX,
    LARGE_BYTES_MAX,
    LARGE_RECORDS_MAX,
    PART_HEADERS,
    PARTS_MAX,
    LargeAppend,
    head_of_main,
    is_extended,
    is_main,
    is_part,
    listed_keys,
)
from corfu.formats.record_keys import key_hash, stream_key_hash
from corfu.formats.value import Value, data_value, head_value
from corfu.scans.large_reader import join
from corfu.types import State

CODEC = EntryCodec(Compression())
RECORDS = (b"hello", b"")
HEADERS = encode_headers([Label(7, 3, b"k"), Label(8, 3, is_null=True)])

STORED = (
    (
        "01000000004500000000000200000000000000050102001c0000000000000001000000070000000100000008"
        "000000018002000000020003080000001c0000004cd26d74b197372981000000000000000100000000000000"
        "020000000000000000"
    ),
    (
        "0100000000150000000000010000000000000005010100140000000000000001000000000000000180000000"
        "320000003b0102001c0000000000000001000000070000000100000008000000010002000000020003030000"
        "000900000001ff"
    ),
    (
        "0100000000150000000000010000000000000005010100140000000000000001000000000000000180000000"
        "1affffff6b060000000400000001000000050000000068656c6c6f"
    ),
)
"""RECORDS and HEADERS as the first version with large appends stored them, at offsets 0 to 2."""


def entries_of(records=RECORDS, headers=HEADERS, part_bytes=50):
    contents = LargeAppend(records, headers, 5)
    pieces = [contents.piece(*bounds) for bounds in contents.piece_bounds(part_bytes)]
    parts = [encode_entry([piece], 5, PART_HEADERS) for piece in pieces]
    return [contents.main_entry(range(1, len(parts) + 1)), *parts]


def values_of(entries):
    return [data_value(offset, entry, CODEC) for offset, entry in enumerate(entries)]


async def joined(values, reads=None):
    async def read(offset):
        if reads is not None:
            reads.append(offset)
        return values[offset] if offset < len(values) else Value(offset, State.JUNK)

    return await join(values[0], read)


def with_parts(main, length, offsets):
    counted, column = split_main_headers(main.headers)
    column = length.to_bytes(4) + column[4:12] + struct.pack(f">{len(offsets)}Q", *offsets)
    return replace(main, headers=encode_main_headers(counted, column))


async def test_stored_sample_lacks_only_the_key_list_and_joins_into_the_ordinary_value():
    main, *parts = entries_of()
    assert listed_keys(main) == [stream_key_hash(7, key_hash(b"k"))]
    unlisted = encode_entry([b""] * 2, 5, headers_of(main))
    assert tuple(entry.hex() for entry in (unlisted, *parts)) == STORED
    assert listed_keys(unlisted) is listed_keys(head_of(main)) is listed_keys(parts[0]) is None
    ordinary = data_value(0, encode_entry(RECORDS, 5, HEADERS), CODEC)
    assert await joined(values_of(map(bytes.fromhex, STORED))) == ordinary


async def test_records_are_joined_wherever_the_parts_end():
    records = (b"", b"first", b"", b"", b"second record", b"3", b"")
    headers = encode_headers([Label(7, len(record)) for record in records])
    ordinary = data_value(0, encode_entry(records, 5, headers), CODEC)
    for part_bytes in range(1, LargeAppend(records, headers, 5).size + 1):
        assert await joined(values_of(entries_of(records, headers, part_bytes))) == ordinary


def test_labels_alone_tell_the_kinds_apart_and_ordinary_decoders_refuse_them():
    main, part, _ = values_of(entries_of())
    kinds = [(is_main(h), is_part(h)) for h in (main.headers, part.headers, HEADERS, b"", b"\1")]
    assert kinds == [(True, False), (False, True), *[(False, False)] * 3]
    with pytest.raises(WireError, match="codec 128"):
        columns_of(main.headers)


def test_head_of_a_main_entry_has_the_labels_and_size_of_its_batches():
    labels = [BatchLabel(7, 256, 7, 7, 1, 9, count=3, size=5, newest_ms=1)]
    headers = encode_batch_headers(labels)
    entry = entries_of([b"batch"], headers)[0]
    head = head_of_main(head_value(0, head_of(entry), CODEC))
    assert (head.headers, head.records, head.record_count) == (headers, (), 1)
    assert batch_labels(head.headers) == labels
    assert head.entry_bytes == len(encode_entry([b"batch"], 5, headers))


@pytest.mark.more
@pytest.mark.parametrize("count", [BASIC_RECORDS_MAX, 100_000, LARGE_RECORDS_MAX])
async def test_largest_append_fits_its_main_entry_even_with_the_smallest_parts(count):
    labels = [Label(1 + n * 64 // count, n % 1024, b"%d" % n, time_us=n) for n in range(count)]
    records = (bytes(LARGE_BYTES_MAX // count),) * count
    entries = entries_of(records, encode_headers(labels), 1024)
    assert len(entries) == 1 + PARTS_MAX
    assert is_extended((values := values_of(entries))[0]) == (count > BASIC_RECORDS_MAX)
    assert (listed_keys(entries[0]) is None) == (count == LARGE_RECORDS_MAX)
    assert (await joined(values)).records == records


ALTERNATING = [Label(7 + n % 2, n * 37 % 1024, b"%d" % n, time_us=n % 50) for n in range(70)]
"""Labels that have too many runs for the basic format."""


def test_head_of_an_extended_append_has_the_slots_of_each_stream_and_the_newest_time():
    entry = entries_of([b"x"] * 70, encode_headers(ALTERNATING), 1000)[0]
    assert hashlib.sha256(headers_of(entry)).hexdigest()[:16] == "ccd921334ed50f87"
    head = head_of_main(head_value(0, head_of(entry), CODEC))
    places = sorted((each.stream, each.slot) for each in ALTERNATING)
    assert head.headers == encode_headers([Label(*each, time_us=49) for each in places])


@pytest.mark.rule("joined-is-bounded")
async def test_damaged_labels_of_an_extended_main_entry_raise_only_conflict_error():
    main, *parts = values_of(entries_of([b"x"] * 70, encode_headers(ALTERNATING), 1000))
    for at in range(len(main.headers)):
        headers = bytearray(main.headers)
        headers[at] ^= 0x80
        with pytest.raises(ConflictError):
            await joined([replace(main, headers=bytes(headers)), *parts])


@pytest.mark.rule("joined-is-bounded")
@pytest.mark.parametrize(
    ("length", "offsets"),
    [
        (18 << 20, [1, 2]),
        (0, [1, 2]),
        (80, []),
        (80, [1, 1]),
        (80, [0, 1]),
        (80, [1, 2**63]),
        (80, range(1, PARTS_MAX + 2)),
    ],
)
async def test_impossible_length_or_offsets_are_refused_before_any_read(length, offsets):
    (main, *parts), reads = values_of(entries_of()), []
    with pytest.raises(ConflictError, match="offset 0 holds an unreadable large append"):
        await joined([with_parts(main, length, offsets), *parts], reads)
    assert reads == []


@pytest.mark.rule("joined-is-bounded")
async def test_reading_stops_once_the_parts_exceed_the_declared_length():
    (main, part, _), reads = values_of(entries_of()), []
    with pytest.raises(ConflictError, match="more than the declared 80 bytes"):
        await joined([with_parts(main, 80, range(1, 1001)), *[part] * 1000], reads)
    assert len(reads) <= 32


@pytest.mark.rule("joined-is-bounded")
async def test_parts_that_do_not_match_their_main_entry_are_refused():
    main, first, second = values_of(entries_of())
    other_stream = split_main_headers(
        values_of(entries_of(RECORDS, encode_headers([Label(9)] * 2)))[0].headers
    )[0]
    relabelled = encode_main_headers(other_stream, split_main_headers(main.headers)[1])
    for values, text in [
        ([main, second, first], "length and digest"),
        ([main, first], "offset 2 is not a part"),
        ([main, first, replace(second, headers=b"")], "offset 2 is not a part"),
        ([replace(main, headers=relabelled), first, second], "labels that differ"),
        ([replace(main, records=(b"",)), first, second], "do not add up"),
    ]:
        with pytest.raises(ConflictError, match=text):
            await joined(values)


async def test_damaged_labels_of_a_main_entry_raise_only_conflict_error():
    rng, (main, *parts) = random.Random(0), values_of(entries_of())
    for _ in range(300):
        headers = bytearray(main.headers)
        headers[rng.randrange(len(headers))] ^= rng.randrange(1, 256)
        with pytest.raises(ConflictError):
            await joined([replace(main, headers=bytes(headers)), *parts])


@pytest.mark.rule("part-lost-all-lost")
async def test_unreadable_part_passes_its_state_or_missing_codec_to_the_main_entry():
    main, first, second = values_of(entries_of())
    for state in (State.LOST, State.TRIMMED):
        assert await joined([main, first, Value(2, state)]) == Value(0, state)
    missing = MissingCodec("zstandard")
    found = await joined(
        [main, first, replace(second, records=(), missing=missing, omitted=(1, 9))]
    )
    assert (found.offset, found.missing, found.records) == (0, missing, ())

"""The byte format of an entry: a batch of records, as clients encode and decode it.

Storage units and the sequencer do not decode records. All integers are big-endian:

    version u8, codec u8, reserved u16, header bytes u16, reserved u16, record count u32,
    client timestamp u64 (microseconds since 1970), headers, one u32 length a record, records

The fixed fields before `headers` are the entry's head. `headers` holds the records' streams and
other metadata (`corfu.formats.labels`), and a reader that wants only the records skips it.

In a compressed entry, the lengths and records are compressed together. They are preceded by their
uncompressed size (u32) and, if the codec uses one, a dictionary id (u64).
`corfu.formats.compression` runs the codecs, and this module handles only the surrounding bytes. The
head is never compressed, so a search by time decompresses nothing. The entry's own size field
overrides whatever the codec declares, so one check bounds the cost of a forged entry. LZ4 is used
without its frame format, because entries already have lengths and digests.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from msgspec import Struct

from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import WireError

FORMAT_VERSION = 1

CODEC_NONE = 0
"""No compression. An entry with a codec number that is not listed here is rejected."""

CODEC_ZSTD = 1
CODEC_LZ4 = 2
CODEC_ZSTD_DICTIONARY = 3

_CODEC_HEAD_ONLY = b"\xff"
"""The codec byte in the result of `head_of`. No stored entry has it."""

_HEAD = struct.Struct(">BBHHHIQ")
_EXPANDED = struct.Struct(">I")
_EXPANDED_DICTIONARY = struct.Struct(">IQ")
_SIZES = {
    CODEC_ZSTD: _EXPANDED,
    CODEC_LZ4: _EXPANDED,
    CODEC_ZSTD_DICTIONARY: _EXPANDED_DICTIONARY,
}
"""The fields that precede the compressed bytes, for each codec."""

RECORD_LENGTH_BYTES = 4

_EQUAL_MAX = 4096
"""The maximum records to split with one struct format, which needs memory for each record."""

ENTRY_HEAD_BYTES = _HEAD.size

RECORD_BYTES_MAX = ENTRY_BYTES_MAX - ENTRY_HEAD_BYTES - RECORD_LENGTH_BYTES
"""The maximum size of a record, which then fills an entry by itself."""


class EntryBody(Struct, frozen=True):
    """A decoded entry. `timestamp_us` is the time of its packing, and does not define order."""

    timestamp_us: int
    records: Sequence[bytes]


class Compressed(NamedTuple):
    """The parts of a compressed entry, before decompression.

    `uncompressed_head` is the head and headers that the entry would have without compression.
    `expanded_bytes` is the declared size of the lengths and records: large enough for the record
    count, and no larger than an uncompressed entry allows. `dictionary` is 0 if none is used.
    """

    codec: int
    uncompressed_head: bytes
    expanded_bytes: int
    dictionary: int
    data: memoryview


def packed_bytes(record: bytes) -> int:
    """Return the number of bytes that a record adds to an entry."""
    return RECORD_LENGTH_BYTES + len(record)


def encode_entry(
    records: Sequence[bytes | memoryview], timestamp_us: int, headers: bytes = b""
) -> bytes:
    """Encode one or more records as an uncompressed entry."""
    assert records
    count = len(records)
    head = _HEAD.pack(FORMAT_VERSION, CODEC_NONE, 0, len(headers), 0, count, timestamp_us)
    lengths = struct.pack(f">{count}I", *map(len, records))
    data = b"".join((head, headers, lengths, *records))
    assert len(data) <= ENTRY_BYTES_MAX
    return data


def encode_compressed(uncompressed: bytes, codec: int, dictionary: int, data: bytes) -> bytes:
    """Encode the compressed form of an entry.

    Args:
        uncompressed: The entry as `encode_entry` returned it.
        codec: The codec that produced `data`.
        dictionary: The id of the dictionary, which only CODEC_ZSTD_DICTIONARY uses.
        data: The compressed form of everything after the entry's head and headers.
    """
    at = records_at(uncompressed)
    sizes = encode_sizes(codec, len(uncompressed) - at, dictionary)
    return b"".join((uncompressed[:1], bytes((codec,)), uncompressed[2:at], sizes, data))


def encode_sizes(codec: int, expanded: int, dictionary: int) -> bytes:
    """Encode the fields that precede compressed bytes. They are empty for CODEC_NONE."""
    if codec == CODEC_NONE:
        return b""
    if codec == CODEC_ZSTD_DICTIONARY:
        return _EXPANDED_DICTIONARY.pack(expanded, dictionary)
    return _EXPANDED.pack(expanded)


def decode_entry(data: bytes) -> EntryBody:
    """Decode an uncompressed entry.

    Raises:
        WireError: The data is not exactly one valid uncompressed entry.
    """
    if not ENTRY_HEAD_BYTES < len(data) <= ENTRY_BYTES_MAX:
        raise WireError(f"an entry of {len(data)} bytes")
    version, codec, reserved, headers, reserved_too, count, timestamp = _HEAD.unpack_from(data)
    if version != FORMAT_VERSION or codec != CODEC_NONE:
        raise WireError(f"an entry of format {version}, codec {codec}")
    lengths_at = ENTRY_HEAD_BYTES + headers
    at = lengths_at + RECORD_LENGTH_BYTES * count
    # Check the count against the available bytes before allocating anything of that size.
    if reserved or reserved_too or not count or at > len(data):
        raise WireError("an entry whose head is malformed")
    lengths = struct.unpack_from(f">{count}I", data, lengths_at)
    end = at + sum(lengths)
    if end != len(data):
        raise WireError(f"an entry of {len(data)} bytes that should have {end}")
    if count <= _EQUAL_MAX and lengths.count(lengths[0]) == count:
        return EntryBody(timestamp, _equal_lengths_format(lengths[0], count).unpack_from(data, at))
    records = []
    for length in lengths:
        records.append(data[at : at + length])
        at += length
    return EntryBody(timestamp, tuple(records))


@lru_cache(maxsize=64)
def _equal_lengths_format(length: int, count: int) -> struct.Struct:
    """Return a struct format that splits `count` records of equal length.

    Many logs hold records of one size. Measured: 590 records of 100 bytes take 27 us, against 142
    us by slicing. 59 records of 1,000 bytes take 9.3 us, against 10.9 us.
    """
    return struct.Struct(f"{length}s" * count)


def decode_compressed(data: bytes) -> Compressed:
    """Split a compressed entry into its parts.

    The caller decompresses the data, appends it to `uncompressed_head`, and passes the result to
    `decode_entry`, which validates everything that is not validated here.

    Raises:
        WireError: The entry is malformed, or declares impossible sizes.
    """
    if not ENTRY_HEAD_BYTES < len(data) <= ENTRY_BYTES_MAX:
        raise WireError(f"an entry of {len(data)} bytes")
    version, codec, _, headers, _, count, _ = _HEAD.unpack_from(data)
    at = ENTRY_HEAD_BYTES + headers
    if version != FORMAT_VERSION or codec == CODEC_NONE:
        raise WireError(f"an entry of format {version}, codec {codec}")
    packed = decode_sizes(codec, data, at)
    # Check before allocating anything of that size. This bounds the cost of a forged entry.
    if not 0 < RECORD_LENGTH_BYTES * count <= packed.expanded_bytes <= ENTRY_BYTES_MAX - at:
        raise WireError(f"an entry of {count} records in {packed.expanded_bytes} bytes")
    return packed._replace(uncompressed_head=b"".join((data[:1], bytes((CODEC_NONE,)), data[2:at])))


def decode_sizes(codec: int, data: bytes, at: int) -> Compressed:
    """Decode the size fields at `at`, and return them with the data that follows.

    With CODEC_NONE there are no size fields, and the data starts at `at`.

    Raises:
        WireError: The codec is unknown, the fields are truncated, or the size exceeds the limit.
    """
    if codec == CODEC_NONE:
        return Compressed(codec, b"", len(data) - at, 0, memoryview(data)[at:])
    sizes = _SIZES.get(codec)
    if sizes is None or at + sizes.size > len(data):
        raise WireError(f"codec {codec} in an entry of {len(data)} bytes")
    expanded, dictionary = (*sizes.unpack_from(data, at), 0)[:2]
    if not 0 < expanded <= ENTRY_BYTES_MAX:
        raise WireError(f"codec {codec} that would make {expanded} bytes")
    return Compressed(codec, b"", expanded, dictionary, memoryview(data)[at + sizes.size :])


def records_at(data: bytes) -> int:
    """Return the index at which the headers of a valid entry end."""
    return ENTRY_HEAD_BYTES + int.from_bytes(data[4:6], "big")


def headers_of(data: bytes) -> bytes:
    """Return the headers of a valid entry."""
    return data[ENTRY_HEAD_BYTES : ENTRY_HEAD_BYTES + int.from_bytes(data[4:6])]


def with_headers(data: bytes, headers: bytes) -> bytes:
    """Return a valid entry with its headers replaced."""
    records = memoryview(data)[records_at(data) :]
    length = len(headers).to_bytes(2)
    return b"".join((data[:4], length, data[6:ENTRY_HEAD_BYTES], headers, records))


def head_of(data: bytes) -> bytes:
    """Strip an entry's records, keeping its head, its headers and the size of the records."""
    at = records_at(data)
    return b"".join(
        (data[:1], _CODEC_HEAD_ONLY, data[2:at], _EXPANDED.pack(uncompressed_bytes(data) - at))
    )


def has_valid_head(data: bytes) -> bool:
    """Return True if the head is plausible. An entry and its `head_of` give the same result."""
    return checked_contents(data) is not None


def checked_contents(data: bytes) -> tuple[int, int] | None:
    """Like `contents_of`, but return None unless the head is plausible."""
    if len(data) < ENTRY_HEAD_BYTES:
        return None
    _, codec, _, headers, _, count, _ = _HEAD.unpack_from(data)
    at, lengths = ENTRY_HEAD_BYTES + headers, RECORD_LENGTH_BYTES * count
    if len(data) < at + _EXPANDED.size:
        return None
    size = len(data) - at if codec == CODEC_NONE else _EXPANDED.unpack_from(data, at)[0]
    return (count, size - lengths) if 0 < lengths <= size < ENTRY_BYTES_MAX else None


def timestamp_us_of(data: bytes) -> int:
    """Return the timestamp of a valid entry, without decompressing it."""
    return int.from_bytes(data[12:ENTRY_HEAD_BYTES], "big")


def record_count_of(data: bytes) -> int:
    """Return the record count of a valid entry, without decompressing it."""
    return int.from_bytes(data[8:12], "big")


def contents_of(data: bytes) -> tuple[int, int]:
    """Return the record count of a valid entry, and the total size of its records."""
    _, _, _, headers, _, count, _ = _HEAD.unpack_from(data)
    overhead = ENTRY_HEAD_BYTES + headers + RECORD_LENGTH_BYTES * count
    return count, uncompressed_bytes(data) - overhead


def uncompressed_bytes(data: bytes) -> int:
    """Return the uncompressed size of a valid entry: roughly the memory its records need."""
    if data[1] == CODEC_NONE:
        return len(data)
    at = records_at(data)
    (expanded,) = _EXPANDED.unpack_from(data, at)
    return at + int(expanded)

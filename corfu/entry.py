"""What an entry's bytes and its id mean: a batch of records, as clients pack and unpack it.

Pure. Units and the sequencer never look inside. All integers are big-endian:

    version u8, codec u8, reserved u16, header bytes u16, reserved u16, record count u32,
    client timestamp u64 (microseconds since 1970), headers, one u32 length a record, records

`headers` say of the records to which streams they belong, and more (`corfu.labels`); whoever wants
the records alone skips them.

In a compressed entry lengths and records stand together in what a codec made of them, behind
their length u32 and, if the codec needed one, the id u64 of a dictionary. What compresses and
expands is `corfu.compression`; here are only the bytes around it. The head stays plain, so who
looks for a time expands nothing. The entry itself says how long it gets, whatever the codec says of
that: one rule bounds what a forged entry costs. LZ4 has no frame: entries have lengths and digests.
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
"""Records stand as they are. Codecs without a number here are refused, never guessed."""

CODEC_ZSTD = 1
CODEC_LZ4 = 2
CODEC_ZSTD_DICTIONARY = 3

_CODEC_HEAD_ONLY = b"\xff"
"""Stands for the codec in what `head_of` makes. No stored entry has it."""

_HEAD = struct.Struct(">BBHHHIQ")
_EXPANDED = struct.Struct(">I")
_EXPANDED_DICTIONARY = struct.Struct(">IQ")
_SIZES = {
    CODEC_ZSTD: _EXPANDED,
    CODEC_LZ4: _EXPANDED,
    CODEC_ZSTD_DICTIONARY: _EXPANDED_DICTIONARY,
}
"""What stands before the compressed bytes, by codec."""

RECORD_LENGTH_BYTES = 4

_EQUAL_MAX = 4096
"""Records of an entry that are cut apart by one format: it takes memory for each of them."""

ENTRY_HEAD_BYTES = _HEAD.size

RECORD_BYTES_MAX = ENTRY_BYTES_MAX - ENTRY_HEAD_BYTES - RECORD_LENGTH_BYTES
"""Largest record: it fills an entry alone."""


class EntryBody(Struct, frozen=True):
    """A decoded entry. `timestamp_us` is the appending client's clock: a remark, no order."""

    timestamp_us: int
    records: Sequence[bytes]


class Compressed(NamedTuple):
    """A compressed entry taken apart, as far as that needs no codec.

    `uncompressed_head` is the head, and headers, of the same entry without a codec. `expanded_bytes` is
    how long lengths and records are together, as the entry says: enough for its record count, and
    no more than a plain entry could hold. `dictionary` is 0 for none.
    """

    codec: int
    uncompressed_head: bytes
    expanded_bytes: int
    dictionary: int
    data: memoryview


def packed_bytes(record: bytes) -> int:
    """Return how many bytes a record adds to its entry."""
    return RECORD_LENGTH_BYTES + len(record)


def encode_entry(records: Sequence[bytes], timestamp_us: int, headers: bytes = b"") -> bytes:
    """Return the entry that holds `records`, at least one, in their order."""
    assert records
    count = len(records)
    head = _HEAD.pack(FORMAT_VERSION, CODEC_NONE, 0, len(headers), 0, count, timestamp_us)
    lengths = struct.pack(f">{count}I", *map(len, records))
    data = b"".join((head, headers, lengths, *records))
    assert len(data) <= ENTRY_BYTES_MAX
    return data


def encode_compressed(uncompressed: bytes, codec: int, dictionary: int, data: bytes) -> bytes:
    """Return the entry `uncompressed`, made by `encode_entry`, with `data` for its lengths and records.

    Args:
        uncompressed: The entry as it would stand without a codec.
        codec: What made `data`.
        dictionary: The id of the dictionary that it needed; only CODEC_ZSTD_DICTIONARY has one.
        data: What the codec made of everything behind the head and the headers of `uncompressed`.
    """
    at = records_at(uncompressed)
    sizes = encode_sizes(codec, len(uncompressed) - at, dictionary)
    return b"".join((uncompressed[:1], bytes((codec,)), uncompressed[2:at], sizes, data))


def encode_sizes(codec: int, expanded: int, dictionary: int) -> bytes:
    """Return what stands before compressed bytes; nothing before plain ones."""
    if codec == CODEC_NONE:
        return b""
    if codec == CODEC_ZSTD_DICTIONARY:
        return _EXPANDED_DICTIONARY.pack(expanded, dictionary)
    return _EXPANDED.pack(expanded)


def decode_entry(data: bytes) -> EntryBody:
    """Return what `data` holds.

    Raises:
        WireError: It is no plain entry of this format, every byte accounted for.
    """
    if not ENTRY_HEAD_BYTES < len(data) <= ENTRY_BYTES_MAX:
        raise WireError(f"an entry of {len(data)} bytes")
    version, codec, reserved, headers, reserved_too, count, timestamp = _HEAD.unpack_from(data)
    if version != FORMAT_VERSION or codec != CODEC_NONE:
        raise WireError(f"an entry of format {version}, codec {codec}")
    lengths_at = ENTRY_HEAD_BYTES + headers
    at = lengths_at + RECORD_LENGTH_BYTES * count
    # The count is checked against the bytes there are before anything of its size is made.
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
    """Return what cuts records of one length apart.

    Many logs hold records of one size. Measured, 590 records of 100 bytes: 27 us, against 142 by
    slicing; 59 of 1,000 bytes: 9.3 against 10.9.
    """
    return struct.Struct(f"{length}s" * count)


def decode_compressed(data: bytes) -> Compressed:
    """Return the parts of a compressed entry.

    Who has expanded them puts what came out behind `uncompressed_head` and has it decoded: that is a
    plain entry, and all that is not looked at here is looked at then.

    Raises:
        WireError: It is none of this format, or says of itself what cannot be.
    """
    if not ENTRY_HEAD_BYTES < len(data) <= ENTRY_BYTES_MAX:
        raise WireError(f"an entry of {len(data)} bytes")
    version, codec, _, headers, _, count, _ = _HEAD.unpack_from(data)
    at = ENTRY_HEAD_BYTES + headers
    if version != FORMAT_VERSION or codec == CODEC_NONE:
        raise WireError(f"an entry of format {version}, codec {codec}")
    packed = decode_sizes(codec, data, at)
    # Checked before anything of that size is made: this bounds what a forged entry can cost.
    if not 0 < RECORD_LENGTH_BYTES * count <= packed.expanded_bytes <= ENTRY_BYTES_MAX - at:
        raise WireError(f"an entry of {count} records in {packed.expanded_bytes} bytes")
    return packed._replace(uncompressed_head=b"".join((data[:1], bytes((CODEC_NONE,)), data[2:at])))


def decode_sizes(codec: int, data: bytes, at: int) -> Compressed:
    """Return what a codec made, with its sizes, which stand at `at`; without a codec all the rest.

    Raises:
        WireError: The codec is unknown, the sizes are cut short, or too much would come out.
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
    """Return where the headers of a sound entry end."""
    return ENTRY_HEAD_BYTES + int.from_bytes(data[4:6], "big")


def headers_of(data: bytes) -> bytes:
    """Return the headers of a sound entry."""
    return data[ENTRY_HEAD_BYTES : records_at(data)]


def head_of(data: bytes) -> bytes:
    """Return an entry without its records: like a compressed one that ends behind their length."""
    at = records_at(data)
    return b"".join(
        (data[:1], _CODEC_HEAD_ONLY, data[2:at], _EXPANDED.pack(uncompressed_bytes(data) - at))
    )


def has_valid_head(data: bytes) -> bool:
    """Tell whether what the head says could be true. The same for an entry and its `head_of`."""
    at = records_at(data)
    if len(data) < at + _EXPANDED.size:
        return False
    return (
        0
        < RECORD_LENGTH_BYTES * record_count_of(data)
        <= uncompressed_bytes(data) - at
        < ENTRY_BYTES_MAX
    )


def timestamp_us_of(data: bytes) -> int:
    """Return the timestamp of a sound entry, which stands in its head whatever its codec is."""
    return int.from_bytes(data[12:ENTRY_HEAD_BYTES], "big")


def record_count_of(data: bytes) -> int:
    """Return how many records a sound entry holds, whatever its codec is."""
    return int.from_bytes(data[8:12], "big")


def contents_of(data: bytes) -> tuple[int, int]:
    """Return how many records a sound entry holds, and how many bytes these have in all."""
    count = record_count_of(data)
    return count, uncompressed_bytes(data) - records_at(data) - RECORD_LENGTH_BYTES * count


def uncompressed_bytes(data: bytes) -> int:
    """Return how long a sound entry is as a plain one: what its records take in memory, about."""
    if data[1] == CODEC_NONE:
        return len(data)
    at = records_at(data)
    (expanded,) = _EXPANDED.unpack_from(data, at)
    return at + int(expanded)

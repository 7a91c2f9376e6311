"""Partial entries, which have only the records that a reader has chosen. No I/O.

Servers build them (`corfu.formats.reducer`) and never store them. All integers are big-endian:

    254 u8, codec u8, size fields as in a compressed entry, and then, compressed together:
    timestamp u64, record count u32, label bytes u32, labels,
    one u32 a record: the indexes omitted before it, one u32 length a record, records

The records inside Kafka batches become native records. Small partial entries compress poorly, so
a unit may compress those that are adjacent in its reply as one block:

    253 u8, codec u8, size fields, and then, compressed: offset u64, length u32, partial entry, ...

A choice is encoded as:

    flags u8, with flag 1 one bit a slot (128 bytes, lowest bit first),
    ranges: offset u64, first index u32, end index u32
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise, starmap
from typing import NamedTuple

from corfu.errors import WireError
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.entry import CODEC_NONE, decode_sizes
from corfu.formats.labels import SLOTS
from corfu.formats.value import Value, data_value
from corfu.types import Offset, State

MARKER = b"\xfe"
"""The first byte of a partial entry. No format version of stored entries has this number."""

BLOCK_MARKER = b"\xfd"
BLOCK_ROW = struct.Struct(">QI")
"""The first byte of a block, and the fields before each of its entries."""

_UNCOMPRESSED = MARKER + bytes((CODEC_NONE,))
_HEAD = struct.Struct(">QII")
_RANGE = struct.Struct(">QII")

NO_RECORDS = _UNCOMPRESSED + bytes(_HEAD.size)
"""The partial entry without records."""

_HAS_SLOTS = 1

BY_KEY = 2
"""A flag of a choice: the slots are those of `SlotMapping.KEY`."""

ACCEPTS_ZSTD = 4
"""A flag of a choice: the reader can decompress zstd."""

ONLY_RANGES = 8
"""A flag of a choice: only the offsets that have ranges are wanted."""

STORED_RECORDS = 16
"""A flag of a choice: no labels are wanted, and a Kafka batch counts as one record."""

EVERY_SLOT = (1 << SLOTS) - 1
"""The slots of a choice that removes only the records of other streams."""

CHOICE_RANGES_MAX = 1024
INDEX_END = 2**32 - 1
"""The end of a range that reaches the end of its entry."""

IndexRange = tuple[Offset, int, int]
"""An offset, and the first index and the end index of adjacent records in its entry."""


class RecordChoice(NamedTuple):
    """The records that a reader wants of the entries that pass its filter.

    Attributes:
        flags: The flags above.
        slots: One bit for each wanted hash slot. With None, entries without a range stay whole.
        ranges: Ascending, disjoint ranges. An offset without a range is wanted at all indexes.
    """

    flags: int = 0
    slots: int | None = None
    ranges: Sequence[IndexRange] = ()

    def encode(self) -> bytes:
        """Return the value of `ReadPartial.choice`."""
        head = bytes((self.flags,))
        if self.slots is not None:
            head = bytes((self.flags | _HAS_SLOTS,)) + self.slots.to_bytes(SLOTS // 8, "little")
        return head + b"".join(starmap(_RANGE.pack, self.ranges))

    @staticmethod
    def decode(data: bytes) -> RecordChoice | None:
        """Decode a choice. Return None if it is malformed, or has an unknown flag."""
        if not data or data[0] >= 2 * STORED_RECORDS:
            return None
        at = 1 + SLOTS // 8 if data[0] & _HAS_SLOTS else 1
        count, rest = divmod(len(data) - at, _RANGE.size)
        if rest or not 0 <= count <= CHOICE_RANGES_MAX:
            return None
        ranges, reached = list(_RANGE.iter_unpack(data[at:])), (0, 0)
        for offset, first, end in ranges:
            if first >= end or (offset, first) < reached:
                return None
            reached = offset, end
        slots = int.from_bytes(data[1:at], "little") if at > 1 else None
        return RecordChoice(data[0] & ~_HAS_SLOTS, slots, ranges)


def reader_flags(codec: EntryCodec, *, by_key: bool) -> int:
    """Return the flags of a reader that wants records with their labels."""
    accepts_zstd = codec.native is not None or codec.has_zstd
    return BY_KEY * by_key | ACCEPTS_ZSTD * accepts_zstd


def ranges_of(positions: Iterable[tuple[Offset, int]]) -> list[IndexRange]:
    """Return the fewest ranges that cover exactly these positions."""
    ranges: list[IndexRange] = []
    last, first, end = -1, 0, 0
    for offset, index in sorted(positions):
        if offset == last and index <= end:
            ranges.pop()
        else:
            last, first = offset, index
        ranges.append((offset, first, end := index + 1))
    return ranges


def encode_partial(
    timestamp_us: int, headers: bytes, indexes: Sequence[int], records: Sequence[bytes]
) -> bytes:
    """Encode an uncompressed partial entry."""
    gaps = [index - previous - 1 for previous, index in pairwise((-1, *indexes))]
    numbers = struct.pack(f">{2 * len(records)}I", *gaps, *map(len, records))
    head = _HEAD.pack(timestamp_us, len(records), len(headers))
    return b"".join((_UNCOMPRESSED, head, headers, numbers, *records))


def partial_value(offset: Offset, entry: bytes, codec: EntryCodec) -> Value:
    """Like `data_value`, for a reader that has asked for partial entries. May raise WireError."""
    if len(entry) < len(_UNCOMPRESSED) or not entry.startswith(MARKER):
        return data_value(offset, entry, codec)
    value: Value | None = codec.native.partial_value(offset, entry) if codec.native else None
    if value is not None:
        return value
    if entry.startswith(_UNCOMPRESSED):
        return _decode_body(offset, entry[len(_UNCOMPRESSED) :])
    return partial_value(offset, _UNCOMPRESSED + _expand(entry, codec), codec)


def block_values(block: bytes, offsets: range, codec: EntryCodec) -> list[Value]:
    """Decode a block, whose entries must be within `offsets`. May raise WireError."""
    body, at, values = _expand(block, codec), 0, []
    while at + BLOCK_ROW.size <= len(body):
        offset, length = BLOCK_ROW.unpack_from(body, at)
        at += BLOCK_ROW.size + length
        if offset not in offsets or not (entry := body[at - length : at]).startswith(_UNCOMPRESSED):
            raise WireError(f"a block with an invalid entry for offset {offset}")
        values.append(partial_value(offset, entry, codec))
    if not values or at != len(body):
        raise WireError("a block of partial entries that is cut short")
    return values


def _expand(data: bytes, codec: EntryCodec) -> bytes:
    """Return the uncompressed bytes that follow a marker and a codec."""
    if (number := int.from_bytes(data[1:2])) == CODEC_NONE:
        return data[2:]
    fast: bytes | None = codec.native.decompress(number, data[2:]) if codec.native else None
    body = fast or codec.expand(decode_sizes(number, data, 2))
    if isinstance(body, MissingCodec):
        raise WireError(f"a partial entry of codec {number}, which this reader did not accept")
    return body


def _decode_body(offset: Offset, body: bytes) -> Value:
    try:
        timestamp_us, count, label_bytes = _HEAD.unpack_from(body)
        at = _HEAD.size + label_bytes
        numbers = struct.unpack_from(f">{2 * count}I", body, at)
    except struct.error as error:
        raise WireError(f"a partial entry that is cut short: {error}") from error
    ends = list(accumulate(numbers[count:], initial=at + 8 * count))
    indexes = tuple([n + omitted for n, omitted in enumerate(accumulate(numbers[:count]))])
    if ends[-1] != len(body) or (indexes[-1] >= INDEX_END if count else label_bytes):
        raise WireError("a partial entry whose lengths or indexes are impossible")
    records, headers = tuple([body[a:b] for a, b in pairwise(ends)]), body[_HEAD.size : at]
    return Value(offset, State.DATA, records, len(body), timestamp_us, None, headers, None, indexes)

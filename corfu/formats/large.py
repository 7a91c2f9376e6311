"""The format of large appends, which do not fit in one entry.

A large append is stored as one *main entry* and its *parts*, all of them ordinary entries whose
labels have the column codec `CODEC_LARGE`. The main entry has the lowest offset, and gives the
records their positions. Its labels hold only what a gateway needs to count them. Its first record
lists the hashes of their keys for the units' index, and its others are empty. The parts hold
consecutive pieces of the *payload*:

    length of the complete labels u32, those labels, one u32 length a record, records

An append beyond the *basic* limits is *extended*. The slots and times of its records would not fit
in the main entry's labels, which have the number of records in each slot and the newest time.

This module does no I/O. `corfu.client.appends.large_writer` and `corfu.scans.large_reader` do.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate, chain, pairwise, repeat, starmap
from typing import NamedTuple

import xxhash
from msgspec.structs import replace

from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import WireError
from corfu.formats.entry import (
    CODEC_NONE,
    ENTRY_HEAD_BYTES,
    RECORD_LENGTH_BYTES,
    encode_entry,
    headers_of,
    record_count_of,
    records_at,
)
from corfu.formats.labels import (
    CODEC_LARGE,
    HEADERS_BYTES_MAX,
    Label,
    columns_of,
    counted_headers,
    decode_runs_and_keys,
    encode_headers,
    encode_main_headers,
    has_slot_counts,
    parts_column,
    sorted_counted_headers,
    split_main_headers,
    summary_of,
)
from corfu.formats.record_keys import key_hash, stream_key_hash
from corfu.formats.token_streams import streams_of_headers
from corfu.formats.value import Value
from corfu.types import OFFSET_MAX, Offset, State

LARGE_BYTES_MAX = 16 << 20
"""The maximum total size of the records of a large append."""

LARGE_LABEL_BYTES_MAX = 16 << 20
"""The maximum size of its labels, which include the records' keys and headers."""

LARGE_RECORDS_MAX = 200_000
"""The maximum number of its records. Their lengths must fit in the main entry."""

BASIC_LABEL_BYTES_MAX = 1 << 20
"""The maximum size of the labels in the basic format, and of any single record's labels."""

BASIC_RECORDS_MAX = 4096
"""The maximum number of records in the basic format, which also has at most `RUNS_MAX` runs."""

PARTS_MAX = 1024

PART_HEADERS = encode_headers([Label()])[:-1] + bytes((CODEC_LARGE,))
"""The labels of every part: one record of no stream, and no columns."""

_LABELS_LENGTH = struct.Struct(">I")
_PAYLOAD = struct.Struct(">IQ")
_OFFSET_BYTES = 8

_KEY_LIST_VERSION = b"\x01"
_KEY_HASH_BYTES = 5
_KEY_LIST_BYTES_MAX = ENTRY_BYTES_MAX - ENTRY_HEAD_BYTES - HEADERS_BYTES_MAX
"""The room for the list of keys and the record lengths. A longer list is omitted."""


def _payload_bytes_max(label_bytes_max: int, records_max: int) -> int:
    index = _LABELS_LENGTH.size + label_bytes_max + RECORD_LENGTH_BYTES * records_max
    return index + LARGE_BYTES_MAX


_PAYLOAD_BYTES_MAX = _payload_bytes_max(LARGE_LABEL_BYTES_MAX, LARGE_RECORDS_MAX)
_BASIC_PAYLOAD_BYTES_MAX = _payload_bytes_max(BASIC_LABEL_BYTES_MAX, BASIC_RECORDS_MAX)


class PartList(NamedTuple):
    """The payload's length and digest, and the offsets of its parts in payload order."""

    length: int
    digest: int
    offsets: tuple[Offset, ...]


class LargeAppend:
    """The records and labels of a large append, encoded for writing.

    Attributes:
        timestamp_us: The timestamp of the main entry and the parts.
        streams: The streams that the main entry's token names.
        size: The size of the payload, which is the records and their labels.
        is_extended: Whether it exceeds the basic limits (rule `extended-after-upgrade`).
    """

    def __init__(self, records: Sequence[bytes], headers: bytes, timestamp_us: int) -> None:
        """Encode records and their uncompressed labels, which must be within the limits."""
        self.timestamp_us = timestamp_us
        self._record_count = len(records)
        assert 0 < len(records) <= LARGE_RECORDS_MAX
        assert len(headers) <= LARGE_LABEL_BYTES_MAX
        self.streams = streams_of_headers(headers)
        lengths = struct.pack(f">{len(records)}I", *map(len, records))
        self._payload = b"".join((_LABELS_LENGTH.pack(len(headers)), headers, lengths, *records))
        self.size = len(self._payload)
        assert self.size <= _PAYLOAD_BYTES_MAX
        self._digest = xxhash.xxh3_64_intdigest(self._payload)
        self.is_extended = (
            len(records) > BASIC_RECORDS_MAX
            or len(headers) > BASIC_LABEL_BYTES_MAX
            or self.size > _BASIC_PAYLOAD_BYTES_MAX
            or summary_of(headers).runs is None
        )
        self._counted_headers = _counted(headers, len(records), is_extended=self.is_extended)
        self._key_list = _key_list(headers, len(records))

    def piece_bounds(self, part_bytes: int) -> list[tuple[int, int]]:
        """Return the range of the payload for each part. Parts grow if there would be too many."""
        step = max(part_bytes, -(-self.size // PARTS_MAX))
        return list(pairwise([*range(0, self.size, step), self.size]))

    def piece(self, start: int, end: int) -> bytes:
        """Return the record of the part with these bounds."""
        return self._payload[start:end]

    def main_entry(self, offsets: Sequence[Offset]) -> bytes:
        """Encode the main entry, given the offsets of the parts."""
        column = _PAYLOAD.pack(self.size, self._digest)
        column += struct.pack(f">{len(offsets)}Q", *offsets)
        headers = encode_main_headers(self._counted_headers, column, is_sorted=self.is_extended)
        records = [self._key_list, *[b""] * (self._record_count - 1)]
        return encode_entry(records, self.timestamp_us, headers)


def _counted(headers: bytes, count: int, *, is_extended: bool) -> bytes:
    return sorted_counted_headers(headers, count) if is_extended else counted_headers(headers)


def _key_list(headers: bytes, count: int) -> bytes:
    """Return the first record of a main entry. It is empty if the keys are unknown or too many."""
    runs, keys = decode_runs_and_keys(summary_of(headers), bytes(columns_of(headers).data))
    if keys is None:
        return b""
    streams = chain.from_iterable(starmap(repeat, runs))
    hashes = {
        stream_key_hash(stream, key_hash(key))
        for stream, key in zip(streams, keys, strict=False)
        if key is not None
    }
    listed = b"".join([_KEY_LIST_VERSION, *[each.to_bytes(_KEY_HASH_BYTES) for each in hashes]])
    return listed if len(listed) + RECORD_LENGTH_BYTES * count <= _KEY_LIST_BYTES_MAX else b""


def listed_keys(entry: bytes) -> list[int] | None:
    """Return each `stream_key_hash` that a main entry lists; None if it is none or has no list."""
    if entry[1] != CODEC_NONE or not is_main(headers_of(entry)):
        return None
    at = records_at(entry)
    listed = entry[at + RECORD_LENGTH_BYTES * record_count_of(entry) :]
    is_whole = len(listed) == int.from_bytes(entry[at : at + RECORD_LENGTH_BYTES])
    if not is_whole or listed[:1] != _KEY_LIST_VERSION or len(listed) % _KEY_HASH_BYTES != 1:
        return None
    starts = range(1, len(listed), _KEY_HASH_BYTES)
    return [int.from_bytes(listed[start : start + _KEY_HASH_BYTES]) for start in starts]


def is_part(headers: bytes) -> bool:
    """Return True if an entry with these headers is a part of a large append."""
    return headers == PART_HEADERS


def is_main(headers: bytes) -> bool:
    """Return True if an entry with these headers is a main entry, possibly a malformed one."""
    codec_at = int.from_bytes(headers[2:4])
    return (
        codec_at + 1 < len(headers)
        and headers[codec_at] == CODEC_LARGE
        and headers[0] == PART_HEADERS[0]
    )


def is_extended(main: Value) -> bool:
    """Return True for the main entry of an extended append. May raise WireError."""
    return has_slot_counts(main.headers)


def parts_of(main: Value) -> PartList:
    """Decode the list of a main entry's parts.

    Raises:
        WireError: The list is malformed, or exceeds the limits (rule `joined-is-bounded`).
    """
    column = parts_column(main.headers)
    count, rest = divmod(len(column) - _PAYLOAD.size, _OFFSET_BYTES)
    if rest or not 0 < count <= PARTS_MAX:
        raise WireError(f"a list of parts of {len(column)} bytes")
    length, digest = _PAYLOAD.unpack_from(column)
    records = main.record_count
    least = _LABELS_LENGTH.size + RECORD_LENGTH_BYTES * records
    records_max, length_max = BASIC_RECORDS_MAX, _BASIC_PAYLOAD_BYTES_MAX
    if is_extended(main):
        records_max, length_max = LARGE_RECORDS_MAX, _PAYLOAD_BYTES_MAX
    if not 0 < records <= records_max or not least < length <= length_max:
        raise WireError(f"{records} records in {length} bytes")
    offsets = struct.unpack_from(f">{count}Q", column, _PAYLOAD.size)
    if len({*offsets}) < count or min(offsets) <= main.offset or max(offsets) > OFFSET_MAX:
        raise WireError("parts whose offsets repeat, or are not above the main entry")
    return PartList(length, digest, offsets)


def head_of_main(main: Value) -> Value:
    """Return a main entry as an ordinary value whose records are omitted.

    The result has the streams, slots and times of the records, or the labels of the Kafka batches,
    but no keys or record headers. Those of an extended append are in another order, and all have
    the newest time. Raises the errors of `parts_of`.
    """
    omitted = main.record_count, _entry_bytes(parts_of(main).length)
    return replace(main, records=(), headers=split_main_headers(main.headers)[0], omitted=omitted)


def join_pieces(main: Value, parts: PartList, pieces: Sequence[bytes]) -> Value:
    """Return the ordinary value that a main entry and the records of its parts represent.

    Raises:
        WireError: The pieces do not match the main entry (rule `joined-is-bounded`).
    """
    digest, starts = xxhash.xxh3_64(), list(accumulate(map(len, pieces), initial=0))
    for piece in pieces:
        digest.update(piece)
    if (starts[-1], digest.intdigest()) != (parts.length, parts.digest):
        raise WireError("parts that do not have the length and digest in the main entry")

    def payload(start: int, end: int) -> bytes:
        """Copy a range of the payload, without building the whole."""
        first, stop = bisect_right(starts, start) - 1, bisect_left(starts, end)
        placed = zip(pieces[first:stop], starts[first:stop], strict=False)
        return b"".join([memoryview(each)[max(0, start - at) : end - at] for each, at in placed])

    index = payload(0, index_bytes(main, payload(0, _LABELS_LENGTH.size)))
    headers, bounds = decode_index(main, parts, index)
    counted = _counted(headers, main.record_count, is_extended=is_extended(main))
    if counted != split_main_headers(main.headers)[0]:
        raise WireError("labels that differ between the parts and the main entry")
    records = tuple([payload(start, end) for start, end in pairwise(bounds)])
    size = _entry_bytes(parts.length)
    return Value(main.offset, State.DATA, records, size, main.timestamp_us, None, headers)


def index_bytes(main: Value, first_piece: bytes) -> int:
    """Return the size of the labels and record lengths with which a payload begins."""
    label_bytes = int.from_bytes(first_piece[: _LABELS_LENGTH.size])
    if label_bytes > LARGE_LABEL_BYTES_MAX:
        raise WireError(f"labels of {label_bytes} bytes")
    return _LABELS_LENGTH.size + label_bytes + RECORD_LENGTH_BYTES * main.record_count


def decode_index(main: Value, parts: PartList, payload: bytes) -> tuple[bytes, list[int]]:
    """Return the labels and the records' bounds from a payload's start. May raise WireError."""
    count = main.record_count
    data_at = index_bytes(main, payload)
    if data_at > len(payload):
        raise WireError(f"labels of {data_at} bytes")
    lengths_at = data_at - RECORD_LENGTH_BYTES * count
    headers = payload[_LABELS_LENGTH.size : lengths_at]
    lengths = struct.unpack_from(f">{count}I", payload, lengths_at)
    bounds = list(accumulate(lengths, initial=data_at))
    if bounds[-1] != parts.length:
        raise WireError("record lengths that do not add up")
    return headers, bounds


def _entry_bytes(payload_bytes: int) -> int:
    """Return the length that one entry with the payload's labels and records would have."""
    return ENTRY_HEAD_BYTES + payload_bytes - _LABELS_LENGTH.size

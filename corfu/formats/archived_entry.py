"""The form in which the archive stores and serves entries. No I/O.

A *row* is one entry with its offset. All integers are big-endian:

    offset u64, length of the details u32, length of the entry u32, details, entry

The details are MessagePack, and empty for most entries. An entry is stored as it was appended, with
three exceptions. A large append is joined, or followed by its parts if the archiver cannot
decompress them. A *sparse* entry, from which records were removed, is encoded again. A lost offset
has an empty entry. A gateway's command that ends transactions is replaced by their markers.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from msgspec import DecodeError, Struct, msgpack
from msgspec.structs import astuple, replace

from corfu.errors import WireError
from corfu.formats.compression import EntryCodec
from corfu.formats.entry import ENTRY_HEAD_BYTES, RECORD_LENGTH_BYTES
from corfu.formats.large import is_main, is_part, join_pieces, parts_of
from corfu.formats.value import Decode, ReducedValue, Value, data_value
from corfu.types import Offset, State, StreamId

ROW_HEAD = struct.Struct(">QII")

NATIVE_SPAN = -1

_JOINED_HEAD = struct.Struct(">QII")
"""The timestamp, record count and length of the labels of an entry that is too large for a unit."""


class KafkaSpan(Struct, frozen=True, array_like=True, gc=False):
    """The Kafka offsets `[offset, end)` that an entry's records have in one partition.

    Attributes:
        generation: The topic's generation.
        partition: The partition's number.
        offset: The first Kafka offset.
        end: The Kafka offset after the last.
        newest_ms: An upper bound on the records' timestamps.
        batch: The index of the entry's batch that has the records, or `NATIVE_SPAN`.
        partitions: For native records, the partition count by which their slots select them.
    """

    generation: int
    partition: int
    offset: int
    end: int
    newest_ms: int
    batch: int
    partitions: int = 0


class TransactionSpan(KafkaSpan, frozen=True, array_like=True, gc=False):
    """The span of a transaction marker or of an aborted batch.

    Attributes:
        is_marker: Whether the batch is a marker.
        aborted_from: The first Kafka offset of its transaction, if that has aborted records.
    """

    is_marker: bool = False
    aborted_from: int | None = None


def is_marker_span(span: KafkaSpan | None) -> bool:
    """Return True for the span of a transaction marker."""
    return isinstance(span, TransactionSpan) and span.is_marker


class EntryDetails(Struct, frozen=True, array_like=True, gc=False):
    """What the archive knows about an entry, beyond its bytes.

    Attributes:
        is_joined: Whether the entry has the form of `encode_joined` or `encode_with_parts`.
        indexes: For a sparse entry, the original index of each of its record indexes.
        spans: The Kafka offsets of the records.
        deltas: For a sparse entry with spans, each record's Kafka offset relative to its span.
        tombstones: The compacted streams that have a tombstone in the entry. Each has the cluster
            time since which no earlier record of those keys is left, or 0.
        lost_from: For the last offset of an abandoned file or a long lost range, its first offset.
        lost_streams: The streams of an abandoned file; None if any stream may have lost records.
    """

    is_joined: bool = False
    indexes: tuple[int, ...] | None = None
    spans: tuple[KafkaSpan, ...] = ()
    deltas: tuple[int, ...] | None = None
    tombstones: tuple[tuple[StreamId, int], ...] = ()
    lost_from: Offset | None = None
    lost_streams: tuple[StreamId, ...] | None = None


class ReducedDetails(EntryDetails, frozen=True, array_like=True, gc=False):
    """The details of a row that a server has reduced to some keys. They are never stored."""

    whole_bytes: int = 0


class _TransactionDetails(ReducedDetails, frozen=True, array_like=True, gc=False):
    """The stored form of details with a `TransactionSpan`.

    Earlier versions ignore the last field. They would otherwise serve aborted records as committed,
    and let a marker replace the records that have the same key.
    """

    transaction_spans: tuple[TransactionSpan, ...] = ()


NO_DETAILS = EntryDetails()

_DETAILS = msgpack.Decoder(EntryDetails)
_REDUCED_DETAILS = msgpack.Decoder(ReducedDetails)
_REDUCED_PREFIX = msgpack.encode(ReducedDetails())[:1]
"""The first byte of the encoded details, which has their number of fields."""

_TRANSACTION_DETAILS = msgpack.Decoder(_TransactionDetails)
_TRANSACTION_PREFIX = msgpack.encode(_TransactionDetails())[:1]


def _encode_details(details: EntryDetails) -> bytes:
    if TransactionSpan not in map(type, details.spans):
        return msgpack.encode(details)
    stored = replace(
        _TransactionDetails(*astuple(details)),
        spans=tuple(each for each in details.spans if not isinstance(each, TransactionSpan)),
        transaction_spans=tuple(e for e in details.spans if isinstance(e, TransactionSpan)),
    )
    return msgpack.encode(stored)


def _decode_details(encoded: bytes | memoryview) -> EntryDetails:
    if (prefix := encoded[:1]) == _REDUCED_PREFIX:
        return _REDUCED_DETAILS.decode(encoded)
    details = _DETAILS.decode(encoded)
    if prefix != _TRANSACTION_PREFIX:
        return details
    spans = details.spans + _TRANSACTION_DETAILS.decode(encoded).transaction_spans
    return replace(details, spans=tuple(sorted(spans, key=astuple)))


class Row(NamedTuple):
    """A decoded row."""

    offset: Offset
    details: EntryDetails
    entry: bytes

    @property
    def first_offset(self) -> Offset:
        """The row's offset, or the first one of its lost range."""
        return self.offset if self.details.lost_from is None else self.details.lost_from

    def encode(self) -> bytes:
        """Return the row's bytes."""
        return self.encode_prefix() + self.entry

    def encode_prefix(self) -> bytes:
        """Return the row's bytes before the entry."""
        details = b"" if self.details == NO_DETAILS else _encode_details(self.details)
        return ROW_HEAD.pack(self.offset, len(details), len(self.entry)) + details

    def value(self, codec: EntryCodec, decode: Decode = data_value) -> Value:
        """Decode the entry. Raises WireError if it is malformed."""
        offset, details, entry = self
        if not entry:
            return Value(offset, State.LOST)
        if details.is_joined:
            value = _decode_joined(offset, entry, codec)
        else:
            value = decode(offset, entry, codec)
        if details.indexes is None:
            return value
        value = replace(value, indexes=details.indexes)
        if isinstance(details, ReducedDetails):
            return ReducedValue.of(value, details.whole_bytes)
        return value


def lost_rows(last: Offset, count: int) -> list[Row]:
    """Return the rows of `count` lost offsets that end with `last`. One file must get all."""
    first = Row(Offset(last + 1 - count), NO_DETAILS, b"")
    return [first] if count == 1 else [first, Row(last, EntryDetails(lost_from=first.offset), b"")]


def decode_rows(data: bytes | memoryview) -> Iterator[Row]:
    """Decode concatenated rows. Raises WireError if one is malformed."""
    at, size, unpack = 0, len(data), ROW_HEAD.unpack_from
    try:
        while at < size:
            offset, details_bytes, entry_bytes = unpack(data, at)
            entry_at = at + ROW_HEAD.size + details_bytes
            details = NO_DETAILS
            if details_bytes:
                details = _decode_details(data[at + ROW_HEAD.size : entry_at])
            at = entry_at + entry_bytes
            if at > size:
                raise WireError(f"the row of offset {offset} is cut short")
            yield Row(offset, details, bytes(data[entry_at:at]))
    except (struct.error, DecodeError) as error:
        raise WireError(f"the row at byte {at} is malformed: {error}") from error


def encode_joined(records: Sequence[bytes], timestamp_us: int, headers: bytes) -> bytes:
    """Encode records and their labels, without the size limits of an ordinary entry."""
    head = _JOINED_HEAD.pack(timestamp_us, len(records), len(headers))
    lengths = struct.pack(f">{len(records)}I", *map(len, records))
    return b"".join((head, headers, lengths, *records))


def encode_with_parts(main: Value, parts: Sequence[bytes]) -> bytes:
    """Encode a main entry as `encode_joined` does, followed by the stored entries of its parts.

    To earlier versions, this is a malformed entry: readers fail, and archivers keep it unchanged.
    """
    head = encode_joined([b""] * main.record_count, main.timestamp_us, main.headers)
    return b"".join((head, struct.pack(f">{len(parts)}I", *map(len, parts)), *parts))


def joined_packed_bytes(entry: bytes) -> int:
    """Return the size of the lengths and records at the end of a result of `encode_joined`."""
    return len(entry) - _JOINED_HEAD.size - int(_JOINED_HEAD.unpack_from(entry)[2])


def joined_head(entry: bytes) -> tuple[int, int, bytes]:
    """Return the timestamp, record count and labels of a result of `encode_joined`."""
    timestamp_us, count, length = _JOINED_HEAD.unpack_from(entry)
    return timestamp_us, count, entry[_JOINED_HEAD.size : _JOINED_HEAD.size + length]


def _decode_joined(offset: Offset, entry: bytes, codec: EntryCodec) -> Value:
    try:
        timestamp_us, count, headers = joined_head(entry)
        at, size = (
            _JOINED_HEAD.size + len(headers),
            len(entry) - _JOINED_HEAD.size + ENTRY_HEAD_BYTES,
        )
        if not is_main(headers):
            records = _split(entry, at, count)
            return Value(offset, State.DATA, records, size, timestamp_us, None, headers)
        main = Value(offset, State.DATA, (), size, timestamp_us, None, headers, (count, size))
        parts = _split(entry, at + RECORD_LENGTH_BYTES * count, len(parts_of(main).offsets))
    except struct.error as error:
        raise WireError(f"a joined entry that is cut short: {error}") from error
    return _join_stored(main, parts, codec)


def _split(entry: bytes, at: int, count: int) -> tuple[bytes, ...]:
    """Return the `count` byte strings that end an entry, and whose lengths begin at `at`."""
    lengths = struct.unpack_from(f">{count}I", entry, at)
    ends = list(accumulate(lengths, initial=at + RECORD_LENGTH_BYTES * count))
    if ends[-1] != len(entry):
        raise WireError("a joined entry whose record lengths do not add up")
    return tuple([entry[start:end] for start, end in pairwise(ends)])


def _join_stored(main: Value, entries: Sequence[bytes], codec: EntryCodec) -> Value:
    """Like `corfu.scans.large_reader.join`, given the stored entries of the parts."""
    parts, pieces, size = parts_of(main), [], 0
    for offset, entry in zip(parts.offsets, entries, strict=True):
        part = data_value(offset, entry, codec)
        if not is_part(part.headers) or part.record_count != 1:
            raise WireError(f"offset {offset} is not a part")
        if part.missing is not None:
            return replace(main, missing=part.missing, omitted=(main.record_count, parts.length))
        pieces.append(part.records[0])
        if (size := size + len(pieces[-1])) > parts.length:
            raise WireError(f"parts of more than the declared {parts.length} bytes")
    return join_pieces(main, parts, pieces)

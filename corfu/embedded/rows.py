"""Finds the streams and keys of an embedded log's entries, and removes records from them. No I/O.

A row is an entry with its offset, in the format of `corfu.formats.archived_entry`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import ConflictError, MissingCodecError, WireError
from corfu.formats.archived_entry import ROW_HEAD, EntryDetails, Row, encode_joined, joined_head
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.entry import (
    CODEC_NONE,
    ENTRY_HEAD_BYTES,
    encode_entry,
    headers_of,
    packed_bytes,
    timestamp_us_of,
)
from corfu.formats.labels import (
    HEADERS_BYTES_MAX,
    NO_STREAM,
    Label,
    decode_columns,
    encode_headers,
    only_stream_of,
    summary_of,
)
from corfu.formats.large import LargeAppend
from corfu.formats.value import Value
from corfu.messages import UNKNOWN_STREAM
from corfu.types import Offset, StreamId

UNREADABLE = (MissingCodecError, ConflictError)
"""The errors of an entry that needs a missing library or dictionary, or is malformed."""


def lost_row(first: Offset, last: Offset) -> Row:
    """Return the row that stands for the lost offsets from `first` to `last`."""
    return Row(last, EntryDetails(lost_from=first), b"")


def time_us_of(row: Row) -> int:
    """Return the append time of a row, or 0 if it is lost."""
    return joined_head(row.entry)[0] if row.details.is_joined else timestamp_us_of(row.entry)


def value_of(row: Row, codec: EntryCodec) -> Value:
    """Decode a row. Raises ConflictError if it is malformed."""
    try:
        return row.value(codec)
    except WireError as error:
        raise ConflictError(f"offset {row.offset} holds an unreadable entry") from error


def stream_sizes(row: Row, codec: EntryCodec) -> Mapping[StreamId, int]:
    """Return the streams of a row, each with its share of the stored bytes."""
    size = ROW_HEAD.size + len(row.entry)
    if not row.entry:
        return {UNKNOWN_STREAM: size}
    headers = joined_head(row.entry)[2] if row.details.is_joined else headers_of(row.entry)
    if (stream := only_stream_of(headers)) != NO_STREAM or not headers:
        return {stream: size}
    try:
        opened = OpenRow(row, codec)
    except UNREADABLE:
        return {UNKNOWN_STREAM: size}
    weights = Counter[StreamId]()
    for stream, record in zip(opened.streams, opened.value.records, strict=True):
        weights[stream] += packed_bytes(record)
    total = weights.total()
    return {stream: max(1, size * weight // total) for stream, weight in weights.items()}


def indexed_entry(row: Row, codec: EntryCodec) -> bytes:
    """Return an ordinary entry that has the streams and keys of a row."""
    if not row.details.is_joined:
        return row.entry
    value = value_of(row, codec)
    records = [b""] * value.record_count
    if value.missing is not None:
        return encode_entry(records, 0, value.headers)
    return LargeAppend(records, value.headers, 0).main_entry([row.offset])


class OpenRow:
    """A decoded row that has labels. Creating it may raise one of `UNREADABLE`.

    Attributes:
        streams: The stream of each record.
        indexes: The index that each record had when it was appended.
    """

    def __init__(self, row: Row, codec: EntryCodec) -> None:
        self._row = row
        self._codec = codec
        self.value = value = value_of(row, codec)
        try:
            summary = summary_of(value.headers)
            packed = codec.columns(value.headers) if value.missing is None else value.missing
            if isinstance(packed, MissingCodec):
                raise MissingCodecError(row.offset, packed.library, packed.dictionary)
            self.columns = decode_columns(summary, packed, len(value.records))
        except WireError as error:
            raise ConflictError(f"offset {row.offset} holds unreadable labels") from error
        self.streams = [stream for stream, count in self.columns.runs for _ in range(count)]
        self.indexes = row.details.indexes or range(len(self.streams))

    def with_only(self, kept: Sequence[int]) -> Row | None:
        """Return the row with only these records: the same object if that is all of them."""
        row, streams = self._row, self.streams
        if len(kept) in (0, len(streams)):
            return row if kept else None
        _, slots, keys, headers, times, nulls = self.columns
        labels = [
            Label(
                streams[n], slots[n], keys[n], headers[n], times[n] if times else None, n in nulls
            )
            for n in kept
        ]
        records, encoded = [self.value.records[n] for n in kept], encode_headers(labels)
        size = ENTRY_HEAD_BYTES + len(encoded) + sum(map(packed_bytes, records))
        is_joined = len(encoded) > HEADERS_BYTES_MAX or size > ENTRY_BYTES_MAX
        encode = encode_joined if is_joined else encode_entry
        entry = encode(records, self.value.timestamp_us, encoded)
        if not (is_joined or row.details.is_joined) and row.entry[1] != CODEC_NONE:
            entry = self._codec.compress(entry)
        return Row(row.offset, EntryDetails(is_joined, tuple(self.indexes[n] for n in kept)), entry)

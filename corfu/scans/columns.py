"""Converts entries to buffers in the Arrow columnar format, without a library and without I/O.

`ColumnBuilder` is the Python fallback of the fast path's class of the same name, which creates no
object for a record. `corfu.scans.arrow` wraps the buffers in record batches.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from itertools import accumulate, chain, repeat
from typing import NamedTuple

from corfu.errors import ConflictError, MissingCodecError, WireError
from corfu.formats.batches import ExpandedBatch, fields_of
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.labels import (
    NO_STREAM,
    BatchLabel,
    Headers,
    Summary,
    batch_labels,
    decode_columns,
    summary_of,
)
from corfu.formats.value import Value
from corfu.places import Edge, Place
from corfu.scans.internal_rows import visible_streams
from corfu.stream_records import TIME_RANGE_US, batches_in, expand_counted
from corfu.types import OFFSET_MAX, Offset, Position, StreamId

BATCH_BYTES = 4 << 20
"""A record batch ends with the entry or Kafka batch that takes it to this size."""

_ROW_BYTES, _HEADER_BYTES = 48, 8
"""The size of the numbers and Arrow offsets of a record, and of a header."""

_INT64_MAX = 2**63 - 1

Buffers = list[bytes]
"""The buffers of an Arrow array: its numbers, or its validity bitmap, offsets and values."""


class ColumnBuffers(NamedTuple):
    """The columns of a record batch. `header_offsets` delimits each record's headers."""

    offsets: Buffers
    indexes: Buffers
    streams: Buffers
    keys: Buffers
    header_offsets: Buffers
    header_names: Buffers
    header_values: Buffers
    times: Buffers
    append_times: Buffers
    data: Buffers


class EntrySpan(NamedTuple):
    """An entry's offset and timestamp, and the range `[first, end)` of record indexes to select."""

    offset: Offset
    append_us: int
    first: int
    end: int


_Row = tuple[Offset, int, int, StreamId, bytes | None, Headers, int, bytes | None]
"""The offset, append time, index, stream, key, headers, event time and data of a record."""

_Fields = tuple[int, StreamId, bytes | None, Headers, int, bytes | None]
"""A `_Row` without the first two fields, which all records of an entry share."""


class ColumnBuilder:
    """Collects records, and returns them as Arrow buffers.

    Attributes:
        size: The approximate size of the buffers in bytes, without the names of the streams.
        data_bytes: The total size of the records' data.
    """

    def __init__(self, keys: Sequence[bytes] | None = None) -> None:
        """With `keys`, only the records that have one of them are added."""
        self._keys = keys
        self._rows: list[_Row] = []
        self.size = self.data_bytes = 0

    def __len__(self) -> int:
        return len(self._rows)

    def stream_ids(self) -> set[StreamId]:
        """Return the streams of the collected records."""
        return {row[3] for row in self._rows}

    def add_entry(
        self,
        span: EntrySpan,
        records: Sequence[bytes],
        labels: tuple[Summary, bytes] | None,
        streams: Container[StreamId] | None,
    ) -> bool:
        """Add the records of these streams (None: all records) from an entry, and return True.

        `labels` has the entry's summary and its decompressed columns, if it has any.

        Raises:
            WireError: The labels are malformed. Nothing was added.
        """
        if labels is None:
            shared = NO_STREAM, None, (), span.append_us
            rows: Iterable[_Fields] = ((at, *shared, data) for at, data in enumerate(records))
        else:
            found = decode_columns(*labels, len(records))
            values: list[bytes | None] = list(records)
            for index in found.nulls:
                values[index] = None
            ids = chain.from_iterable(repeat(*run) for run in found.runs)
            times = found.times or [span.append_us] * len(values)
            indexes = range(len(values))
            rows = zip(indexes, ids, found.keys, found.headers, times, values, strict=True)
        self._add(span, (row for row in rows if streams is None or row[1] in streams))
        return True

    def add_batch(
        self, span: EntrySpan, stream: StreamId, index: int, batch: ExpandedBatch
    ) -> bool:
        """Add the records of a Kafka batch whose first record has `index`, and return True.

        Raises:
            WireError: The batch is malformed. Nothing was added.
        """
        keys, data, headers, times_ms = fields_of(batch)
        # In Kafka, -1 means no timestamp. Producers may also send out-of-range values.
        end_ms = TIME_RANGE_US.stop // 1000
        times = [ms * 1000 if 0 <= ms < end_ms else span.append_us for ms in times_ms]
        indexes = range(index, index + len(data))
        self._add(span, zip(indexes, repeat(stream), keys, headers, times, data, strict=False))
        return True

    def _add(self, span: EntrySpan, rows: Iterable[_Fields]) -> None:
        offset, append_us, first, end = span
        for index, stream, key, headers, time_us, data in rows:
            if first <= index < end and (self._keys is None or key in self._keys):
                self._rows.append((offset, append_us, index, stream, key, headers, time_us, data))
                self.data_bytes += len(data or b"")
                self.size += _ROW_BYTES + len(key or b"") + len(data or b"")
                for name, value in headers:
                    self.size += _HEADER_BYTES + len(name.encode()) + len(value or b"")

    def take(self, names: dict[StreamId, str]) -> list[Buffers]:
        """Remove the records, of which there must be some, and return the `ColumnBuffers` fields.

        A stream that is not in `names` is null.
        """
        rows, self._rows, self.size, self.data_bytes = self._rows, [], 0, 0
        offsets, append_times, indexes, ids, keys, headers, times, data = zip(*rows, strict=True)
        encoded = {id_: names[id_].encode() for id_ in set(ids) if id_ in names}
        pairs = list(chain.from_iterable(headers))
        return [
            _numbers(offsets),
            _numbers(indexes),
            _binary(list(map(encoded.get, ids))),
            _binary(keys),
            [_offsets(map(len, headers))],
            _binary([name.encode() for name, _ in pairs]),
            _binary([value for _, value in pairs]),
            _numbers(times),
            _numbers(append_times),
            _binary(data),
        ]


def _numbers(values: Iterable[int]) -> Buffers:
    return [array("q", values).tobytes()]


def _offsets(lengths: Iterable[int]) -> bytes:
    return array("i", accumulate(lengths, initial=0)).tobytes()


def _binary(values: Sequence[bytes | None]) -> Buffers:
    bits = "".join(["0" if value is None else "1" for value in reversed(values)])
    validity = int(bits or "0", 2).to_bytes((len(values) + 7) // 8, "little")
    lengths = [len(value or b"") for value in values]
    return [validity, _offsets(lengths), b"".join(filter(None, values))]


class ColumnSelector:
    """Adds the records that one reader wants from a sequence of values to a `ColumnBuilder`.

    Attributes:
        builder: The fast path's builder if the codec has the fast path, or else the Python one.
        entries: The number of entries from which records were added. The caller may reset it.
    """

    def __init__(
        self,
        streams: Container[StreamId] | None,
        start: Place | Edge,
        end: Place | Edge | None,
        codec: EntryCodec,
        keys: Collection[bytes] | None = None,
    ) -> None:
        """Select the records of these streams and keys (None: all) in `[start, end)`."""
        self._streams = streams
        self._start = start if isinstance(start, Position) else Position(Offset(0), 0)
        self._end = end if isinstance(end, Position) else Position(OFFSET_MAX, 0)
        self._codec = codec
        builder = ColumnBuilder if codec.native is None else codec.native.ColumnBuilder
        self.builder: ColumnBuilder = builder(None if keys is None else tuple(keys))
        self.entries = 0
        self._sparse: list[tuple[range, Sequence[int]]] = []
        """The builder's rows that come from sparse entries, each with `Value.indexes`."""

    def take(self, names: dict[StreamId, str]) -> ColumnBuffers:
        """Empty the builder, and return its columns. See `ColumnBuilder.take`."""
        columns = ColumnBuffers(*self.builder.take(names))
        if not self._sparse:
            return columns
        indexes = array("q", bytes(columns.indexes[0]))
        for rows, original in self._sparse:
            for row in rows:
                indexes[row] = original[indexes[row]]
        self._sparse = []
        return columns._replace(indexes=[indexes.tobytes()])

    def add(self, value: Value) -> Iterator[None]:
        """Add the records of a DATA value. Yield whenever the caller must empty the builder.

        Raises:
            MissingCodecError: The entry may contain wanted records, and cannot be decompressed.
            ConflictError: The entry's labels or batches are malformed, or from a newer version.
        """
        before, is_counted = len(self.builder), False
        try:
            for _ in self._add_parts(value):
                if not is_counted and len(self.builder) > before:
                    self.entries, is_counted = self.entries + 1, True
                if value.indexes is not None:
                    self._sparse.append((range(before, len(self.builder)), value.indexes))
                if self.builder.size >= BATCH_BYTES:
                    yield
                before = len(self.builder)
        except WireError as error:
            raise ConflictError(f"offset {value.offset} is unreadable: {error}") from error

    def _add_parts(self, value: Value) -> Iterator[None]:
        """Add the entry's native records, or each of its Kafka batches. Yield after each."""
        summary = summary_of(value.headers) if value.headers else None
        streams = visible_streams(value) or self._streams
        if streams is not None and not _may_contain(summary, streams):
            return
        columns = value.missing or (b"" if summary is None else self._codec.columns(value.headers))
        if isinstance(columns, MissingCodec):
            raise MissingCodecError(value.offset, columns.library, columns.dictionary)
        span = EntrySpan(
            value.offset,
            min(value.timestamp_us, _INT64_MAX),
            _own_index(value, self._start) if value.offset == self._start.offset else 0,
            _own_index(value, self._end) if value.offset == self._end.offset else _INT64_MAX,
        )
        if labels := batch_labels(value.headers):
            yield from self._add_batches(value, span, labels)
            return
        arguments = span, value.records, None if summary is None else (summary, columns), streams
        if not self.builder.add_entry(*arguments):
            # If the fast path rejects the entry, the Python fallback runs to produce the error.
            ColumnBuilder().add_entry(*arguments)
            raise AssertionError("only the fast path rejects the entry")
        yield

    def _add_batches(
        self, value: Value, span: EntrySpan, labels: list[BatchLabel]
    ) -> Iterator[None]:
        streams = self._streams
        for batch, label, indexes in batches_in(value, labels):
            # A transaction's batches are in another stream until a gateway copies them on commit.
            is_wanted = label.stream == label.topic if streams is None else label.stream in streams
            if not (is_wanted and span.first < indexes.stop and indexes.start < span.end):
                continue
            expanded = expand_counted(value, batch, len(indexes))
            if not self.builder.add_batch(span, label.stream, indexes.start, expanded):
                fields_of(expanded)
                raise AssertionError("only the fast path rejects the batch")
            yield


def _own_index(value: Value, position: Position) -> int:
    return value.own_index(min(position.index, _INT64_MAX))


def _may_contain(summary: Summary | None, streams: Container[StreamId]) -> bool:
    if summary is None:
        return False
    return summary.runs is None or any(stream in streams for stream, _ in summary.runs)

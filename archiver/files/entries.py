"""Looks into archived entries: finds their streams and keys, and removes some of their records.

No I/O. An entry that cannot be decoded is never changed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, cached_property, lru_cache
from itertools import islice

from msgspec.structs import replace

from corfu.config import ENTRY_BYTES_MAX
from corfu.core.steps import Steps, finish
from corfu.errors import ConflictError, CorfuError, MissingCodecError, WireError
from corfu.formats import batches
from corfu.formats.archived_entry import (
    NATIVE_SPAN,
    ROW_HEAD,
    EntryDetails,
    KafkaSpan,
    Row,
    encode_joined,
    is_marker_span,
    joined_head,
)
from corfu.formats.batch_rewrites import RewritableBatch, open_for_rewrite
from corfu.formats.batch_search import find_expanded_time
from corfu.formats.compression import Compression, EntryCodec, MissingCodec
from corfu.formats.entry import (
    CODEC_LZ4,
    CODEC_NONE,
    ENTRY_HEAD_BYTES,
    FORMAT_VERSION,
    RECORD_LENGTH_BYTES,
    encode_entry,
    has_valid_head,
    headers_of,
    packed_bytes,
    record_count_of,
    timestamp_us_of,
    uncompressed_bytes,
)
from corfu.formats.generations import stream_of
from corfu.formats.labels import (
    BATCH_COPY,
    HEADERS_BYTES_MAX,
    NO_STREAM,
    BatchLabel,
    Columns,
    Label,
    batch_labels,
    columns_of,
    decode_columns,
    encode_batch_headers,
    encode_headers,
    split_main_headers,
    summary_of,
)
from corfu.formats.large import is_main
from corfu.formats.origins import BatchOrigin, encode_origins, origins_of, thin_origins
from corfu.formats.value import Value
from corfu.gateway.kafka.state.partitions import NativeSlice, native_slices, time_ms_of
from corfu.messages import UNKNOWN_STREAM
from corfu.stream_records import batches_in, expand_counted
from corfu.types import StreamId

from .data_file import StreamSizes

_CACHED_HEADERS_BYTES = 32
"""Labels this short have no keys, so many entries have the same."""

_EXPANDED_BYTES_PER_US = 256
"""Estimated speed of decompressing an entry or a Kafka batch, and handling its records."""

_REWRITTEN_RECORDS_MAX = 1 << 22
"""Bounds the memory of a rewrite. The labels of one entry can claim a billion records."""


class UnreadableError(CorfuError):
    """An entry is malformed, or needs a library or dictionary that this archiver lacks."""


def head_of_row(row: Row) -> tuple[int, bytes | None]:
    """Return a row's append time and labels. The labels are None if it is no valid entry.

    A large append that is not joined has the labels that gateways count, which lack the keys.
    """
    timestamp_us, headers = _stored_head(row)
    if headers and is_main(headers):
        with suppress(WireError):
            # Malformed labels stay as they are, and fail when they are decoded.
            headers = split_main_headers(headers)[0]
    return timestamp_us, headers


def _stored_head(row: Row) -> tuple[int, bytes | None]:
    entry = row.entry
    if row.details.is_joined:
        timestamp_us, _, headers = joined_head(entry)
        return timestamp_us, headers
    if not entry or entry[0] != FORMAT_VERSION or not has_valid_head(entry):
        return 0, None
    return timestamp_us_of(entry), headers_of(entry)


def expanded_size(row: Row) -> int:
    """Return the size of a row's entry with its native records and labels decompressed.

    Work is paced by this size, because a hundred stored bytes can expand to two megabytes.
    """
    entry = row.entry
    if row.details.is_joined or not has_valid_head(entry):
        return len(entry)
    size = uncompressed_bytes(entry)
    if len(headers := headers_of(entry)) > _CACHED_HEADERS_BYTES:
        # Nothing decompresses malformed labels.
        with suppress(WireError, IndexError):
            size += columns_of(headers).expanded_bytes
    return size


def describe(row: Row, codec: EntryCodec) -> tuple[StreamSizes, int]:
    """Return a row's streams with their sizes, and its append time.

    A transaction's batch counts as part of its topic's stream.
    """
    size, (timestamp_us, headers) = ROW_HEAD.size + len(row.entry), head_of_row(row)
    if not headers:
        return ((UNKNOWN_STREAM if headers is None else NO_STREAM, size),), timestamp_us
    try:
        if len(headers) <= _CACHED_HEADERS_BYTES and (stream := _only_stream(headers)) is not None:
            return ((stream, size),), timestamp_us
        weights = _weights(row, headers, codec)
    except (WireError, UnreadableError):
        return ((UNKNOWN_STREAM, size),), timestamp_us
    if len(weights) == 1:
        return ((next(iter(weights)), size),), timestamp_us
    total = sum(weights.values())
    return tuple((s, max(1, size * weights[s] // total)) for s in sorted(weights)), timestamp_us


@lru_cache(maxsize=4096)
def _only_stream(headers: bytes) -> StreamId | None:
    """Return the stream of an entry with one run of native records; None for other entries."""
    runs = summary_of(headers).runs
    return runs[0][0] if runs is not None and len(runs) == 1 and not batch_labels(headers) else None


def _weights(row: Row, headers: bytes, codec: EntryCodec) -> dict[StreamId, int]:
    runs, labels = summary_of(headers).runs, batch_labels(headers)
    if runs is not None and len(runs) == 1 and not labels:
        return {runs[0][0]: 1}
    weights = defaultdict[StreamId, int](int)
    for label in labels:
        weights[label.topic] += 1 + label.size
    if labels:
        return weights
    try:
        value = _decoded(row, codec)
        runs = runs or _columns(value, codec).runs
    except UnreadableError:
        if runs is None:
            raise
        return dict.fromkeys([stream for stream, _ in runs], 1)
    lengths = map(len, value.records)
    for stream, count in runs:
        weights[stream] += 1 + RECORD_LENGTH_BYTES * count + sum(islice(lengths, count))
    return weights


def keys_by_stream(
    row: Row, codec: EntryCodec, on_expanded: Callable[[int], None] | None = None
) -> dict[StreamId, set[bytes]]:
    """Return the keys of the records that native readers get.

    `on_expanded` receives the decompressed size of its Kafka batches.

    Raises:
        UnreadableError: The entry cannot be decoded, or its batches expand too far to hold at once.
    """
    headers = _stored_head(row)[1]
    if headers is None or is_main(headers):
        raise UnreadableError(f"the keys of offset {row.offset} are unknown")
    found: dict[StreamId, set[bytes]] = {}
    try:
        for stream, keys in _key_runs(row, headers, codec, on_expanded) if headers else ():
            found.setdefault(stream, set()).update([key for key in keys if key is not None])
    except WireError as error:
        raise UnreadableError(f"offset {row.offset} holds unreadable labels: {error}") from error
    return found


def _key_runs(
    row: Row, headers: bytes, codec: EntryCodec, on_expanded: Callable[[int], None] | None
) -> Iterator[tuple[StreamId, Sequence[bytes | None]]]:
    summary, packed = summary_of(headers), codec.columns(headers)
    if summary.runs is None or isinstance(packed, MissingCodec) or batch_labels(headers):
        entry = OpenEntry(row, codec, batches.ENTRY_EXPANDED_BYTES_MAX)
        yield from ((each.stream, each.keys) for each in entry.groups() if each.is_native)
        if on_expanded is not None:
            on_expanded(entry.expanded_bytes)
        return
    # The labels of native records suffice, so their data is not decompressed.
    records = joined_head(row.entry)[1] if row.details.is_joined else record_count_of(row.entry)
    keys, end = decode_columns(summary, packed, records).keys, 0
    for stream, count in summary.runs:
        yield stream, keys[end : (end := end + count)]


def _decoded(row: Row, codec: EntryCodec) -> Value:
    try:
        value = row.value(codec)
    except WireError as error:
        raise UnreadableError(f"offset {row.offset} holds an unreadable entry: {error}") from error
    if value.missing is not None:
        raise _lacks(value, value.missing)
    return value


def _columns(value: Value, codec: EntryCodec) -> Columns:
    summary, packed = summary_of(value.headers), codec.columns(value.headers)
    if isinstance(packed, MissingCodec):
        raise _lacks(value, packed)
    return decode_columns(summary, packed, len(value.records))


def _lacks(value: Value, missing: MissingCodec) -> UnreadableError:
    return UnreadableError(
        str(MissingCodecError(value.offset, missing.library, missing.dictionary))
    )


class RecordGroup:
    """Records of one entry that have the same stream and the same readers.

    Attributes:
        stream: Their stream.
        indexes: Their indexes in the entry as it is stored now.
        span: Their Kafka offsets; None if Kafka's consumers do not get them.
        is_native: Whether native readers get them.
        partition: Their Kafka partition or, for a transaction's copy, that of the original.
    """

    def __init__(
        self,
        entry: OpenEntry,
        stream: StreamId,
        indexes: Sequence[int],
        span: KafkaSpan | None,
        *,
        is_native: bool = True,
    ) -> None:
        self.entry = entry
        self.stream = stream
        self.indexes = indexes
        self.span = span
        self.is_native = is_native
        self.partition = None if span is None else (span.generation, span.partition)

    @property
    def is_marker(self) -> bool:
        """Whether the group is a transaction marker."""
        return is_marker_span(self.span)

    @property
    def keys(self) -> Sequence[bytes | None]:
        """The key of each record. This and the following may raise UnreadableError."""
        return list(map(self.entry.columns.keys.__getitem__, self.indexes))

    @property
    def nulls(self) -> Sequence[int]:
        """The numbers within this group of the records without data."""
        nulls = self.entry.columns.nulls
        return [n for n, index in enumerate(self.indexes) if index in nulls] if nulls else ()

    @property
    def deltas(self) -> Sequence[int]:
        """The Kafka offset of each record, relative to the span."""
        stored = self.entry.row.details.deltas
        return range(len(self.indexes)) if stored is None else [stored[n] for n in self.indexes]

    def kafka_records(self) -> list[batches.Row]:
        """Return the records as Kafka's consumers get them."""
        value, (_, _, keys, headers, times, nulls) = self.entry.value, self.entry.columns
        entry_ms = value.timestamp_us // 1000
        return [
            (
                keys[n],
                None if n in nulls else value.records[n],
                headers[n],
                entry_ms if times is None else time_ms_of(times[n]),
            )
            for n in self.indexes
        ]

    def find_time(self, start: int, time_ms: int) -> tuple[int, int]:
        """Return a record's number and timestamp; see `corfu.formats.batch_search.find_time`."""
        _, _, _, _, times, _ = self.entry.columns
        if times is None:
            return start, self.entry.value.timestamp_us // 1000
        found = enumerate([time_ms_of(times[n]) for n in self.indexes[start:]], start)
        return max(found, key=lambda each: min(each[1], time_ms))

    def kafka_batch(self) -> Steps[bytes]:
        """Return the batch for Kafka's consumers. Its base offset is arbitrary.

        It spans only the offsets from its first record to its last, because many clients do not
        advance over removed records at the end of a batch.
        """
        deltas = self.deltas
        if deltas[-1] - deltas[0] + 1 == len(deltas):
            return self._whole_batch()
        return (yield from self._with_gaps([delta - deltas[0] for delta in deltas]))

    def read_keys(self) -> Steps[None]:
        """Prepare `keys` and `nulls` in steps. Without this call, their first use can take long."""
        yield self.entry.take_cost_us()

    def _whole_batch(self) -> bytes:
        return batches.make_batch(self.kafka_records())

    def _with_gaps(self, deltas: Sequence[int]) -> Steps[bytes]:
        yield len(deltas)
        return batches.make_batch(self.kafka_records(), deltas=deltas)


class BatchGroup(RecordGroup):
    """The records of one Kafka batch, which is decoded only if they are needed."""

    def __init__(
        self,
        entry: OpenEntry,
        number: int,
        label: BatchLabel,
        indexes: range,
        span: KafkaSpan | None,
    ) -> None:
        super().__init__(entry, label.topic, indexes, span, is_native=label.stream == label.topic)
        self.number = number
        self.label = label
        if label.flags & BATCH_COPY:
            self.partition = label.generation, label.partition
        self._opened: RewritableBatch | None = None

    def _open(self) -> Steps[RewritableBatch]:
        if self._opened is None:
            with self._expanded() as expanded:
                self._opened = yield from open_for_rewrite(self._whole_batch(), expanded)
        return self._opened

    def read_keys(self) -> Steps[None]:
        """See `RecordGroup`. An unreadable batch fails only when its keys are used."""
        with suppress(UnreadableError):
            yield from self._open()
        yield self.entry.take_cost_us()

    @contextmanager
    def _expanded(self) -> Iterator[batches.ExpandedBatch]:
        """Provide the decompressed batch, and turn decoding errors into UnreadableError."""
        value, total_max = self.entry.value, self.entry.expanded_bytes_max
        room = None if total_max is None else max(1, total_max - self.entry.expanded_bytes)
        try:
            expanded = expand_counted(value, value.records[self.number], len(self.indexes), room)
            self.entry.expanded_bytes += len(expanded.data)
            yield expanded
        except (WireError, ConflictError, MissingCodecError) as error:
            raise UnreadableError(
                f"offset {value.offset} has an unreadable batch: {error}"
            ) from error

    @property
    def keys(self) -> Sequence[bytes | None]:
        """See `RecordGroup`. The type of a marker does not count as a key."""
        return [None] if self.is_marker else finish(self._open()).keys

    @property
    def nulls(self) -> Sequence[int]:
        """See `RecordGroup`."""
        return finish(self._open()).nulls

    def kafka_records(self) -> list[batches.Row]:
        """See `RecordGroup`."""
        with self._expanded() as expanded:
            return list(zip(*batches.fields_of(expanded), strict=True))

    def find_time(self, start: int, time_ms: int) -> tuple[int, int]:
        """See `RecordGroup`."""
        with self._expanded() as expanded:
            return finish(find_expanded_time(expanded, start, time_ms))

    def _whole_batch(self) -> bytes:
        return self.entry.value.records[self.number]

    def _with_gaps(self, deltas: Sequence[int]) -> Steps[bytes]:
        opened = yield from self._open()
        return (yield from opened.with_only(range(len(deltas)), deltas))

    def with_only(self, kept: Sequence[int]) -> Steps[tuple[bytes, BatchLabel]]:
        """Return the batch with only these records, which are numbered from 0, and its label."""
        if len(kept) == len(self.indexes):
            return self._whole_batch(), self.label
        opened = yield from self._open()
        batch = yield from opened.with_only(kept)
        return batch, replace(self.label, count=len(kept), size=len(batch))


Keep = Callable[[RecordGroup], Sequence[int]]
"""Returns the ascending numbers, within a group, of the records to keep."""


class OpenEntry:
    """A decoded row. Every call may raise UnreadableError.

    Attributes:
        expanded_bytes: The total size of the Kafka batches that were decompressed so far.
        expanded_bytes_max: If it is set, a batch that takes that total beyond it is unreadable.
    """

    def __init__(self, row: Row, codec: EntryCodec, expanded_bytes_max: int | None = None) -> None:
        self.expanded_bytes_max = expanded_bytes_max
        self.row = row
        self.value = _decoded(row, codec)
        self.expanded_bytes = self._charged_bytes = 0
        self._entry_bytes = expanded_size(row)
        self._codec = codec
        self._slices: dict[StreamId, dict[int, NativeSlice]] = {}
        try:
            self._labels = batch_labels(self.value.headers)
            self._batches = list(batches_in(self.value, self._labels)) if self._labels else []
        except WireError as error:
            raise UnreadableError(
                f"offset {row.offset} holds unreadable labels: {error}"
            ) from error

    @cached_property
    def columns(self) -> Columns:
        """The labels of a native entry that has any."""
        try:
            return _columns(self.value, self._codec)
        except WireError as error:
            text = f"offset {self.row.offset} holds unreadable labels: {error}"
            raise UnreadableError(text) from error

    def origins(self) -> list[BatchOrigin]:
        """Return the batches in which Pulsar producers sent the records of a native entry."""
        packed = self._codec.columns(self.value.headers)
        if isinstance(packed, MissingCodec):
            raise _lacks(self.value, packed)
        try:
            return origins_of(packed)
        except WireError as error:
            text = f"offset {self.row.offset} holds unreadable labels: {error}"
            raise UnreadableError(text) from error

    def take_cost_us(self) -> int:
        """Return the estimated cost of what was decompressed since the last call."""
        total = self._entry_bytes + self.expanded_bytes
        size, self._charged_bytes = total - self._charged_bytes, total
        return size // _EXPANDED_BYTES_PER_US

    def original_index(self, index: int) -> int:
        """Return the index that a record had when it was appended."""
        indexes = self.row.details.indexes
        return index if indexes is None else indexes[index]

    def groups(self) -> Iterator[RecordGroup]:
        """Yield the records of an entry with labels. Those of one key are in order."""
        spans = self.row.details.spans
        if self._labels:
            by_batch = {span.batch: span for span in spans}
            for number, (_, label, indexes) in enumerate(self._batches):
                yield BatchGroup(self, number, label, indexes, by_batch.get(number))
            return
        by_stream: dict[StreamId, list[int]] = {}
        end = 0
        for stream, count in self.columns.runs:
            by_stream.setdefault(stream, []).extend(range(end, end := end + count))
        for stream, indexes_of_stream in by_stream.items():
            own = {s.partition: s for s in spans if stream_of(s.generation) == stream}
            if not own:
                yield RecordGroup(self, stream, indexes_of_stream, None)
                continue
            partitions = next(iter(own.values())).partitions
            slices = native_slices(self.value, self.columns, stream, partitions)
            for partition, found in slices.items():
                yield RecordGroup(self, stream, found.indexes, own.get(partition))

    def group_of(self, span: KafkaSpan) -> RecordGroup:
        """Return the records that have these Kafka offsets."""
        if span.batch != NATIVE_SPAN:
            _, label, indexes = self._batches[span.batch]
            return BatchGroup(self, span.batch, label, indexes, span)
        stream = stream_of(span.generation)
        if stream not in self._slices:
            self._slices[stream] = native_slices(self.value, self.columns, stream, span.partitions)
        return RecordGroup(self, stream, self._slices[stream][span.partition].indexes, span)

    def with_only(self, keep: Keep) -> Row | None:
        """Return the row with only the records to keep: the same object if that is all of them."""
        return finish(self.with_only_steps(keep, ()))

    def with_only_steps(self, keep: Keep, streams: Container[StreamId]) -> Steps[Row | None]:
        """Like `with_only`, but in steps. `keep` may use the keys of the records of `streams`."""
        offset = self.row.offset
        if (count := sum(label.count for label in self._labels)) > _REWRITTEN_RECORDS_MAX:
            raise UnreadableError(f"offset {offset} has too many records to rewrite: {count:,}")
        try:
            if self._labels:
                return (yield from self._only_batches(keep, streams))
            yield self.take_cost_us()
            return self._only_native(keep)
        except WireError as error:
            # For example, the timestamps that stay in a batch may be too far apart for its format.
            raise UnreadableError(f"offset {offset} cannot be encoded again: {error}") from error

    def _only_native(self, keep: Keep) -> Row | None:
        kept: dict[int, tuple[StreamId, int]] = {}
        spans = []
        for group in self.groups():
            numbers, indexes, deltas = keep(group), group.indexes, group.deltas
            kept |= {indexes[n]: (group.stream, deltas[n]) for n in numbers}
            spans += [group.span] if numbers and group.span is not None else []
        if len(kept) in (0, len(self.value.records)):
            return self.row if kept else None
        _, slots, keys, headers, times, nulls = self.columns
        order = sorted(kept)
        labels = [
            Label(
                kept[n][0],
                slots[n],
                keys[n],
                headers[n],
                None if times is None else times[n],
                n in nulls,
            )
            for n in order
        ]
        records = [self.value.records[n] for n in order]
        deltas = [kept[n][1] for n in order]
        origins = encode_origins(thin_origins(self.origins(), [*map(self.original_index, order)]))
        row = self._sparse(records, encode_headers(labels, origins), order, spans, deltas)
        written = OpenEntry(row, self._codec)
        if list(written.value.records) != records or written.columns.keys != [
            keys[n] for n in order
        ]:
            raise AssertionError(f"the entry at offset {row.offset} was rewritten wrongly")
        return row

    def _only_batches(self, keep: Keep, streams: Container[StreamId]) -> Steps[Row | None]:
        kept: list[tuple[bytes, BatchLabel]] = []
        numbers: list[int] = []
        indexes: list[int] = []
        deltas: list[int] = []
        spans = []
        for group in self.groups():
            assert isinstance(group, BatchGroup)
            if group.stream in streams:
                yield from group.read_keys()
            if wanted := keep(group):
                spans += [] if group.span is None else [replace(group.span, batch=len(kept))]
                kept.append((yield from group.with_only(wanted)))
                numbers.append(group.number)
                indexes += map(group.indexes.__getitem__, wanted)
                deltas += map(group.deltas.__getitem__, wanted)
            yield self.take_cost_us()
        if len(indexes) in (0, sum(label.count for label in self._labels)):
            return self.row if kept else None
        records, labels = zip(*kept, strict=True)
        headers = encode_batch_headers(labels)
        return self._sparse(records, headers, numbers + indexes, spans, [0] * len(kept) + deltas)

    def _sparse(
        self,
        records: Sequence[bytes],
        headers: bytes,
        indexes: list[int],
        spans: list[KafkaSpan],
        deltas: list[int],
    ) -> Row:
        old = self.row
        entry, is_joined = encode_row_entry(records, self.value.timestamp_us, headers)
        if not (is_joined or old.details.is_joined or self._labels) and old.entry[1] != CODEC_NONE:
            entry = _compressor(is_lz4=old.entry[1] == CODEC_LZ4).compress(entry)
        details = EntryDetails(
            is_joined,
            tuple(map(self.original_index, indexes)),
            tuple(spans),
            tuple(deltas) if spans else None,
            old.details.tombstones,
        )
        return Row(old.offset, details, entry)


def encode_row_entry(
    records: Sequence[bytes], timestamp_us: int, headers: bytes
) -> tuple[bytes, bool]:
    """Return the entry of a row, and whether its size needs the joined form."""
    size = ENTRY_HEAD_BYTES + len(headers) + sum(map(packed_bytes, records))
    is_joined = len(headers) > HEADERS_BYTES_MAX or size > ENTRY_BYTES_MAX
    return (encode_joined if is_joined else encode_entry)(records, timestamp_us, headers), is_joined


class KafkaEntry:
    """A row that is decoded on demand, once for all its spans. Calls may raise UnreadableError."""

    def __init__(self, row: Row, codec: EntryCodec) -> None:
        self.row = row
        self._codec = codec
        self._records: Sequence[bytes] = ()
        self._open: OpenEntry | None = None
        self._built: tuple[KafkaSpan, tuple[int, int, bytes]] | None = None

    def group_of(self, span: KafkaSpan) -> RecordGroup:
        """See `OpenEntry`."""
        self._open = self._open or OpenEntry(self.row, self._codec)
        return self._open.group_of(span)

    def take_cost_us(self) -> int:
        """See `OpenEntry`."""
        return 0 if self._open is None else self._open.take_cost_us()

    def batch_of(self, span: KafkaSpan) -> tuple[int, int, bytes]:
        """Return the first Kafka offset, the end, and the `kafka_batch` of a span's records."""
        if span.batch != NATIVE_SPAN and self.row.details.deltas is None:
            # An unchanged batch needs no labels, which cost more to decode than the entry does.
            self._records = self._records or _decoded(self.row, self._codec).records
            if span.batch < len(self._records):
                return span.offset, span.end, self._records[span.batch]
        return finish(self.build_batch(span))

    def build_batch(self, span: KafkaSpan) -> Steps[tuple[int, int, bytes]]:
        """Like `batch_of`, but in steps. The latest result is kept, and `batch_of` returns it."""
        if self._built is None or self._built[0] is not span:
            group = self.group_of(span)
            deltas = group.deltas
            batch = yield from group.kafka_batch()
            self._built = span, (span.offset + deltas[0], span.offset + deltas[-1] + 1, batch)
        return self._built[1]


@cache
def _compressor(*, is_lz4: bool) -> EntryCodec:
    """Return a codec with the library that an entry's readers needed before, but no dictionary."""
    return EntryCodec(Compression("lz4" if is_lz4 else "zstd"))

"""Kafka record batches (message format 2): validation, decoding and encoding.

This module does no I/O, except that it imports compression libraries on first use. A gateway stores
each batch as one record of an entry. The batch header is big-endian and never compressed:

    offset i64, length of the rest i32, leader epoch i32, format i8, CRC-32C of the rest u32,
    attributes u16, count - 1 i32, first time i64, newest time i64, producer i64, epoch i16,
    sequence i32, count i32

The records follow, compressed together. Their numbers are zigzag varints, and a length of -1 means
null:

    length, one unused byte, time since the first, number in the batch, key, data,
    header count, headers: name, value
"""

from __future__ import annotations

import enum
import importlib
import itertools
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from typing import Any, NamedTuple, TypeVar, TypeVarTuple

from msgspec import Struct

from corfu.config import ENTRY_BYTES_MAX
from corfu.core.steps import Steps, finish
from corfu.errors import WireError
from corfu.fastpath import native
from corfu.formats.entry import ENTRY_HEAD_BYTES, packed_bytes
from corfu.formats.labels import (
    BATCH_RECORDS_MAX,
    HEADERS_BYTES_MAX,
    Headers,
    batch_headers_bytes,
)
from corfu.formats.large import LARGE_BYTES_MAX

T = TypeVar("T")
Args = TypeVarTuple("Args")

_THROUGH_CRC = struct.Struct(">qiibI")
_AFTER_CRC = struct.Struct(">Hiqqqhii")
_HEAD = struct.Struct(_THROUGH_CRC.format + _AFTER_CRC.format[1:])
_OFFSET_FIELDS = struct.Struct(">qii")
_BOUNDS_FIELDS = struct.Struct(">qi11xi")

BATCH_HEAD_BYTES = _HEAD.size

BATCH_BYTES_MAX = 1_048_000
"""The maximum size of a batch at gateway level 1, so that it fits in an entry with its label."""

EXPANDED_BYTES_MAX = 64 << 20
"""The maximum decompressed size of the records of one batch."""

ENTRY_EXPANDED_BYTES_MAX = LARGE_BYTES_MAX
"""The maximum decompressed size of the batches that a gateway puts into one entry together.

Stored entries may exceed it thousands of times, so readers hold one batch at a time, and pause
between batches (rule `expanded-bytes-count`).
"""

_HEADERS_MAX = 1 << 22
"""The maximum headers in a batch. Empty ones compress to nothing, but cost a reader 64 bytes."""

RECORD_HEADERS_MAX = 1 << 19
"""The maximum headers of a new record, which a reader must hold at once: they take up to 100 MB.

A header has at least two bytes, so no uncompressed batch of `BATCH_BYTES_MAX` can exceed it.
"""

_FORMAT, _FORMAT_AT = 2, 16
_UNCOUNTED_BYTES = 12
"""The size of the offset and length fields, which the length does not include."""

_CODEC, _APPEND_TIME, _TRANSACTIONAL, _CONTROL = 7, 8, 16, 32

_XERIAL, _XERIAL_HEAD_BYTES = b"\x82SNAPPY\0", 16
_CHUNK_BYTES = 256 << 10

_GZIP_FEED_BYTES = 64 << 10
_ZSTD_MAGIC, _ZSTD_HEAD_BYTES_MAX, _ZSTD_RLE = b"\x28\xb5\x2f\xfd", 18, 1

_BYTES_PER_US = 1024
"""Estimated speed of decompressing, and of scanning records on the fast path."""

_COPIED_BYTES_PER_US = 4096
"""Estimated speed of copying a batch and computing its checksum."""

_ITEM_US = 3
"""Estimated cost of decoding one record or header in Python."""

_HEADERS_PER_STEP = 256

_PART_ITEMS = 1 << 18
"""The records and headers in one of `field_parts`. As objects, they take up to 100 MB."""

_MALFORMED = "a batch whose records are malformed, or not as many as it says"


class Codec(enum.IntEnum):
    """The compression codec of a batch, with Kafka's numbering."""

    NONE = 0
    GZIP = 1
    SNAPPY = 2
    LZ4 = 3
    ZSTD = 4


_CODECS = tuple(Codec)


class BatchErrorCode(enum.IntEnum):
    """The Kafka error code for an invalid batch."""

    CORRUPT_MESSAGE = 2
    MESSAGE_TOO_LARGE = 10
    INVALID_TIMESTAMP = 32
    INVALID_RECORD = 87


class BadBatchError(WireError):
    """The bytes are not a valid batch, or not one that a producer may send."""

    def __init__(
        self, text: str, error_code: BatchErrorCode = BatchErrorCode.INVALID_RECORD
    ) -> None:
        super().__init__(text)
        self.error_code = error_code


class BatchRecord(NamedTuple):
    """One record of a batch. `time_ms` is in Unix milliseconds, or -1 if it has no timestamp."""

    key: bytes | None
    data: bytes | None
    headers: Headers
    time_ms: int


Row = tuple[bytes | None, bytes | None, Headers, int]
"""A `BatchRecord`, or an ordinary tuple with the same fields."""

Fields = tuple[list[bytes | None], list[bytes | None], list[Headers], list[int]]
"""Records in columnar form: lists of keys, data, headers and timestamps."""


class BatchInfo(Struct, frozen=True, gc=False):
    """Metadata of a validated batch. The timestamps come from its records, not its header.

    `keyless` counts the records without a key. `producer` is negative unless the producer is
    idempotent.
    """

    count: int
    oldest_ms: int
    newest_ms: int
    keyless: int
    producer: int
    epoch: int
    sequence: int
    codec: Codec
    is_transactional: bool


class ExpandedBatch(NamedTuple):
    """A decompressed batch: `records` records, which start at index `at` of `data`.

    Their timestamps are relative to `first_ms`. If the batch has LogAppendTime (see `stamped`),
    `stamp_ms` is the timestamp of all records instead.
    """

    data: bytes
    at: int
    records: int
    first_ms: int
    stamp_ms: int | None


class _Head(Struct, frozen=True, gc=False):
    offset: int
    length: int
    leader_epoch: int
    format: int
    checksum: int
    attributes: int
    last: int
    first_ms: int
    newest_ms: int
    producer: int
    epoch: int
    sequence: int
    count: int


def check_batch(batch: bytes | memoryview) -> BatchInfo:
    """Validate a producer's data for one partition. Any reader can decode a batch that passes.

    Raises:
        BadBatchError: The data is not exactly one valid batch that a producer may send.
    """
    return finish(check_batch_steps(batch))


def check_batch_steps(
    batch: bytes | memoryview,
    on_expanded: Callable[[int], None] | None = None,
    record_bytes_max: int = EXPANDED_BYTES_MAX,
) -> Steps[BatchInfo]:
    """Like `check_batch`, but in steps: a batch of two kilobytes can expand to 64 MiB.

    `on_expanded` receives the number of bytes decompressed so far, even if the batch is invalid.
    `record_bytes_max` limits each record of a compressed batch.
    """
    if cost_us := len(batch) // _COPIED_BYTES_PER_US:
        yield cost_us
    batch = bytes(batch)
    head = _head_of(batch)
    if len(batch) > LARGE_BYTES_MAX:
        text = f"a batch of {len(batch):,} bytes exceeds the limit of {LARGE_BYTES_MAX:,}"
        raise BadBatchError(text, BatchErrorCode.MESSAGE_TOO_LARGE)
    if _library("crc32c").crc32c(memoryview(batch)[_THROUGH_CRC.size :]) != head.checksum:
        raise BadBatchError("a batch whose checksum is wrong", BatchErrorCode.CORRUPT_MESSAGE)
    if head.offset:
        raise BadBatchError(f"a batch that begins at offset {head.offset}, not at 0")
    if head.attributes & _CONTROL:
        raise BadBatchError("a control batch, which no producer may write")
    if head.attributes & _APPEND_TIME:
        raise BadBatchError("a batch that asks for LogAppendTime", BatchErrorCode.INVALID_TIMESTAMP)
    if head.producer >= 0 > head.sequence:
        raise BadBatchError(f"a batch of producer {head.producer} with sequence {head.sequence}")
    expanded = yield from _expand(batch, head, on_expanded)
    survey = yield from survey_expanded(expanded)
    bytes_max = record_bytes_max if head.attributes & _CODEC else EXPANDED_BYTES_MAX
    if len(expanded.data) > min(bytes_max, 2 * RECORD_HEADERS_MAX):
        yield from _check_record_sizes(expanded, bytes_max)
    return BatchInfo(
        head.count,
        *survey,
        head.producer,
        head.epoch,
        head.sequence,
        _CODECS[head.attributes & _CODEC],
        bool(head.attributes & _TRANSACTIONAL),
    )


def survey_expanded(expanded: ExpandedBatch) -> Steps[tuple[int, int, int]]:
    """Validate a batch's records, and return their `survey_records`. Raises BadBatchError."""
    if native() is None:
        return (yield from _survey_steps(*expanded[:4]))
    # Headers may fill a batch of few records, so a large batch is charged by its size.
    if cost_us := expanded.records // 64 + len(expanded.data) // _COPIED_BYTES_PER_US:
        yield cost_us
    return _call_native(survey_records, *expanded[:4])


def _check_record_sizes(expanded: ExpandedBatch, bytes_max: int) -> Steps[None]:
    """Check the length and the number of headers of each record of a well-formed batch."""
    data, at, count = expanded[:3]
    if (module := native()) is not None:
        yield count // 256
        if module.longest_record(data, at, count) <= min(bytes_max, 2 * RECORD_HEADERS_MAX):
            return
    for _ in range(count):
        yield 1
        length, start = _read_varint(data, at)
        at = start + length
        if length > bytes_max:
            limit = f"max.decompressed.message.bytes ({bytes_max:,})"
            raise BadBatchError(f"a record of {length:,} bytes exceeds {limit}")
        if length > 2 * RECORD_HEADERS_MAX and _header_count(data, start) > RECORD_HEADERS_MAX:
            raise BadBatchError(f"a record has more than {RECORD_HEADERS_MAX:,} headers")


def _header_count(data: bytes, at: int) -> int:
    """Skip the time, number, key and data of the record whose length ends at `at`."""
    at = _read_varint(data, _read_varint(data, at + 1, 64)[1])[1]
    for _ in ("key", "data"):
        length, at = _read_varint(data, at)
        at += max(0, length)
    return _read_varint(data, at)[0]


def expand_batch(batch: bytes, bytes_max: int | None = None) -> ExpandedBatch:
    """Decompress a batch's records. The CRC is not checked, because entries have digests.

    Raises:
        BadBatchError: The batch is malformed, or expands beyond `bytes_max` or the format's limit.
        ImportError: The codec's library is not installed.
    """
    return finish(expand_steps(batch, bytes_max))


def expand_steps(batch: bytes, bytes_max: int | None = None) -> Steps[ExpandedBatch]:
    """Like `expand_batch`, but in steps."""
    return _expand(batch, _head_of(batch), bytes_max=bytes_max)


def count_sharing_entry(batches: Sequence[bytes]) -> Steps[int]:
    """Return how many of the first batches may share an entry, by their decompressed size."""
    if len(batches) > 1 and any(len(e) > BATCH_HEAD_BYTES and is_compressed(e) for e in batches):
        size = 0
        for number, batch in enumerate(batches):
            try:
                size += len((yield from expand_steps(batch)).data)
            except BadBatchError:
                # Readers report a malformed batch. It may expand to the limit before they notice.
                size += EXPANDED_BYTES_MAX
            if size > ENTRY_EXPANDED_BYTES_MAX:
                return max(1, number)
    return len(batches)


def open_batch(batch: bytes) -> list[BatchRecord]:
    """Decode the records of a batch. Raises the same errors as `expand_batch`."""
    return list(map(BatchRecord, *fields_of(expand_batch(batch))))


def open_steps(expanded: ExpandedBatch) -> Steps[list[BatchRecord]]:
    """Decode a decompressed batch in steps, without the fast path. May raise BadBatchError."""
    records, stamp_ms = [], expanded.stamp_ms
    for record in _decode_steps(*expanded[:4]):
        yield _cost_us(record)
        if record is not None:
            records.append(record if stamp_ms is None else record._replace(time_ms=stamp_ms))
    return records


def fields_of(expanded: ExpandedBatch) -> Fields:
    """Decode a decompressed batch into columns. Raises BadBatchError if it is malformed."""
    fields = _call_native(record_fields, *expanded[:4])
    if expanded.stamp_ms is None:
        return fields
    return *fields[:3], [expanded.stamp_ms] * expanded.records


def field_parts(expanded: ExpandedBatch, first: int = 0) -> Iterator[tuple[int, Fields]]:
    """Decode at least the records from the number `first` on. May raise BadBatchError.

    Each part comes with the number of its first record. Only a batch that exceeds every
    uncompressed one is divided, because its records and headers can take a gigabyte as objects.
    """
    data, at, count, first_ms, stamp_ms = expanded
    if len(data) <= ENTRY_EXPANDED_BYTES_MAX:
        yield 0, fields_of(expanded)
        return
    for _ in range(first):
        length, at = _read_varint(data, at)
        at += max(0, length)
    part, items = list[BatchRecord](), 0
    for record in filter(None, _decode_steps(data, at, count, first_ms, first)):
        if items >= _PART_ITEMS:
            yield first, _columns(part)
            first, part, items = first + len(part), [], 0
        part.append(record if stamp_ms is None else record._replace(time_ms=stamp_ms))
        items += 1 + len(record.headers)
    yield first, _columns(part)


def make_batch(
    records: Sequence[Row],
    *,
    offset: int = 0,
    codec: Codec = Codec.NONE,
    producer: int = -1,
    epoch: int = -1,
    sequence: int = -1,
    is_transactional: bool = False,
    is_control: bool = False,
    deltas: Sequence[int] = (),
) -> bytes:
    """Encode one or more records as a batch whose first record has `offset`.

    `deltas` has each record's offset relative to that, if compaction has left gaps between them.
    Only Kafka clients can decode such a batch.
    """
    raw, newest_ms = _call_native(encode_records, records, deltas)
    data, count = _compress(codec, raw), len(records)
    attributes = codec | _TRANSACTIONAL * is_transactional | _CONTROL * is_control
    last, times = deltas[-1] if deltas else count - 1, (records[0][3], newest_ms)
    after_crc = _AFTER_CRC.pack(attributes, last, *times, producer, epoch, sequence, count)
    return _with_crc(offset, after_crc, data)


def codec_of(batch: bytes) -> Codec:
    """Return the codec of a valid batch."""
    return _CODECS[batch[_THROUGH_CRC.size + 1] & _CODEC]


def make_marker(offset: int, producer: int, epoch: int, time_ms: int, *, commits: bool) -> bytes:
    """Encode the control batch that marks the commit or abort of a producer's transaction."""
    # The key is version 0 and the outcome. The data is version 0 and coordinator epoch 0.
    rows = [(struct.pack(">hh", 0, commits), bytes(6), (), time_ms)]
    return make_batch(
        rows, offset=offset, producer=producer, epoch=epoch, is_transactional=True, is_control=True
    )


def make_gap_marker(offset: int) -> bytes:
    """Encode a marker that moves a consumer past offsets without records, up to `offset`.

    Many clients advance only by records and markers, so a batch without either would not do. The
    marker has no producer and aborts nothing, so it ends no transaction that a consumer tracks.
    """
    return make_marker(offset, producer=-1, epoch=-1, time_ms=-1, commits=True)


def stamped(batch: bytes, time_ms: int) -> bytes:
    """Return a valid batch with one timestamp for all its records: Kafka's LogAppendTime."""
    attributes, last, first_ms, _, *rest = _AFTER_CRC.unpack_from(batch, _THROUGH_CRC.size)
    after_crc = _AFTER_CRC.pack(attributes | _APPEND_TIME, last, first_ms, time_ms, *rest)
    return _with_crc(0, after_crc, batch[BATCH_HEAD_BYTES:])


def _with_crc(offset: int, after_crc: bytes, data: bytes) -> bytes:
    crc32c = _library("crc32c").crc32c
    length = BATCH_HEAD_BYTES - _UNCOUNTED_BYTES + len(data)
    through_crc = _THROUGH_CRC.pack(offset, length, -1, _FORMAT, crc32c(data, crc32c(after_crc)))
    return b"".join((through_crc, after_crc, data))


def copy_at_offset(batch: bytes | memoryview, offset: int) -> bytes:
    """Return the parts of `at_offset` as one copy."""
    prefix = _OFFSET_FIELDS.pack(offset, len(batch) - _UNCOUNTED_BYTES, -1)
    return prefix + batch[_OFFSET_FIELDS.size :]


def at_offset(batch: bytes | memoryview, offset: int) -> tuple[bytes, memoryview]:
    """Return a valid batch in two parts for a consumer, without copying it.

    The first part is a new prefix, with the given offset and no leader epoch.
    """
    return _OFFSET_FIELDS.pack(offset, len(batch) - _UNCOUNTED_BYTES, -1), memoryview(batch)[
        _OFFSET_FIELDS.size :
    ]


def batch_bounds(batches: bytes | memoryview, position: int = 0) -> tuple[int, int]:
    """Return the position and the Kafka offset that follow the valid batch at `position`."""
    offset, length, last_delta = _BOUNDS_FIELDS.unpack_from(batches, position)
    return position + _UNCOUNTED_BYTES + length, offset + last_delta + 1


def producer_of(batch: bytes | memoryview) -> int:
    """Return the producer id of a valid batch; -1 if it has none."""
    return int(_HEAD.unpack_from(batch)[9])


def is_compressed(batch: bytes | memoryview) -> bool:
    """Return True if a batch, whose header must be complete, names a codec."""
    return bool(batch[_THROUGH_CRC.size + 1] & _CODEC)


def is_transactional(batch: bytes | memoryview) -> bool:
    """Return True if a valid batch belongs to a transaction."""
    return bool(batch[_THROUGH_CRC.size + 1] & _TRANSACTIONAL)


def sequence_fields(batch: bytes | memoryview) -> tuple[int, int, int, int] | None:
    """Return the producer id, epoch, first sequence and record count of an unvalidated batch.

    Returns None if the batch has no valid header, or its producer is not idempotent.
    """
    if len(batch) < BATCH_HEAD_BYTES or batch[_FORMAT_AT] != _FORMAT:
        return None
    head = _Head(*_HEAD.unpack_from(batch))
    fields = head.producer, head.epoch, head.sequence, head.count
    return fields if min(fields) >= 0 else None


def fit_entry(count: int, size: int) -> bool:
    """Return True if `count` batches of `size` bytes in total fit in one entry."""
    headers = batch_headers_bytes(count)
    whole = ENTRY_HEAD_BYTES + headers + count * packed_bytes(b"") + size
    return headers <= HEADERS_BYTES_MAX and whole <= ENTRY_BYTES_MAX


def _head_of(batch: bytes) -> _Head:
    if len(batch) > _FORMAT_AT and batch[_FORMAT_AT] != _FORMAT:
        error_code = (
            BatchErrorCode.INVALID_RECORD
            if batch[_FORMAT_AT] < _FORMAT
            else BatchErrorCode.CORRUPT_MESSAGE
        )
        raise BadBatchError(f"a batch of format {batch[_FORMAT_AT]}, not {_FORMAT}", error_code)
    if len(batch) < BATCH_HEAD_BYTES:
        raise BadBatchError(f"a batch of {len(batch)} bytes")
    head = _Head(*_HEAD.unpack_from(batch))
    if (declared := head.length + _UNCOUNTED_BYTES) != len(batch):
        error_code = (
            BatchErrorCode.CORRUPT_MESSAGE
            if declared < BATCH_HEAD_BYTES
            else BatchErrorCode.INVALID_RECORD
        )
        raise BadBatchError(
            f"{len(batch)} bytes that are not exactly one batch, of {declared}", error_code
        )
    return head


def _expand(
    batch: bytes,
    head: _Head,
    on_expanded: Callable[[int], None] | None = None,
    bytes_max: int | None = None,
) -> Steps[ExpandedBatch]:
    if not 0 < head.count == head.last + 1:
        raise BadBatchError(f"a batch of {head.count} records and {head.last + 1} offsets")
    if head.count > BATCH_RECORDS_MAX:
        raise _too_large(BATCH_RECORDS_MAX, "records")
    codec = head.attributes & _CODEC
    stamp_ms = head.newest_ms if head.attributes & _APPEND_TIME else None
    if codec == Codec.NONE:
        return ExpandedBatch(batch, BATCH_HEAD_BYTES, head.count, head.first_ms, stamp_ms)
    if codec not in _DECOMPRESSORS:
        raise BadBatchError(f"a batch of the unknown codec {codec}")
    chunks, size, bytes_max = [], 0, bytes_max or EXPANDED_BYTES_MAX
    for chunk in _DECOMPRESSORS[codec](batch[BATCH_HEAD_BYTES:]):
        size += len(chunk)
        if on_expanded is not None:
            on_expanded(size)
        if size > bytes_max:
            raise _too_large(bytes_max, "bytes")
        chunks.append(chunk)
        yield 2 + len(chunk) // _BYTES_PER_US
    return ExpandedBatch(b"".join(chunks), 0, head.count, head.first_ms, stamp_ms)


def _too_large(limit: int, what: str) -> BadBatchError:
    return BadBatchError(
        f"a batch that expands to over {limit:,} {what}", BatchErrorCode.MESSAGE_TOO_LARGE
    )


# Record encoding. These functions are the Python fallback of the fast path's `batches.rs`.


def _call_native(function: Callable[[*Args], T], *args: *Args) -> T:
    """Call the fast path's version of `function`, or `function` itself if it is not built."""
    found: T | None = getattr(native(), function.__name__, function)(*args)
    if found is None:
        # The Python fallback would give a more precise error, but could take seconds to find it.
        raise BadBatchError(_MALFORMED)
    return found


def _run_native(search: Callable[..., T | None], batch: ExpandedBatch, *args: object) -> Steps[T]:
    """Run one of the fast path's searches over a batch's records, as one step."""
    yield batch.records // 64 + len(batch.data) // _COPIED_BYTES_PER_US
    if (found := search(*batch[:4], *args)) is None:
        raise BadBatchError(_MALFORMED)
    return found


def survey_records(data: bytes, at: int, count: int, first_ms: int) -> tuple[int, int, int]:
    """Return the oldest and newest timestamps of the records, and how many have no key."""
    return finish(_survey_steps(data, at, count, first_ms))


def _survey_steps(data: bytes, at: int, count: int, first_ms: int) -> Steps[tuple[int, int, int]]:
    oldest_ms, newest_ms, keyless = 2**63, -(2**63), 0
    for record in _decode_steps(data, at, count, first_ms):
        yield _cost_us(record)
        if record is not None:
            oldest_ms, newest_ms = min(oldest_ms, record.time_ms), max(newest_ms, record.time_ms)
            keyless += record.key is None
    return oldest_ms, newest_ms, keyless


def _cost_us(step: BatchRecord | None) -> int:
    """Return the estimated cost of a step of `_decode_steps`."""
    return _ITEM_US * (_HEADERS_PER_STEP if step is None else 1 + len(step.headers))


def record_fields(data: bytes, at: int, count: int, first_ms: int) -> Fields:
    """Return the records of `decode_records` as columns."""
    return _columns(decode_records(data, at, count, first_ms))


def _columns(records: Iterable[BatchRecord]) -> Fields:
    keys, values, headers, times = zip(*records, strict=True)
    return list(keys), list(values), list(headers), list(times)


def decode_records(data: bytes, at: int, count: int, first_ms: int) -> Iterator[BatchRecord]:
    """Yield the records. Raises BadBatchError unless exactly `count` fill the data exactly."""
    return filter(None, _decode_steps(data, at, count, first_ms))


def _decode_steps(
    data: bytes, at: int, count: int, first_ms: int, first: int = 0
) -> Iterator[BatchRecord | None]:
    """Like `decode_records`, but also yield None after each `_HEADERS_PER_STEP` of a record.

    `first` is the number of the record at the index `at`.
    """
    headers_left = _HEADERS_MAX
    for number in range(first, count):
        length, at = _read_varint(data, at)
        end = at + length
        since_ms, at = _read_varint(data, at + 1, 64)
        declared, at = _read_varint(data, at)
        key, at = _read_bytes(data, at)
        value, at = _read_bytes(data, at)
        wanted, at = _read_varint(data, at)
        if not 0 <= wanted <= headers_left:
            raise BadBatchError(f"a record of {wanted} headers; a batch may have {_HEADERS_MAX:,}")
        headers_left -= wanted
        headers = []
        for header_number in range(1, wanted + 1):
            header, at = _read_header(data, at)
            headers.append(header)
            if not header_number % _HEADERS_PER_STEP:
                yield None
        if at != end or declared != number or not -(2**63) <= first_ms + since_ms < 2**63:
            raise BadBatchError(f"record {number} of a batch has a wrong length, offset or time")
        yield BatchRecord(key, value, tuple(headers), first_ms + since_ms)
    if at != len(data):
        raise BadBatchError(f"a batch with bytes behind its {count} records")


def _read_varint(data: bytes, at: int, bits: int = 32) -> tuple[int, int]:
    """Decode a zigzag varint. Return its value and the index after it."""
    found = shift = 0
    while shift < bits and at < len(data):
        byte = data[at]
        found |= (byte & 127) << shift
        at, shift = at + 1, shift + 7
        if byte < 128:
            if found >> bits:
                break
            return (found >> 1) ^ -(found & 1), at
    raise BadBatchError("a batch whose records are cut short, or have a number that is too long")


def _read_bytes(data: bytes, at: int) -> tuple[bytes | None, int]:
    length, at = _read_varint(data, at)
    if length == -1:
        return None, at
    if not 0 <= length <= len(data) - at:
        raise BadBatchError(f"a batch with a value of {length} bytes, which are not there")
    return data[at : at + length], at + length


def _read_header(data: bytes, at: int) -> tuple[tuple[str, bytes | None], int]:
    name, at = _read_bytes(data, at)
    value, at = _read_bytes(data, at)
    if name is None:
        raise BadBatchError("a batch with a header whose name is null")
    # Kafka accepts any bytes as a header name, and Java replaces invalid UTF-8 in the same way.
    return (name.decode(errors="replace"), value), at


def encode_records(records: Sequence[Row], deltas: Sequence[int] = ()) -> tuple[bytes, int]:
    """Return the encoded records and their newest timestamp. `deltas` replace 0, 1, 2 and so on."""
    first_ms = records[0][3]
    parts: list[bytes] = []
    for number, (key, data, headers, time_ms) in zip(
        deltas or itertools.count(), records, strict=False
    ):
        fields = [b"\0", _varint(time_ms - first_ms), _varint(number), _sized(key), _sized(data)]
        fields.append(_varint(len(headers)))
        for name, value in headers:
            fields += (_sized(name.encode()), _sized(value))
        parts.append(_sized(b"".join(fields)))
    return b"".join(parts), max([record[3] for record in records])


def _varint(value: int) -> bytes:
    left, encoded = (value << 1) ^ (value >> 63), bytearray()
    while left > 127:
        encoded.append(left & 127 | 128)
        left >>= 7
    encoded.append(left)
    return bytes(encoded)


def _sized(value: bytes | None) -> bytes:
    return _varint(-1) if value is None else _varint(len(value)) + value


# Compression. Each codec decompresses in chunks, so that the caller can stop a decompression bomb.


@cache
def _library(name: str) -> Any:
    return importlib.import_module(name)


def _compress(codec: Codec, raw: bytes) -> bytes:
    match codec:
        case Codec.NONE:
            return raw
        case Codec.GZIP:
            return zlib.compress(raw, wbits=31)
        case Codec.SNAPPY:
            return bytes(_library("cramjam").snappy.compress_raw(raw))
        case Codec.LZ4:
            # Java clients cannot read linked blocks.
            return bytes(_library("lz4.frame").compress(raw, block_linked=False))
        case Codec.ZSTD:
            return bytes(_library("zstandard").compress(raw))


def _decompression_error(codec: str, why: object) -> BadBatchError:
    return BadBatchError(f"a batch that {codec} cannot expand: {why}")


def _gzip_chunks(data: bytes) -> Iterator[bytes]:
    frame, at = zlib.decompressobj(wbits=31), 0
    try:
        while not frame.eof:
            if not (fed := frame.unconsumed_tail):
                fed = data[at : at + _GZIP_FEED_BYTES]
                at += len(fed)
            chunk = frame.decompress(fed, _CHUNK_BYTES)
            if not (chunk or fed):
                break
            yield chunk
    except zlib.error as error:
        raise _decompression_error("gzip", error) from error
    # librdkafka would miss the records in a second gzip member.
    if not frame.eof or frame.unused_data or at < len(data):
        raise _decompression_error("gzip", "it is not exactly one member")


def _snappy_chunks(data: bytes) -> Iterator[bytes]:
    cramjam = _library("cramjam")
    try:
        # Java clients use xerial framing. librdkafka sends one unframed block.
        for block in _xerial_blocks(data) if data.startswith(_XERIAL) else (data,):
            if cramjam.snappy.decompress_raw_len(block) > EXPANDED_BYTES_MAX:
                raise _too_large(EXPANDED_BYTES_MAX, "bytes")
            yield cramjam.snappy.decompress_raw(block)
    except cramjam.DecompressionError as error:
        raise _decompression_error("snappy", error) from error


def _xerial_blocks(data: bytes) -> Iterator[bytes]:
    end = _XERIAL_HEAD_BYTES
    while end < len(data):
        start = end + 4
        end = start + int.from_bytes(data[end:start])
        if end > len(data):
            raise _decompression_error("snappy", "a block is cut short")
        yield data[start:end]


def _lz4_chunks(data: bytes) -> Iterator[bytes]:
    lz4 = _library("lz4.frame")
    context, left, ended = lz4.create_decompression_context(), memoryview(data), False
    try:
        if lz4.get_frame_info(data)["block_linked"]:
            raise _decompression_error("Kafka's lz4", "its blocks are linked")
        while not ended:
            chunk, used, ended = lz4.decompress_chunk(context, left, max_length=_CHUNK_BYTES)
            if not (chunk or used):
                break
            left = left[used:]
            yield chunk
    except RuntimeError as error:
        raise _decompression_error("lz4", error) from error
    if left or not ended:
        raise _decompression_error("lz4", "it is not exactly one frame")


def _zstd_chunks(data: bytes) -> Iterator[bytes]:
    zstandard = _library("zstandard")
    decompressor, at = zstandard.ZstdDecompressor(), 0
    try:
        while at < len(data):
            frame = decompressor.decompressobj()
            # zstandard has no output limit, but one block expands to at most 128 KiB.
            for end in _zstd_block_ends(data, at):
                yield frame.decompress(data[at:end])
                at = end
            if not frame.eof:
                raise _decompression_error("zstd", "a frame is cut short")
    except zstandard.ZstdError as error:
        raise _decompression_error("zstd", error) from error


def _zstd_block_ends(data: bytes, at: int) -> Iterator[int]:
    """Yield the index after each block of the frame that starts at `at` (RFC 8878, section 3.1)."""
    head = data[at : at + _ZSTD_HEAD_BYTES_MAX]
    if not head.startswith(_ZSTD_MAGIC):
        # This is a skippable frame, or else the decompressor rejects it.
        yield at + 8 + int.from_bytes(head[4:8], "little")
        return
    at += _library("zstandard").frame_header_size(head)
    checksum_bytes, is_last = head[4] & 4, 0
    while not is_last and at < len(data):
        fields = int.from_bytes(data[at : at + 3], "little")
        is_last, kind, size = fields & 1, fields >> 1 & 3, fields >> 3
        at += 3 + (1 if kind == _ZSTD_RLE else size) + is_last * checksum_bytes
        yield at


_DECOMPRESSORS: dict[int, Callable[[bytes], Iterator[bytes]]] = {
    Codec.GZIP: _gzip_chunks,
    Codec.SNAPPY: _snappy_chunks,
    Codec.LZ4: _lz4_chunks,
    Codec.ZSTD: _zstd_chunks,
}

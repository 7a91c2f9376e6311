"""Record labels: the streams, slots, keys, headers and timestamps in an entry's headers.

Every version can read the records themselves without the labels. All integers are big-endian. The
headers start with a summary, from which a storage unit decides whether a reader wants the entry. It
is never compressed. A run is a sequence of adjacent records of one stream.

    form u8, run count u8, length of this part u16, slot groups u64,
    runs: stream u32, record count u32

A codec u8 follows, as in the head of an entry, and then the columns. Compressed columns are
preceded by their uncompressed size (u32) and, if the codec uses one, a dictionary id (u64). Each
column is:

    column number u8, its length u32, its bytes

Readers skip unknown columns and any bytes after the runs, which leaves room for later versions.
Column 7 marks the records as Kafka record batches (`corfu.formats.batches`). `CODEC_LARGE` marks
the entries of a large append (`corfu.formats.large`), and column 8 of its main entry lists the
parts. Column 9 describes the batches in which a Pulsar producer sent the records
(`corfu.formats.origins`). Column 10 replaces the slots in the main entry of an extended append.
"""

from __future__ import annotations

import enum
import struct
import zlib
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate, chain, groupby, pairwise, repeat
from operator import attrgetter
from typing import NamedTuple, cast, final

import xxhash
from msgspec import Struct
from msgspec.structs import astuple

from corfu.errors import WireError
from corfu.formats.entry import CODEC_NONE, Compressed, decode_sizes
from corfu.formats.slot_counts import decode_slot_counts, encode_slot_counts
from corfu.messages import KeyHash, Shape
from corfu.types import StreamId

SLOTS = 1024
"""The number of hash slots. Each record key maps to one, and consumer groups divide them."""

HEADERS_BYTES_MAX = 2**16 - 1
"""The maximum size of an entry's headers, set by the u16 in its head. Writers split before it."""

RUNS_MAX = 64
"""The maximum runs in the summary. An entry with more may contain records of any stream."""

NO_STREAM = StreamId(0)

BATCH_RECORDS_MAX = 1 << 20
"""The maximum records in a Kafka batch, so that an entry's record indexes fit a cursor's u32."""

BATCH_TRANSACTIONAL, BATCH_COPY, BATCH_JOINS = 1, 2, 4

CODEC_LARGE = 128
"""The column codec of a large append's entries. Their columns are not compressed.

Versions without large appends refuse this codec, so they never deliver the empty records of a main
entry as records of a stream.
"""

_FORM = 1
_GROUP_SLOTS = SLOTS // 64
_SUMMARY = struct.Struct(">BBHQ")
_RUN = struct.Struct(">II")
_ONE_RUN = struct.Struct(">BB10xI4x")
"""A summary and its first run, reduced to the form, the run count and the stream."""
_RUN_STREAMS = [struct.Struct(f">{_SUMMARY.size}x" + "I4x" * n) for n in range(RUNS_MAX + 1)]
"""For each run count, a summary that is reduced to the streams of its runs."""
_COLUMN = struct.Struct(">BI")
_BATCH = struct.Struct(">IHIQHQIIqqhiBQ")
_NULL = 2**32 - 1
"""The length that encodes a null key or value, which differs from an empty one."""


class _Column(enum.IntEnum):
    """Column numbers. They are stored on disk and must never change."""

    RUNS = 1
    SLOTS = 2
    KEYS = 3
    HEADERS = 4
    TIMES = 5
    NULLS = 6
    BATCHES = 7
    PARTS = 8
    ORIGINS = 9
    SLOT_COUNTS = 10


_LABELLED, _KEYED, _HEADED, _TIMED = 1, 2, 4, 8
_WIDTHS = [
    6 * bool(columns & _KEYED) + 4 * bool(columns & _HEADED) + 8 * bool(columns & _TIMED)
    for columns in range(16)
]
"""Bytes per record for each combination of key, header and time columns in an entry."""

LABEL_WIDTH_MAX = max(_WIDTHS)
"""The most by which one more record of a run increases `frame_bytes`."""

_FIXED_BYTES = _SUMMARY.size + 1 + _Column.NULLS * _COLUMN.size + 2
"""The size of the summary, the codec, the column headers up to NULLS, and one shared slot."""

Headers = tuple[tuple[str, bytes | None], ...]


class Label(Struct, frozen=True, gc=False):
    """The metadata of one record.

    Attributes:
        stream: The record's stream.
        slot: Its hash slot: `slot_of` the key, or any slot if it has no key.
        key: The record key.
        headers: (name, value) pairs, in order. Names may repeat.
        time_us: Microseconds since 1970, or None to use the entry's timestamp.
        is_null: True if the record has no data, which differs from empty data.
    """

    stream: StreamId = NO_STREAM
    slot: int = 0
    key: bytes | None = None
    headers: Headers = ()
    time_us: int | None = None
    is_null: bool = False


class BatchLabel(Struct, frozen=True, gc=False):
    """The metadata of a Kafka batch: enough to assign its offsets without decoding it.

    Attributes:
        stream: The stream that holds it: the topic's, unless it awaits the end of a transaction.
        slot: The first hash slot of its partition.
        topic: The stream of its topic.
        generation: Distinguishes the topic from deleted topics of the same name.
        partition: The partition index.
        fence: The fencing token with which the gateway led the partition.
        count: The number of records.
        size: The size in bytes.
        newest_ms: The newest timestamp of its records.
        producer: The producer id, if the producer is idempotent.
        epoch: The producer epoch.
        sequence: The producer's sequence number for the first record.
        flags: BATCH_TRANSACTIONAL, or BATCH_COPY for a committed batch's copy for native readers.
        origin: For a copy, identifies the original batch.
    """

    stream: StreamId
    slot: int
    topic: StreamId
    generation: int
    partition: int
    fence: int
    count: int
    size: int
    newest_ms: int
    producer: int = -1
    epoch: int = -1
    sequence: int = -1
    flags: int = 0
    origin: int = 0


@final
class NewRecord(Struct, frozen=True, gc=False):
    """A validated stream record that has not been appended yet. Created by `Stream.record`.

    Attributes:
        stream: The name of the stream.
        data: The record's value, or None for a null record.
        key: The record key, or None.
        headers: (name, value) pairs, in order.
        time_us: Microseconds since 1970, or None to use the time at which its entry is packed.
        columns: A bit set of the label columns that it needs. See `frame_bytes`.
        label_bytes: Its size in those columns, beyond the fixed size per record.
    """

    stream: str
    data: bytes | None
    key: bytes | None
    headers: Headers
    time_us: int | None
    columns: int
    label_bytes: int


class Columns(NamedTuple):
    """The labels of an entry, by column. `times` is None if all use the entry's timestamp."""

    runs: tuple[tuple[StreamId, int], ...]
    slots: Sequence[int]
    keys: Sequence[bytes | None]
    headers: Sequence[Headers]
    times: Sequence[int] | None
    nulls: frozenset[int]


class Summary(NamedTuple):
    """The uncompressed start of an entry's headers: its streams and slots.

    `runs` has (stream, record count) pairs, or is None if there are too many. Bit n of `slots` is
    set if the entry has records in the 16 slots that start at 16 n.
    """

    runs: tuple[tuple[StreamId, int], ...] | None
    slots: int


def slot_of(key: bytes, shape: Shape | None = None) -> int:
    """Return a key's hash slot in a stream of this shape. This mapping must never change."""
    if shape is None or shape.hash == KeyHash.NATIVE:
        return xxhash.xxh3_64_intdigest(key) % SLOTS
    # Match Kafka's producers: librdkafka uses CRC32, and the others use murmur2.
    number = zlib.crc32(key) if shape.hash == KeyHash.CRC32 else _murmur2(key) & 0x7FFF_FFFF
    return first_slot(number % shape.partitions, shape.partitions)


def first_slot(partition: int, partitions: int) -> int:
    """Return the first hash slot of a partition."""
    return -(-partition * SLOTS // partitions)


def partition_of(slot: int, partitions: int) -> int:
    """Return the partition that a slot belongs to."""
    return slot * partitions // SLOTS


def _murmur2(key: bytes) -> int:
    """Return the 32-bit MurmurHash2, with Kafka's seed."""
    factor, mask, words = 0x5BD1_E995, 0xFFFF_FFFF, len(key) // 4
    state = 0x9747_B28C ^ len(key)
    for word in struct.unpack_from(f"<{words}I", key):
        mixed = word * factor & mask
        state = (state * factor ^ (mixed ^ mixed >> 24) * factor) & mask
    if rest := key[4 * words :]:
        state = (state ^ int.from_bytes(rest, "little")) * factor & mask
    state = (state ^ state >> 13) * factor & mask
    return state ^ state >> 15


def new_record(
    stream: str, data: bytes | None, key: bytes | None, headers: Headers, time_us: int | None
) -> NewRecord:
    """Build a `NewRecord`, and compute the columns and bytes that its label needs."""
    columns, size = _LABELLED, 4 if data is None else 0
    if key is not None:
        columns |= _KEYED
        size += len(key)
    if headers:
        columns |= _HEADED
        for name, value in headers:
            size += 6 + len(name.encode()) + len(value or b"")
    if time_us is not None:
        columns |= _TIMED
    return NewRecord(stream, data, key, headers, time_us, columns, size)


def frame_bytes(columns: int, count: int, runs: int) -> int:
    """Return the maximum size of an entry's headers, excluding its records' `label_bytes`.

    Args:
        columns: The bitwise or of the records' `columns`, or 0 if no record has a stream.
        count: The number of records.
        runs: An upper bound on the number of runs.
    """
    return _FIXED_BYTES + _WIDTHS[columns] * count + _RUN.size * runs if columns else 0


def new_common_record(
    stream: str, data: object, key: object, headers: object, time_us: int | None
) -> NewRecord | None:
    """Like `new_record`, for unchecked arguments. Return None unless they have the usual types.

    These are bytes, and a dict of ASCII names with bytes. They need no conversion, so one pass both
    checks and measures them, which halves the cost of a record.
    """
    if type(data) is not bytes:
        return None
    columns, size = _LABELLED if time_us is None else _LABELLED | _TIMED, 0
    if type(key) is bytes:
        columns |= _KEYED
        size = len(key)
    elif key is not None:
        return None
    if headers is None:
        return NewRecord(stream, data, key, (), time_us, columns, size)
    if type(headers) is not dict or not headers:
        return None
    pairs = tuple(headers.items())
    for name, value in pairs:
        if type(name) is not str or type(value) is not bytes or not name.isascii():
            return None
        size += 6 + len(name) + len(value)
    return NewRecord(stream, data, key, pairs, time_us, columns | _HEADED, size)


def new_keyless_records(stream: str, values: Sequence[bytes]) -> tuple[NewRecord, ...]:
    """Like `new_record`, for many records that have only data."""
    return tuple([NewRecord(stream, data, None, (), None, _LABELLED, 0) for data in values])


_BARE = NewRecord("", b"", None, (), None, 0, 0)
"""Stands for a record without a stream, in an entry with labels."""


def encode_new_headers(
    records: Sequence[bytes | NewRecord],
    ids: Mapping[str, StreamId],
    shapes: Mapping[str, Shape],
    slot: int,
    now_us: int,
    given_slots: Sequence[int | None] | None = None,
    origins: bytes = b"",
) -> bytes:
    """Encode the uncompressed headers of an entry. `slot` and `now_us` are the default values.

    `given_slots` has a hash slot for each record, or None where the usual one applies.
    """
    if {*map(type, records)} != {NewRecord}:
        records = [each if type(each) is NewRecord else _BARE for each in records]
    rows = map(astuple, cast("Sequence[NewRecord]", records))
    streams, data, keys, headers, times, _, _ = zip(*rows, strict=True)
    runs: list[tuple[StreamId, int]] = []
    slots: list[int] = []
    for name, same in groupby(streams):
        count, shape = len([*same]), shapes.get(name)
        runs.append((ids[name] if name else NO_STREAM, count))
        slots += slots_of(keys[len(slots) : len(slots) + count], shape, slot)
    if given_slots is not None:
        pairs = zip(slots, given_slots, strict=True)
        slots = [usual if given is None else given for usual, given in pairs]
    is_timed = times.count(None) < len(times)
    columns = _columns(
        keys,
        headers,
        [now_us if time is None else time for time in times] if is_timed else [],
        [number for number, each in enumerate(data) if each is None] if None in data else [],
    )
    if origins:
        columns.append((_Column.ORIGINS, origins))
    return _encode(runs, slots, columns)


def slots_of(keys: Sequence[bytes | None], shape: Shape | None, default: int) -> list[int]:
    """Return the hash slot of each key, and `default` for a record without one."""
    if shape is None:
        # An inlined `slot_of`, which is twice as fast.
        digest = xxhash.xxh3_64_intdigest
        return [default if key is None else digest(key) % SLOTS for key in keys]
    return [default if key is None else slot_of(key, shape) for key in keys]


def encode_headers(labels: Sequence[Label], origins: bytes = b"") -> bytes:
    """Encode the uncompressed headers of an entry with these labels, and this origin column."""
    times = [label.time_us for label in labels if label.time_us is not None]
    assert len(times) in (0, len(labels))
    columns = _columns(
        [label.key for label in labels],
        [label.headers for label in labels],
        times,
        [number for number, label in enumerate(labels) if label.is_null],
    )
    return _encode(*_runs_and_slots(labels), [*columns, (_Column.ORIGINS, origins)])


def encode_column_headers(columns: Columns, origins: bytes) -> bytes:
    """Like `encode_headers`, for labels that are given by column."""
    runs, slots, keys, headers, times, nulls = columns
    optional = _columns(keys, headers, list(times or ()), sorted(nulls))
    return _encode(list(runs), list(slots), [*optional, (_Column.ORIGINS, origins)])


def encode_keyless_headers(stream: StreamId, count: int, slot: int, origins: bytes) -> bytes:
    """Like `encode_column_headers`, for records that have only a stream, one slot and origins."""
    summary = _SUMMARY.pack(_FORM, 1, _SUMMARY.size + _RUN.size, 1 << slot // _GROUP_SLOTS)
    slots = _COLUMN.pack(_Column.SLOTS, 2) + slot.to_bytes(2) if slot else b""
    column = _COLUMN.pack(_Column.ORIGINS, len(origins))
    return b"".join(
        (summary, _RUN.pack(stream, count), bytes((CODEC_NONE,)), slots, column, origins)
    )


def origin_column(columns: bytes) -> bytes:
    """Return the origin column among the decompressed result of `columns_of`; b"" if it has none.

    Raises:
        WireError: The columns are malformed.
    """
    return _by_number(columns).get(_Column.ORIGINS, b"")


def encode_batch_headers(labels: Sequence[BatchLabel]) -> bytes:
    """Encode the headers of an entry of Kafka batches. They are never compressed."""
    if len(labels) == 1:
        # A producer that waits for each record has one batch per entry, and waits for this too.
        label = labels[0]
        return _partition_front(label.stream, label.slot, 1) + _BATCH.pack(*astuple(label))
    if len({(e.stream, e.slot) for e in labels}) == 1:
        front = _partition_front(labels[0].stream, labels[0].slot, len(labels))
        return front + b"".join([_BATCH.pack(*astuple(label)) for label in labels])
    return _encode_batch_headers(labels)


@lru_cache(maxsize=8192)
def _partition_front(stream: StreamId, slot: int, count: int) -> bytes:
    """Return the headers of `count` batches of one partition, without the labels at their end."""
    label = BatchLabel(stream, slot, NO_STREAM, 0, 0, 0, 0, 0, 0)
    return _encode_batch_headers([label] * count)[: -_BATCH.size * count]


def _encode_batch_headers(labels: Sequence[BatchLabel]) -> bytes:
    rows = b"".join([_BATCH.pack(*astuple(label)) for label in labels])
    return _encode(*_runs_and_slots(labels), [(_Column.BATCHES, bytes((_BATCH.size,)) + rows)])


def batch_headers_bytes(count: int) -> int:
    """Return the maximum size of the headers of an entry with `count` Kafka batches."""
    return _FIXED_BYTES + (_RUN.size + 2 + _BATCH.size) * count


def _runs_and_slots(
    labels: Sequence[Label | BatchLabel],
) -> tuple[list[tuple[StreamId, int]], list[int]]:
    runs = [(stream, len([*same])) for stream, same in groupby(labels, attrgetter("stream"))]
    return runs, [label.slot for label in labels]


def _encode(
    streams: list[tuple[StreamId, int]], slots: list[int], more: list[tuple[_Column, bytes]]
) -> bytes:
    """Encode the runs of streams, the slots and the columns in `more`, omitting empty columns."""
    runs = [_RUN.pack(*run) for run in streams]
    listed = runs if len(runs) <= RUNS_MAX else []
    # If all slots are equal, store only one.
    slots = slots[:1] if len({*slots}) == 1 else slots
    length = _SUMMARY.size + _RUN.size * len(listed)
    summary = _SUMMARY.pack(_FORM, len(listed), length, _slot_groups(slots))
    every = [
        (_Column.RUNS, b"" if listed else b"".join(runs)),
        (_Column.SLOTS, b"" if slots == [0] else struct.pack(f">{len(slots)}H", *slots)),
        *more,
    ]
    return b"".join((summary, *listed, bytes((CODEC_NONE,)), _encode_columns(every)))


def _encode_columns(columns: Iterable[tuple[int, bytes]]) -> bytes:
    return b"".join([_COLUMN.pack(number, len(data)) + data for number, data in columns if data])


def counted_headers(headers: bytes) -> bytes:
    """Reduce uncompressed headers to what gateways count: streams, slots, times and batches.

    Raises:
        WireError: The headers are malformed or compressed, or have more than RUNS_MAX runs.
    """
    summary, found = _split(headers, CODEC_NONE)
    counted = _Column.SLOTS, _Column.TIMES, _Column.BATCHES
    columns = _encode_columns((number, found.get(number, b"")) for number in counted)
    return b"".join((summary, bytes((CODEC_NONE,)), columns))


def sorted_counted_headers(headers: bytes, count: int) -> bytes:
    """Like `counted_headers`, with the records sorted by stream and slot, and only the newest time.

    Raises:
        WireError: The headers are malformed or compressed, or have more than RUNS_MAX streams.
    """
    summary, packed = summary_of(headers), columns_of(headers)
    if packed.codec != CODEC_NONE:
        raise WireError(f"labels with codec {packed.codec}")
    runs, slots, times = decode_slots_and_times(summary, bytes(packed.data), count)
    by_stream, end = defaultdict[StreamId, list[int]](list), 0
    for stream, records in runs:
        by_stream[stream] += slots[end : (end := end + records)]
    if len(by_stream) > RUNS_MAX:
        raise WireError(f"labels with more than {RUNS_MAX} streams")
    return _encode(
        [(stream, len(own)) for stream, own in by_stream.items()],
        list(chain.from_iterable(map(sorted, by_stream.values()))),
        [(_Column.TIMES, b"" if times is None else struct.pack(">q", max(times)))],
    )


def encode_main_headers(counted: bytes, parts: bytes, *, is_sorted: bool = False) -> bytes:
    """Encode a main entry's headers from the result of `counted_headers` and its list of parts.

    With `is_sorted`, they are from `sorted_counted_headers`, and only each slot's count is stored.
    """
    summary, found = _split(counted, CODEC_NONE)
    found[_Column.PARTS] = parts
    if is_sorted:
        lengths = [records for _, records in summary_of(counted).runs or ()]
        slots = _numbers("H", found.pop(_Column.SLOTS, bytes(2)), sum(lengths))
        found[_Column.SLOT_COUNTS] = encode_slot_counts(lengths, slots, SLOTS)
    return b"".join((summary, bytes((CODEC_LARGE,)), _encode_columns(found.items())))


def split_main_headers(headers: bytes) -> tuple[bytes, bytes]:
    """Return the labels and the list that `encode_main_headers` was given. May raise WireError."""
    summary, found = _split(headers, CODEC_LARGE)
    if (counts := found.get(_Column.SLOT_COUNTS)) is None:
        plain = b"".join((summary, bytes((CODEC_NONE,)), headers[len(summary) + 1 :]))
        return counted_headers(plain), found.get(_Column.PARTS, b"")
    runs = list(summary_of(headers).runs or ())
    slots = decode_slot_counts([records for _, records in runs], counts, SLOTS)
    counted = _encode(runs, slots, [(_Column.TIMES, found.get(_Column.TIMES, b""))])
    if not counted.startswith(summary):
        raise WireError("slot counts of a main entry that do not match its summary")
    return counted, found.get(_Column.PARTS, b"")


def parts_column(headers: bytes) -> bytes:
    """Like `split_main_headers`, but return only the list of parts."""
    return _split(headers, CODEC_LARGE)[1].get(_Column.PARTS, b"")


def has_slot_counts(headers: bytes) -> bool:
    """Return True if a main entry's headers were encoded with `is_sorted`. May raise WireError."""
    return _Column.SLOT_COUNTS in _split(headers, CODEC_LARGE)[1]


def _split(headers: bytes, codec: int) -> tuple[bytes, dict[int, bytes]]:
    """Return the encoded summary and the columns of headers that list their runs in the summary."""
    runs, at = summary_of(headers).runs, int.from_bytes(headers[2:4])
    if runs is None or headers[at] != codec:
        raise WireError(f"labels with more than {RUNS_MAX} runs, or without codec {codec}")
    return headers[:at], _by_number(headers[at + 1 :])


def _columns(
    keys: Sequence[bytes | None], headers: Sequence[Headers], times: list[int], nulls: list[int]
) -> list[tuple[_Column, bytes]]:
    """Encode the optional columns. `times` may be empty, and `nulls` holds record indexes."""
    times = times[:1] if len({*times}) == 1 else times
    return [
        (_Column.KEYS, b"" if keys.count(None) == len(keys) else _pack_values(keys)),
        (_Column.HEADERS, _pack_values(_encode_record_headers(headers)) if any(headers) else b""),
        (_Column.TIMES, struct.pack(f">{len(times)}q", *times)),
        (_Column.NULLS, struct.pack(f">{len(nulls)}I", *nulls)),
    ]


def _encode_record_headers(headers: Sequence[Headers]) -> list[bytes]:
    """Return the encoded headers of each record. Neighbours with equal ones share the result."""
    found: list[bytes] = []
    for pairs, same in groupby(headers):
        parts: list[bytes] = []
        for name, value in pairs:
            text, length = name.encode(), _NULL if value is None else len(value)
            parts += len(text).to_bytes(2), text, length.to_bytes(4), value or b""
        found += [b"".join(parts)] * len([*same])
    return found


def _pack_values(values: Sequence[bytes | None]) -> bytes:
    lengths = [_NULL if value is None else len(value) for value in values]
    return struct.pack(f">{len(values)}I", *lengths) + b"".join(filter(None, values))


def _slot_groups(slots: Iterable[int]) -> int:
    groups = 0
    for group in {slot // _GROUP_SLOTS for slot in slots}:
        groups |= 1 << group
    return groups


def summary_of(headers: bytes) -> Summary:
    """Decode the summary at the start of an entry's headers.

    Raises:
        WireError: The summary is malformed, or from a newer version.
    """
    if len(headers) < _SUMMARY.size:
        raise WireError(f"entry headers of {len(headers)} bytes")
    form, count, length, slots = _SUMMARY.unpack_from(headers)
    if form != _FORM:
        raise WireError(f"entry headers of the unknown form {form}: upgrade corfu-log")
    if not _SUMMARY.size + _RUN.size * count <= length < len(headers) or count > RUNS_MAX:
        raise WireError("entry headers whose beginning is malformed")
    if not count:
        return Summary(None, slots)
    listed = bytes(headers[_SUMMARY.size : _SUMMARY.size + _RUN.size * count])
    return Summary(_listed_runs(listed), slots)


def only_stream_of(headers: bytes) -> StreamId:
    """Return the stream of an entry that has one run, or NO_STREAM for any other headers."""
    if len(headers) <= _ONE_RUN.size:
        return NO_STREAM
    form, runs, stream = _ONE_RUN.unpack_from(headers)
    return stream if form == _FORM and runs == 1 else NO_STREAM


def listed_streams(headers: bytes) -> tuple[StreamId, ...]:
    """Return the stream of each run in the summary, without the full validation of `summary_of`.

    The result is empty if the summary lists no runs, is cut short, or is from a newer version.
    """
    try:
        return _RUN_STREAMS[headers[1]].unpack_from(headers) if headers[0] == _FORM else ()
    except (IndexError, struct.error):
        return ()


def slot_groups_of(headers: bytes) -> int:
    """Return `Summary.slots` without validating the headers."""
    return int.from_bytes(headers[4 : _SUMMARY.size])


@lru_cache(maxsize=1024)
def _listed_runs(data: bytes) -> tuple[tuple[StreamId, int], ...]:
    """Decode the runs of a summary, which many entries have in common."""
    return _runs(data)


def columns_of(headers: bytes) -> Compressed:
    """Return the columns of headers with a valid summary, without decompressing them.

    Raises:
        WireError: The headers declare an unknown codec or an impossible size.
    """
    (length,) = struct.unpack_from(">H", headers, 2)
    return decode_sizes(headers[length], headers, length + 1)


def unlisted_runs(columns: bytes) -> tuple[tuple[StreamId, int], ...]:
    """Decode the runs that did not fit in the summary from their column. May raise WireError."""
    return _runs(_by_number(columns).get(_Column.RUNS, b""))


def decode_labels(summary: Summary, columns: bytes, count: int) -> tuple[Label, ...]:
    """Like `decode_columns`, but return one `Label` per record."""
    runs, slots, keys, headers, times, nulls = decode_columns(summary, columns, count)
    streams = chain.from_iterable(repeat(stream, records) for stream, records in runs)
    rows = zip(streams, slots, keys, headers, times or repeat(None, count), strict=True)
    return tuple(Label(*row, number in nulls) for number, row in enumerate(rows))


def decode_columns(summary: Summary, columns: bytes, count: int) -> Columns:
    """Decode the labels of an entry's records, by column.

    Args:
        summary: The summary of the entry's headers.
        columns: The result of `columns_of`, decompressed.
        count: The number of records in the entry.

    Raises:
        WireError: The columns are malformed, or inconsistent with the summary or the count.
    """
    found = _by_number(columns)
    runs = _checked_runs(summary, found, count)
    slots = _numbers("H", found.get(_Column.SLOTS, bytes(2)), count)
    if max(slots) >= SLOTS or _slot_groups(slots) != summary.slots:
        raise WireError("slots of an entry that are not those of its headers' beginning")
    nulls = _nulls(found.get(_Column.NULLS, b""), count)
    keys = _values(found[_Column.KEYS], count) if _Column.KEYS in found else [None] * count
    headers: list[Headers] = [()] * count
    if _Column.HEADERS in found:
        headers = [_headers(each) for each in _values(found[_Column.HEADERS], count)]
    times = _numbers("q", found[_Column.TIMES], count) if _Column.TIMES in found else None
    return Columns(runs, slots, keys, headers, times, nulls)


def decode_slots_and_times(
    summary: Summary, columns: bytes, count: int
) -> tuple[tuple[tuple[StreamId, int], ...], Sequence[int], Sequence[int] | None]:
    """Like `decode_columns`, but decode only the runs, the slots and the times."""
    found = _by_number(columns)
    runs = _checked_runs(summary, found, count)
    slots = _numbers("H", found.get(_Column.SLOTS, bytes(2)), count)
    if max(slots) >= SLOTS:
        raise WireError(f"a slot of an entry that is not below {SLOTS}")
    times = _numbers("q", found[_Column.TIMES], count) if _Column.TIMES in found else None
    return runs, slots, times


def unlisted_streams(columns: bytes) -> set[StreamId]:
    """Return the streams of `unlisted_runs`, without an object for each run."""
    data = _by_number(columns).get(_Column.RUNS, b"")
    if len(data) % _RUN.size:
        raise WireError("runs of an entry that are cut short")
    distinct = set(memoryview(data).cast("Q"))
    return {stream for stream, _ in _runs(struct.pack(f"{len(distinct)}Q", *distinct))}


def decode_runs_and_keys(
    summary: Summary, columns: bytes
) -> tuple[tuple[tuple[StreamId, int], ...], Sequence[bytes | None] | None]:
    """Like `decode_columns`, but decode only the runs and the keys.

    The keys are empty if no record has one, and None if they are inside Kafka batches.
    """
    found = _by_number(columns)
    runs = _runs(found.get(_Column.RUNS, b"")) if summary.runs is None else summary.runs
    if not runs:
        raise WireError("labels of an entry that name no stream")
    if _Column.BATCHES in found:
        return runs, None
    count = sum(records for _, records in runs)
    return runs, _values(found[_Column.KEYS], count) if _Column.KEYS in found else ()


def key_column(columns: bytes) -> bytes | None:
    """Return the keys' column, if `labels_at` covers all that the columns say about a record."""
    found = _by_number(columns)
    return None if max(found, default=0) > _Column.NULLS else found.get(_Column.KEYS)


def key_indexes(column: bytes, count: int, hashes: Sequence[int], mask: int) -> list[int] | None:
    """Return the indexes of the keys that have these hashes, or None for a malformed column."""
    try:
        keys = _values(column, count)
    except WireError:
        return None
    digest = xxhash.xxh3_64_intdigest
    return [n for n, key in enumerate(keys) if key is not None and digest(key) & mask in hashes]


def labels_at(summary: Summary, columns: bytes, count: int, indexes: Sequence[int]) -> list[Label]:
    """Like `decode_labels`, but decode only the labels at some ascending indexes."""
    found = _by_number(columns)
    runs = _checked_runs(summary, found, count)
    run_ends = list(accumulate([records for _, records in runs]))
    slots = _numbers("H", found.get(_Column.SLOTS, bytes(2)), count)
    if any(slots[index] >= SLOTS for index in indexes):
        raise WireError(f"a slot of an entry that is not below {SLOTS}")
    times = _numbers("q", found[_Column.TIMES], count) if _Column.TIMES in found else None
    nulls = _nulls(found.get(_Column.NULLS, b""), count)
    keys: Sequence[bytes | None] = [None] * len(indexes)
    headers: Sequence[Headers] = [()] * len(indexes)
    if _Column.KEYS in found:
        keys = _values_at(found[_Column.KEYS], count, indexes)
    if _Column.HEADERS in found:
        headers = [_headers(each) for each in _values_at(found[_Column.HEADERS], count, indexes)]
    return [
        Label(
            runs[bisect_right(run_ends, index)][0],
            slots[index],
            key,
            own_headers,
            None if times is None else times[index],
            index in nulls,
        )
        for index, key, own_headers in zip(indexes, keys, headers, strict=True)
    ]


def has_batch_column(headers: bytes) -> bool:
    """Return True if `batch_labels` may find batches. This neither copies nor validates columns."""
    at = int.from_bytes(headers[2:4]) + 1
    while at + _COLUMN.size <= len(headers):
        number, length = _COLUMN.unpack_from(headers, at)
        if number == _Column.BATCHES:
            return True
        at += _COLUMN.size + length
    return False


def batch_labels(headers: bytes) -> list[BatchLabel]:
    """Decode the labels of an entry's Kafka batches. Return [] for native records.

    Raises:
        WireError: The headers are malformed, or from a newer version.
    """
    if not headers:
        return []
    at = int.from_bytes(headers[2:4])
    if headers[0] != _FORM or not _SUMMARY.size <= at < len(headers):
        raise WireError("entry headers whose beginning is malformed, or of a later form")
    if headers[at] != CODEC_NONE:
        return []
    column = _by_number(headers[at + 1 :]).get(_Column.BATCHES)
    if column is None:
        return []
    # The first byte is the row width, so that a later version can add fields.
    if len(column) < 2 or column[0] < _BATCH.size or (len(column) - 1) % column[0]:
        raise WireError("labels of batches that are cut short")
    labels = []
    for row in range(1, len(column), column[0]):
        label = BatchLabel(*_BATCH.unpack_from(column, row))
        if label.slot >= SLOTS or not 0 < label.count <= BATCH_RECORDS_MAX:
            raise WireError(f"a batch of {label.count} records in slot {label.slot}")
        labels.append(label)
    return labels


def batch_indexes(labels: Sequence[BatchLabel]) -> list[range]:
    """Return the range of record indexes for each Kafka batch of an entry."""
    # Whole-log readers and older versions see the batches themselves as the records. Numbering the
    # inner records after them keeps positions unambiguous, and ensures that such a reader's cursor
    # skips no record.
    ends = accumulate([label.count for label in labels], initial=len(labels))
    return [range(*span) for span in pairwise(ends)]


def _by_number(columns: bytes) -> dict[int, bytes]:
    found: dict[int, bytes] = {}
    at = 0
    while at < len(columns):
        if at + _COLUMN.size > len(columns):
            raise WireError("a column of an entry that is cut short")
        number, length = _COLUMN.unpack_from(columns, at)
        at += _COLUMN.size
        if number in found or at + length > len(columns):
            raise WireError(f"column {number} of an entry is there twice, or cut short")
        found[number] = columns[at : at + length]
        at += length
    return found


def _runs(data: bytes) -> tuple[tuple[StreamId, int], ...]:
    if len(data) % _RUN.size:
        raise WireError("runs of an entry that are cut short")
    runs = tuple((StreamId(stream), records) for stream, records in _RUN.iter_unpack(data))
    if not all(records for _, records in runs):
        raise WireError("a run of an entry that has no record")
    return runs


def _checked_runs(
    summary: Summary, found: Mapping[int, bytes], count: int
) -> tuple[tuple[StreamId, int], ...]:
    runs = _runs(found.get(_Column.RUNS, b"")) if summary.runs is None else summary.runs
    if sum(records for _, records in runs) != count:
        raise WireError(f"streams of an entry that have other records than its {count}")
    return runs


def _numbers(form: str, data: bytes, count: int) -> Sequence[int]:
    """Decode one number per record. A single stored number applies to all records."""
    size = struct.calcsize(f">{form}")
    if len(data) not in (size, size * count):
        raise WireError(f"a column of {len(data)} bytes, in an entry of {count} records")
    numbers = struct.unpack(f">{len(data) // size}{form}", data)
    return numbers if len(numbers) == count else numbers * count


def _values(data: bytes, count: int) -> list[bytes | None]:
    if len(data) < 4 * count:
        raise WireError(f"values of {len(data)} bytes, in an entry of {count} records")
    lengths = struct.unpack_from(f">{count}I", data)
    ends = accumulate((0 if length == _NULL else length for length in lengths), initial=4 * count)
    spans = list(pairwise(ends))
    if spans[-1][1] != len(data):
        raise WireError("values of an entry that do not add up")
    return [
        None if length == _NULL else data[start:end]
        for length, (start, end) in zip(lengths, spans, strict=True)
    ]


def _values_at(data: bytes, count: int, indexes: Sequence[int]) -> list[bytes | None]:
    if len(data) < 4 * count:
        raise WireError(f"values of {len(data)} bytes, in an entry of {count} records")
    values: list[bytes | None] = []
    start, passed = 4 * count, 0
    for index in indexes:
        *before, length = struct.unpack_from(f">{index + 1 - passed}I", data, 4 * passed)
        start, passed = start + sum(before) - _NULL * before.count(_NULL), index
        if length != _NULL and start + length > len(data):
            raise WireError("values of an entry that do not add up")
        values.append(None if length == _NULL else data[start : start + length])
    return values


def _nulls(data: bytes, count: int) -> frozenset[int]:
    if len(data) % 4:
        raise WireError("records without data that are cut short")
    numbers = struct.unpack(f">{len(data) // 4}I", data)
    if (numbers and numbers[-1] >= count) or any(a >= b for a, b in pairwise(numbers)):
        raise WireError("records without data that are not there, or out of order")
    return frozenset(numbers)


def _headers(data: bytes | None) -> Headers:
    if data is None:
        raise WireError("headers of a record that are null")
    headers: list[tuple[str, bytes | None]] = []
    at = 0
    try:
        while at < len(data):
            (length,) = struct.unpack_from(">H", data, at)
            name = data[at + 2 : at + 2 + length].decode()
            at += 2 + length
            (length,) = struct.unpack_from(">I", data, at)
            at += 4
            value = None if length == _NULL else data[at : at + length]
            at += 0 if value is None else length
            headers.append((name, value))
    except (struct.error, UnicodeDecodeError) as error:
        raise WireError(f"headers of a record that are malformed: {error}") from error
    if at != len(data):
        raise WireError("headers of a record that are cut short")
    return tuple(headers)

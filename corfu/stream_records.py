"""Stream records, and their extraction from the entries that a reader receives."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Container, Iterator
from itertools import chain, repeat
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from msgspec import Struct

from corfu.errors import ConflictError, MissingCodecError, WireError
from corfu.formats.batches import (
    ENTRY_EXPANDED_BYTES_MAX,
    ExpandedBatch,
    Fields,
    expand_batch,
    field_parts,
)
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.labels import (
    SLOTS,
    BatchLabel,
    Headers,
    Summary,
    batch_indexes,
    batch_labels,
    decode_columns,
    decode_runs_and_keys,
    slot_of,
    summary_of,
)
from corfu.formats.record_slots import key_slots, keyless_slot
from corfu.formats.value import Value
from corfu.messages import SlotMapping
from corfu.places import (
    Edge,
    Place,
)
from corfu.stats import ThroughputCounter
from corfu.types import OFFSET_MAX, Offset, Position, StreamId

if TYPE_CHECKING:
    from corfu.fastpath._native import StreamRecords

TIME_RANGE_US = range(-62_135_596_800 * 10**6, 253_402_300_799 * 10**6)
"""Valid timestamps: the years 1 to 9999, so that every reader can convert them to a datetime."""

_ALL_SLOTS = b"\1" * SLOTS

_EXPANDED_BYTES_PER_BATCH = 4 << 20
"""After expanding this many bytes of Kafka batches, deliver their records before expanding more."""

_SEARCHED_KEYS_MAX = 8
"""With more keys, decoding a Kafka batch is faster than searching it for each of them."""

_LAZY_RECORDS_MIN = 32
"""Fewer records of an entry are created at once, and share a list with those of other entries."""


class StreamRecord(Struct, frozen=True, gc=False):
    """A record of a stream, as returned to readers.

    Attributes:
        stream: The name of the stream.
        position: The record's position in the log, which all streams share.
        data: The record's value, or None for a null record.
        key: The record key, or None if it has none.
        headers: (name, value) pairs, in the order in which they were given.
        time: Unix seconds. This is the time that the writer gave, or else the append time.
        slot: The hash slot, from 0 to 1023, which is the same for all records of a key, in every
            stream. Consumer groups divide their work by slot.
        fence: A fencing token, set when a group member delivers the record. It increases each time
            the slot is reassigned.
    """

    stream: str
    position: Position
    data: bytes | None
    key: bytes | None = None
    headers: Headers = ()
    time: float = 0.0
    slot: int = 0
    fence: int | None = None

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a dict, with the position as text and as `offset` and `index`."""
        position = self.position
        return {
            "stream": self.stream,
            "position": str(position),
            "offset": position.offset,
            "index": position.index,
            "time": self.time,
            "key": self.key,
            "headers": self.headers,
            "data": self.data,
            "slot": self.slot,
            "fence": self.fence,
        }


RecordSequence: TypeAlias = "list[StreamRecord] | tuple[StreamRecord, ...] | StreamRecords"
"""Records in log order. The fast path's `StreamRecords` creates each record on access."""


class StreamBatch(NamedTuple):
    """Zero or more records. All selected records below `reached` have now been delivered."""

    parts: list[RecordSequence]
    """The records, in sequences that are not empty."""
    reached: Position

    @property
    def records(self) -> list[StreamRecord]:
        """A new list of all the records."""
        parts = self.parts
        return list(parts[0] if len(parts) == 1 else chain.from_iterable(parts))


class RecordSelector:
    """Extracts the records that one stream reader wants from a sequence of values."""

    def __init__(
        self,
        names: dict[StreamId, str],
        slots: Container[int] | None,
        start: Place | Edge,
        end: Place | Edge | None,
        codec: EntryCodec,
        mapping: SlotMapping = SlotMapping.KEY,
        *,
        may_be_shaped: bool = True,
        keys: Collection[bytes] | None = None,
    ) -> None:
        """Select the records of these streams, slots and keys (None: all) in `[start, end)`.

        Unless `may_be_shaped`, the stored slots of native records are trusted, which is faster.
        """
        self._by_key = mapping is SlotMapping.KEY
        self._rehashes = self._by_key and may_be_shaped
        self._names = names
        self._slots = _ALL_SLOTS if slots is None else bytes(n in slots for n in range(SLOTS))
        self._keys = None if keys is None else frozenset(keys)
        if keys is not None and self._by_key:
            # The fast path then creates objects only for the records in the slots of the keys.
            self._slots, self._rehashes = _narrowed_slots(self._slots, keys), True
        self._start = start if isinstance(start, Position) else Position(Offset(0), 0)
        self._end = end if isinstance(end, Position) else Position(OFFSET_MAX, 0)
        self._codec = codec
        self._found: list[RecordSequence] = []
        self._entries = self._records = self._data_bytes = 0
        self._expanded_bytes = 0
        self._next = self._next_index = 0

    @property
    def has_found(self) -> bool:
        """True if `batch` would return records."""
        return bool(self._found)

    @property
    def expanded_bytes(self) -> int:
        """The size of the Kafka batches that were decompressed since the last call of `batch`."""
        return self._expanded_bytes

    def skip_batches_below(self, position: Position) -> None:
        """Skip the Kafka batches that lie wholly below a position in the next value."""
        self._next, self._next_index = position

    def take(self, value: Value) -> bool:
        """Select the records of the next value. Return False if the output buffer is full.

        After False, call `batch` and then pass the same value again.

        Raises:
            MissingCodecError: The entry may contain wanted records, and cannot be decompressed.
            ConflictError: The entry's labels or batches are malformed, or from a newer version.
        """
        offset = value.offset
        if value.headers:
            before = self._records
            try:
                if not self._select(value):
                    return False
            except WireError as error:
                raise ConflictError(f"offset {offset} holds unreadable labels: {error}") from error
            self._entries += self._records > before
        self._next, self._next_index = offset + 1, 0
        return True

    def batch(self, read: ThroughputCounter, now: float) -> StreamBatch:
        """Return the records selected since the last call, and count them in `read`."""
        found, self._found = self._found, []
        if found:
            read.add(now, self._entries, self._records, self._data_bytes)
        self._entries = self._records = self._data_bytes = self._expanded_bytes = 0
        # The constructors of named tuples run Python code, which a follower pays for each record.
        reached = tuple.__new__(Position, (self._next, self._next_index))
        return tuple.__new__(StreamBatch, (found, min(reached, self._end)))

    def select_pushed(
        self, read: ThroughputCounter, now: Callable[[], float], value: Value
    ) -> list[StreamRecord]:
        """Return and count an entry's records, or return none if the entry needs `take`."""
        native = self._codec.native
        if native is None or not self._start.offset < value.offset < self._end.offset:
            return []
        found = native.uncompressed_stream_records(value, self._names, self._slots, self._rehashes)
        if not found:
            return []
        if self._keys is not None:
            if records := [each for each in found if each.key in self._keys]:
                read.add(now(), 1, len(records), _data_bytes(records))
            return records
        read.add(now(), 1, len(found), found.data_bytes)
        return list(found)

    def _select(self, value: Value) -> bool:
        native, names = self._codec.native, self._names
        if native is not None and value.missing is None:
            found = native.uncompressed_stream_records(value, names, self._slots, self._rehashes)
            if found is not None:
                self._keep(value, found)
                return True
        summary = summary_of(value.headers)
        if summary.runs is not None and not any(stream in names for stream, _ in summary.runs):
            return True
        columns = value.missing or self._codec.columns(value.headers)
        if isinstance(columns, MissingCodec):
            raise MissingCodecError(value.offset, columns.library, columns.dictionary)
        if labels := batch_labels(value.headers):
            return self._select_from_batches(value, labels)
        args = value, summary, columns, names, self._slots, self._rehashes
        found = None if native is None else native.stream_records(*args)
        # If the fast path rejects the entry, the Python fallback runs to produce the error.
        self._keep(value, stream_records(*args) if found is None else found)
        return True

    def _select_from_batches(self, value: Value, labels: list[BatchLabel]) -> bool:
        start = max(self._start, (self._next, self._next_index))
        low, high = _own_bound(value, start), _own_bound(value, self._end)
        for batch, label, indexes in batches_in(value, labels):
            if label.stream not in self._names or not (self._by_key or self._slots[label.slot]):
                continue
            at = max(low, indexes.start)
            while at < min(high, indexes.stop):
                self._next, self._next_index = next(_positions(value, range(at, at + 1)))
                if self._expanded_bytes >= _EXPANDED_BYTES_PER_BATCH:
                    return False
                expanded = expand_counted(value, batch, len(indexes))
                self._expanded_bytes += len(expanded.data)
                if not _may_have_key(expanded, self._keys):
                    break
                own, fields = next(checked_parts(value, expanded, indexes, at))
                name, at = self._names[label.stream], own.stop
                found = _batch_records(value, fields, own, name, label, by_key=self._by_key)
                if self._slots != _ALL_SLOTS:
                    found = [each for each in found if self._slots[each.slot]]
                self._keep(value, found)
        return True

    def _keep(self, value: Value, found: list[StreamRecord] | StreamRecords) -> None:
        offset = value.offset
        if self._keys is not None:
            found = [each for each in found if each.key in self._keys]
        if offset in (self._start.offset, self._end.offset):
            found = [each for each in found if self._start <= each.position < self._end]
        self._records += len(found)
        if not isinstance(found, list) and len(found) >= _LAZY_RECORDS_MIN:
            self._data_bytes += found.data_bytes
            self._found.append(found)
        elif records := list(found):
            self._data_bytes += _data_bytes(found) if isinstance(found, list) else found.data_bytes
            if self._found and isinstance(last := self._found[-1], list):
                last += records
            else:
                self._found.append(records)


def keys_in(value: Value, codec: EntryCodec) -> list[bytes] | None:
    """Return the distinct keys of an entry's records, or None if they are hard to decode."""
    try:
        summary = summary_of(value.headers)
        columns = value.missing or codec.columns(value.headers)
        if isinstance(columns, MissingCodec):
            return None
        keys, expanded_bytes = decode_runs_and_keys(summary, columns)[1], 0
        found = dict.fromkeys(keys or ())
        batches = batches_in(value, batch_labels(value.headers)) if keys is None else ()
        for batch, label, indexes in batches:
            expanded = expand_counted(value, batch, label.count)
            if (expanded_bytes := expanded_bytes + len(expanded.data)) > ENTRY_EXPANDED_BYTES_MAX:
                return None
            for _, fields in checked_parts(value, expanded, indexes):
                found |= dict.fromkeys(fields[0])
        return [key for key in found if key is not None]
    except (WireError, ConflictError, MissingCodecError):
        # `RecordSelector` reports the error to the readers that need the entry.
        return None


def _narrowed_slots(slots: bytes, keys: Collection[bytes]) -> bytes:
    """Clear the flags of the slots to which none of the keys maps."""
    narrowed = bytearray(SLOTS)
    for slot in map(slot_of, keys):
        narrowed[slot] = slots[slot]
    return bytes(narrowed)


def payload_bytes(record: StreamRecord) -> int:
    """Return the size of a record's data, key and headers. In a Kafka batch, each can be large."""
    size = len(record.data or b"") + len(record.key or b"")
    for name, value in record.headers:
        size += len(name) + len(value or b"")
    return size


def _data_bytes(records: list[StreamRecord]) -> int:
    return sum(map(len, filter(None, map(attrgetter("data"), records))))


def stream_records(
    value: Value,
    summary: Summary,
    packed: bytes,
    names: dict[StreamId, str],
    slots: bytes,
    by_key: bool,
) -> list[StreamRecord]:
    """Return an entry's records of these streams. `slots` has a 1 for each wanted slot.

    With `by_key`, the slot of a record with a key is computed, and the stored slot is ignored.

    Raises:
        WireError: The columns in `packed` are malformed.
    """
    columns = decode_columns(summary, packed, len(value.records))
    data: list[bytes | None] = list(value.records)
    for index in columns.nulls:
        data[index] = None
    times = [value.timestamp_us / 1e6] * len(data)
    if columns.times is not None:
        times = [time / 1e6 for time in columns.times]
    record_slots = key_slots(columns.keys, columns.slots) if by_key else columns.slots
    fields = (data, columns.keys, columns.headers, times, record_slots)
    found: list[StreamRecord] = []
    end = 0
    for stream, count in columns.runs:
        start, end = end, end + count
        if stream in names:
            # These calls run no Python code per record.
            positions = _positions(value, range(start, end))
            own = [field[start:end] for field in fields]
            found += map(StreamRecord, repeat(names[stream]), positions, *own)
    return found if slots == _ALL_SLOTS else [each for each in found if slots[each.slot]]


def _positions(value: Value, own: range) -> Iterator[Position]:
    """Return the positions of some of a value's records, which have their original indexes."""
    indexes = own if value.indexes is None else value.indexes[own.start : own.stop]
    if len(indexes) < len(own):
        raise WireError("a sparse entry with more records than indexes")
    return map(tuple.__new__, repeat(Position), zip(repeat(value.offset), indexes, strict=False))


# Records inside the Kafka record batches that a gateway has appended.


def record_in_batch(value: Value, index: int) -> StreamRecord | None:
    """Return the record with this index from an entry's Kafka batches, or None.

    The record's stream name is left empty. Raises the same errors as `RecordSelector.take`.
    """
    try:
        labels = batch_labels(value.headers)
        for batch, label, indexes in batches_in(value, labels) if labels else ():
            if index in indexes:
                expanded = expand_counted(value, batch, len(indexes))
                own, fields = next(checked_parts(value, expanded, indexes, index))
                return _batch_records(value, fields, own, "", label, by_key=True)[index - own.start]
    except WireError as error:
        raise ConflictError(f"offset {value.offset} holds unreadable labels: {error}") from error
    return None


def batches_in(value: Value, labels: list[BatchLabel]) -> Iterator[tuple[bytes, BatchLabel, range]]:
    """Return an entry's Kafka batches, each with its label and its range of record indexes."""
    if len(labels) != len(value.records):
        raise WireError(f"{len(labels)} labels for {len(value.records)} batches")
    return zip(value.records, labels, batch_indexes(labels), strict=True)


def expand_counted(
    value: Value, batch: bytes, count: int, bytes_max: int | None = None
) -> ExpandedBatch:
    """Decompress a Kafka batch of an entry, whose label says that it has `count` records."""
    try:
        expanded = expand_batch(batch, bytes_max)
    except ImportError as error:
        raise MissingCodecError(value.offset, str(error.name).partition(".")[0], 0) from error
    except WireError as error:
        raise ConflictError(f"offset {value.offset} holds {error}") from error
    if expanded.records != count:
        raise WireError(f"a batch's label counts {count} records, but it has {expanded.records}")
    return expanded


def checked_parts(
    value: Value, expanded: ExpandedBatch, indexes: range, at: int = 0
) -> Iterator[tuple[range, Fields]]:
    """Yield a batch's `field_parts` from the index `at` on, each with its share of `indexes`."""
    try:
        for first, fields in field_parts(expanded, max(0, at - indexes.start)):
            yield indexes[first : first + len(fields[0])], fields
    except WireError as error:
        raise ConflictError(f"offset {value.offset} holds {error}") from error


def _own_bound(value: Value, position: tuple[int, int]) -> int:
    """Return the number of a value's record indexes below a position, or else a larger one."""
    offset, index = position
    if offset == value.offset:
        return value.own_index(index)
    return 0 if offset < value.offset else sys.maxsize


def _may_have_key(batch: ExpandedBatch, keys: Collection[bytes] | None) -> bool:
    """Search a Kafka batch for the bytes of the keys, which is much faster than decoding it."""
    return keys is None or len(keys) > _SEARCHED_KEYS_MAX or any(key in batch.data for key in keys)


def _batch_records(
    value: Value,
    decoded: Fields,
    indexes: range,
    stream: str,
    label: BatchLabel,
    *,
    by_key: bool,
) -> list[StreamRecord]:
    keys, data, headers, times_ms = decoded
    # In Kafka, -1 means no timestamp. Producers may also send out-of-range values.
    appended, end_ms = value.timestamp_us / 1e6, TIME_RANGE_US.stop // 1000
    times = [ms / 1e3 if 0 <= ms < end_ms else appended for ms in times_ms]
    slots = key_slots(keys, repeat(keyless_slot(label))) if by_key else repeat(label.slot)
    fields = (_positions(value, indexes), data, keys, headers, times, slots)
    return list(map(StreamRecord, repeat(stream), *fields))

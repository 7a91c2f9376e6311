"""The decoded value of an offset, as the read path returns it."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Protocol

from msgspec import Struct
from msgspec.structs import asdict

from corfu.errors import WireError
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.entry import (
    FORMAT_VERSION,
    has_valid_head,
    headers_of,
    record_count_of,
    timestamp_us_of,
    uncompressed_bytes,
)
from corfu.types import Offset, State


class Value(Struct, frozen=True, gc=False):
    """The final value of one offset: records for DATA, none for JUNK, TRIMMED and LOST.

    One is created for every offset read, so it is not tracked by the garbage collector.

    Attributes:
        size: Approximate memory use in bytes: the length of the uncompressed entry.
        timestamp_us: The time at which the writer packed the entry.
        missing: The codec that this process lacks to decode the records. The state is still DATA,
            and only a caller that needs the records gets an error.
        headers: The entry's headers, which `corfu.formats.labels` parses.
        omitted: If the records are omitted, their count and the entry's uncompressed length.
        indexes: For a sparse or partial entry, from which records were removed: the index in the
            original entry for each of its own, in ascending order.
    """

    offset: Offset
    state: State
    records: Sequence[bytes] = ()
    size: int = 0
    timestamp_us: int = 0
    missing: MissingCodec | None = None
    headers: bytes = b""
    omitted: tuple[int, int] | None = None
    indexes: Sequence[int] | None = None

    def own_index(self, index: int) -> int:
        """Return the lowest record index of this value whose original index is at least `index`."""
        return index if self.indexes is None else bisect_left(self.indexes, index)

    def record_at(self, index: int) -> bytes | None:
        """Return the record with an original index, or None if this value lacks it."""
        own = self.own_index(index)
        if own >= len(self.records) or (self.indexes is not None and self.indexes[own] != index):
            return None
        return self.records[own]

    @property
    def record_count(self) -> int:
        """Number of records in the entry, even if they are omitted from this value."""
        return len(self.records) if self.omitted is None else self.omitted[0]

    @property
    def entry_bytes(self) -> int:
        """Uncompressed length of the entry, even if its records are omitted from this value."""
        return self.size if self.omitted is None else self.omitted[1]

    @property
    def offset_count(self) -> int:
        """Number of offsets that this value stands for."""
        return 1


class GapEnd(Value, frozen=True, gc=False):
    """The last offset of a gap. It stands for the `count` offsets that follow the gap's first."""

    count: int = 1

    @property
    def offset_count(self) -> int:
        """See `Value`."""
        return self.count


class ReducedValue(Value, frozen=True, gc=False):
    """A sparse value for a read by key, with the uncompressed length of the whole entry."""

    whole_bytes: int = 0

    @staticmethod
    def of(sparse: Value, whole_bytes: int) -> ReducedValue:
        """Add the length to a sparse value."""
        return ReducedValue(**asdict(sparse), whole_bytes=whole_bytes)

    @property
    def entry_bytes(self) -> int:
        """See `Value`."""
        return self.whole_bytes


class Decode(Protocol):
    """A function that turns an entry into a value: `data_value` or one of its variants."""

    def __call__(self, offset: Offset, entry: bytes, codec: EntryCodec) -> Value:
        """Return the value. May raise WireError."""
        ...


def total_size(values: Iterable[Value]) -> int:
    """Return the sum of the values' sizes."""
    return sum(map(attrgetter("size"), values))


def data_value(offset: Offset, entry: bytes, codec: EntryCodec) -> Value:
    """Decode an entry into a DATA value.

    Raises:
        WireError: The bytes are not a valid entry.
    """
    body = codec.decode(entry)
    headers = headers_of(entry)
    if isinstance(body, MissingCodec):
        return _without_records(offset, entry, body)
    # Count the uncompressed size, because that is what stays in memory.
    size = uncompressed_bytes(entry)
    return Value(offset, State.DATA, body.records, size, body.timestamp_us, None, headers)


def stored_value(offset: Offset, entry: bytes, codec: EntryCodec) -> Value:
    """Return a value whose only record is the whole entry, for a reader that copies entries."""
    return Value(offset, State.DATA, (entry,), len(entry))


def head_value(offset: Offset, entry: bytes, codec: EntryCodec) -> Value:
    """Decode an entry for a reader that needs only its head (record count, time and headers).

    The unit may have sent the whole entry or only its head, so malformed records are treated as
    omitted. An entry with a malformed head or an unknown format version has no records and belongs
    to no stream. Gateways skip it, so a new format version needs a new gateway level.
    """
    if entry[:1] > bytes((FORMAT_VERSION,)) or not has_valid_head(entry):
        return Value(offset, State.DATA, size=len(entry))
    try:
        return data_value(offset, entry, codec)
    except WireError:
        return _without_records(offset, entry)


def _without_records(offset: Offset, entry: bytes, missing: MissingCodec | None = None) -> Value:
    omitted = record_count_of(entry), uncompressed_bytes(entry)
    time_us = timestamp_us_of(entry)
    return Value(offset, State.DATA, (), len(entry), time_us, missing, headers_of(entry), omitted)

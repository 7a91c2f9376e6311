"""The origin column of an entry's labels: the batches in which Pulsar producers sent its records.

Only the Pulsar gateway interprets an origin's metadata. Mirrors copy the column, and other readers
skip it, so dead letters lack it. No I/O. The column has one row per batch, in record order:

    first record u32, record count u32, partition u16, metadata length u32, details length u32,
    metadata, details

The details are empty, or one u32 length per record followed by those bytes. `first` is the index
that the record had when it was appended, so it stays valid after compaction.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise

from msgspec import Struct
from msgspec.structs import replace

from corfu.errors import WireError
from corfu.formats.labels import Headers, origin_column

_ROW = struct.Struct(">IIHII")
_LENGTH_BYTES = 4


class BatchOrigin(Struct, frozen=True, gc=False):
    """One batch of a producer: consecutive records of one stream, within one append.

    Attributes:
        first: The original index of its first record in the entry.
        count: The number of records that it had when it was appended.
        partition: The partition that it was sent to; 0 in a non-partitioned topic.
        metadata: The batch's remaining metadata, such as the producer's name.
        details: Empty, or the remaining metadata of each of the `count` records. That of a record
            that the archive has removed is b"".
    """

    first: int
    count: int
    partition: int
    metadata: bytes
    details: Sequence[bytes] = ()


class OriginBatch(Struct, frozen=True, gc=False):
    """The records of a batch that is not appended yet, by column, and its `BatchOrigin` fields.

    Attributes:
        data: The value of each record; None for a null record. There is at least one.
        keys: The key of each record. Empty if no record has one.
        headers: The headers of each record. Empty if no record has any.
        times_us: The time of each record, or None for the append time. Empty if all are None.
        metadata: See `BatchOrigin`.
        details: See `BatchOrigin`.
    """

    data: Sequence[bytes | None]
    keys: Sequence[bytes | None] = ()
    headers: Sequence[Headers] = ()
    times_us: Sequence[int | None] = ()
    metadata: bytes = b""
    details: Sequence[bytes] = ()


def origin_bytes(metadata: bytes, details: Sequence[bytes]) -> int:
    """Return the size of an origin's row."""
    return _ROW.size + len(metadata) + _LENGTH_BYTES * len(details) + sum(map(len, details))


def encode_origins(origins: Iterable[BatchOrigin]) -> bytes:
    """Return the column for origins that are in record order."""
    parts: list[bytes] = []
    for origin in origins:
        details = b"".join(origin.details)
        if details:
            details = struct.pack(f">{origin.count}I", *map(len, origin.details)) + details
        sizes = len(origin.metadata), len(details)
        parts += _ROW.pack(origin.first, origin.count, origin.partition, *sizes), origin.metadata
        parts.append(details)
    return b"".join(parts)


def origins_of(columns: bytes) -> list[BatchOrigin]:
    """Decode an entry's origins from the result of `EntryCodec.columns`. Most entries have none.

    Raises:
        WireError: The column is malformed.
    """
    column = origin_column(columns)
    origins: list[BatchOrigin] = []
    at = next_index = 0
    while at < len(column):
        metadata_at = at + _ROW.size
        if metadata_at > len(column):
            raise WireError("the origin column of an entry is truncated")
        first, count, partition, metadata_bytes, details_bytes = _ROW.unpack_from(column, at)
        details_at = metadata_at + metadata_bytes
        at = details_at + details_bytes
        if at > len(column) or first < next_index or not count:
            raise WireError("an origin of an entry is truncated, empty or out of order")
        details = _decode_details(column[details_at:at], count) if details_bytes else ()
        origins.append(
            BatchOrigin(first, count, partition, column[metadata_at:details_at], details)
        )
        next_index = first + count
    return origins


def _decode_details(data: bytes, count: int) -> list[bytes]:
    if len(data) >= _LENGTH_BYTES * count:
        lengths = struct.unpack_from(f">{count}I", data)
        ends = list(accumulate(lengths, initial=_LENGTH_BYTES * count))
        if ends[-1] == len(data):
            return [data[start:end] for start, end in pairwise(ends)]
    raise WireError(f"an origin's details of {len(data)} bytes do not match its {count} records")


def thin_origins(origins: Iterable[BatchOrigin], kept: Sequence[int]) -> list[BatchOrigin]:
    """Return the origins of an entry that keeps only these ascending original record indexes.

    A batch keeps its bounds, and so its message ids. The details of removed records are erased.
    """
    thinned = []
    for origin in origins:
        first, end = origin.first, origin.first + origin.count
        if own := {*kept[bisect_left(kept, first) : bisect_left(kept, end)]}:
            details = [each if n in own else b"" for n, each in enumerate(origin.details, first)]
            thinned.append(replace(origin, details=details if any(details) else ()))
    return thinned

"""The number and size of each stream's records in an entry, or in a range of the log. No I/O.

Units and archivers count each entry once, from its head and labels. They decompress no record, so
a size is an estimate for Kafka batches, large appends, and compressed entries of several streams.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from corfu.errors import WireError
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.entry import CODEC_NONE, ENTRY_HEAD_BYTES, FORMAT_VERSION, RECORD_LENGTH_BYTES
from corfu.formats.labels import (
    NO_STREAM,
    batch_labels,
    has_batch_column,
    split_main_headers,
    summary_of,
    unlisted_runs,
)
from corfu.formats.large import is_main, is_part
from corfu.messages import UNKNOWN_STREAM
from corfu.types import StreamId

SIZE_ESTIMATED, COUNT_ESTIMATED = 1, 2
ESTIMATED = SIZE_ESTIMATED | COUNT_ESTIMATED

EntryCount = tuple[StreamId, int, int, int]
"""A stream, its flags, the number of its records, and the uncompressed size of their values."""

Total = tuple[StreamId, int, int, int, int, int]
"""The fields of an `EntryCount`, and then the offsets of the first and the last record."""

Totals = dict[StreamId, Total]

TOTAL = struct.Struct("<IIQQQQ")

NO_DICTIONARIES = EntryCodec(Compression())

_HEAD = struct.Struct(">BB2xH2xI")
_UNREADABLE: Sequence[EntryCount] = ((UNKNOWN_STREAM, ESTIMATED, 1, 0),)


def count_entry(entry: bytes, codec: EntryCodec = NO_DICTIONARIES) -> Sequence[EntryCount]:
    """Count an entry's records. One that cannot be decoded is a record of `UNKNOWN_STREAM`."""
    if len(entry) < ENTRY_HEAD_BYTES:
        return _UNREADABLE
    version, compression, header_bytes, count = _HEAD.unpack_from(entry)
    if version != FORMAT_VERSION:
        return ()
    at = ENTRY_HEAD_BYTES + header_bytes
    headers = entry[ENTRY_HEAD_BYTES:at]
    if compression == CODEC_NONE:
        return count_records(headers, count, len(entry) - at, entry, codec)
    return count_records(headers, count, int.from_bytes(entry[at : at + 4]), None, codec)


def count_records(
    headers: bytes, count: int, packed_bytes: int, entry: bytes | None, codec: EntryCodec
) -> Sequence[EntryCount]:
    """Like `count_entry`. `entry` ends with `packed_bytes` of lengths and records, if given."""
    size, flags = packed_bytes - RECORD_LENGTH_BYTES * count, 0
    if size < 0 or not count:
        return _UNREADABLE
    if not headers:
        return ((NO_STREAM, 0, count, size),)
    if is_part(headers):
        return ()
    try:
        if is_main(headers):
            headers, parts = split_main_headers(headers)
            size, flags, entry = int.from_bytes(parts[:4]), SIZE_ESTIMATED, None
        runs = summary_of(headers).runs
        if has_batch_column(headers) and (labels := batch_labels(headers)):
            return _by_stream(SIZE_ESTIMATED, [(e.stream, e.count, e.size) for e in labels])
        if runs is None:
            columns = codec.columns(headers)
            runs = unlisted_runs(columns) if isinstance(columns, bytes) else ()
    except WireError:
        return _UNREADABLE
    if len(runs) == 1 and runs[0][1] == count:
        return ((runs[0][0], flags, count, size),)
    if sum([records for _, records in runs]) != count:
        return _UNREADABLE
    if entry is None:
        return _by_stream(SIZE_ESTIMATED, [(stream, n, size * n // count) for stream, n in runs])
    lengths = iter(struct.unpack_from(f">{count}I", entry, len(entry) - packed_bytes))
    return _by_stream(0, [(stream, n, sum(islice(lengths, n))) for stream, n in runs])


def _by_stream(flags: int, runs: Iterable[tuple[StreamId, int, int]]) -> list[EntryCount]:
    sums: dict[StreamId, tuple[int, int]] = {}
    for stream, records, size in runs:
        before = sums.get(stream, (0, 0))
        sums[stream] = before[0] + records, before[1] + size
    return [(stream, flags, *each) for stream, each in sums.items()]


def add_totals(totals: Totals, more: Iterable[Total]) -> Totals:
    """Add to the totals of each stream, and return them."""
    for new in more:
        if (old := totals.get(stream := new[0])) is None:
            totals[stream] = new
        else:
            first, last = min(old[4], new[4]), max(old[5], new[5])
            totals[stream] = stream, old[1] | new[1], old[2] + new[2], old[3] + new[3], first, last
    return totals


def total_within(total: Total, start: int, end: int) -> Total | None:
    """Return the part of a total in `[start, end)`. It is None only if that has no record."""
    stream, _, records, size, first, last = total
    if start <= first and last < end:
        return total
    start, end = max(start, first), min(end, last + 1)
    if start >= end:
        return None
    kept = max(1, round(records * (end - start) / (last + 1 - first)))
    return stream, ESTIMATED, kept, size * kept // max(1, records), start, end - 1


def encode_totals(totals: Iterable[Total]) -> bytes:
    """Encode one total for each stream, in ascending order."""
    return b"".join([TOTAL.pack(*each) for each in sorted(add_totals({}, totals).values())])


def decode_totals(data: bytes) -> Iterator[Total]:
    """Decode the result of `encode_totals`."""
    return TOTAL.iter_unpack(data)


def merge_totals(data: bytes) -> bytes:
    """Combine the concatenated results of `encode_totals`."""
    return encode_totals(decode_totals(data))

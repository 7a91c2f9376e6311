"""Reduces an entry to the records of some keys, so that a read by key transfers little. No I/O.

The result is a sparse `Row`, the form in which the archive also stores compacted entries.
"""

from __future__ import annotations

from collections.abc import Collection

from corfu.errors import WireError
from corfu.formats import record_keys
from corfu.formats.archived_entry import ReducedDetails, Row, decode_rows, encode_joined
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.labels import encode_headers, key_column, key_indexes, labels_at, summary_of
from corfu.formats.value import Value
from corfu.types import Offset

WHOLE_BYTES_MAX = 8 << 10
"""An entry up to this size is sent whole, which is faster than reducing it."""

_SCAN_FACTOR = 6
"""A unit's scans use the fast path, for which that size is this many times as large."""

ROW_MARKER = b"\xfc"
"""Precedes a row among the entries of a unit's reply. No format version has this number."""

_RECORDS_MAX = 64
"""An entry with more matching records is sent whole. A request has at most this many keys."""

_ALL_BITS = 2**64 - 1


def select_labels(
    headers: bytes, count: int, hashes: Collection[int], codec: EntryCodec, mask: int = _ALL_BITS
) -> tuple[list[int], bytes] | None:
    """Return the indexes and the encoded labels of the records whose keys have these hashes.

    `mask` has the bits of `key_hash` that `hashes` have. The result is None if the labels do not
    show the keys, or if too many records match. May raise WireError.
    """
    summary = summary_of(headers)
    columns = codec.columns(headers)
    if isinstance(columns, MissingCodec):
        return None
    mask &= record_keys.HASH_MASK
    if codec.native is not None:
        selected: tuple[list[int], bytes] | None = codec.native.select_labels(
            summary.runs, columns, count, list(hashes), mask
        )
        if selected is not None:
            return selected if len(selected[0]) <= _RECORDS_MAX else None
    keys = key_column(columns)
    indexes = None if keys is None else key_indexes(keys, count, list(hashes), mask)
    if indexes is None or len(indexes) > _RECORDS_MAX:
        return None
    return indexes, encode_headers(labels_at(summary, columns, count, indexes)) if indexes else b""


def with_only_keys(
    row: Row, hashes: Collection[int], codec: EntryCodec, mask: int = _ALL_BITS
) -> Row:
    """Return a row that has at least the records whose keys have these hashes.

    That is the row itself if it cannot be made smaller. This includes a malformed one, so that its
    reader reports the error.
    """
    if not hashes or len(row.entry) <= WHOLE_BYTES_MAX:
        return row
    try:
        value = row.value(codec)
        if len(value.records) <= 1:
            return row
        selected = select_labels(value.headers, len(value.records), hashes, codec, mask)
    except WireError:
        return row
    if selected is None or not selected[0]:
        return row
    indexes, headers = selected
    entry = encode_joined([value.records[each] for each in indexes], value.timestamp_us, headers)
    if len(entry) >= len(row.entry):
        return row
    if value.indexes is not None:
        indexes = [value.indexes[each] for each in indexes]
    details = ReducedDetails(is_joined=True, indexes=tuple(indexes), whole_bytes=value.size)
    return Row(row.offset, details, entry)


def is_reduced_in_scan(entry_bytes: int) -> bool:
    """Return True if a unit should reduce an entry of this size for a `ReadKeyed`."""
    return entry_bytes > _SCAN_FACTOR * WHOLE_BYTES_MAX


def marked_row_value(offset: Offset, data: bytes, codec: EntryCodec) -> Value:
    """Decode the row that follows `ROW_MARKER`. May raise WireError."""
    row = next(decode_rows(data[len(ROW_MARKER) :]), None)
    if row is None or row.offset != offset or not row.entry:
        raise WireError(f"a sparse row without the entry of offset {offset}")
    return row.value(codec)

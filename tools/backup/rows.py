"""Finds the large appends and the times in stored entries, without decoding their records."""

from __future__ import annotations

from corfu.errors import WireError
from corfu.formats.entry import (
    FORMAT_VERSION,
    has_valid_head,
    headers_of,
    record_count_of,
    timestamp_us_of,
)
from corfu.formats.large import is_main, is_part, parts_of
from corfu.formats.value import Value
from corfu.types import Offset, State

from .files import EntryRow


def _valid_entry(row: EntryRow) -> bytes | None:
    entry = row.entry
    return entry if entry and entry[0] == FORMAT_VERSION and has_valid_head(entry) else None


def time_us_of_row(row: EntryRow) -> int | None:
    """Return the writer's time in an entry; None if the row has no valid entry."""
    return None if (entry := _valid_entry(row)) is None else timestamp_us_of(entry)


def is_part_row(row: EntryRow) -> bool:
    """Return True if the row is a part of a large append."""
    return (entry := _valid_entry(row)) is not None and is_part(headers_of(entry))


def parts_of_row(row: EntryRow) -> tuple[Offset, ...]:
    """Return the offsets of the parts if the row is a valid main entry, and otherwise none."""
    if (entry := _valid_entry(row)) is None or not is_main(headers := headers_of(entry)):
        return ()
    omitted = record_count_of(entry), len(entry)
    try:
        return parts_of(Value(row.offset, State.DATA, headers=headers, omitted=omitted)).offsets
    except WireError:
        # No reader can join it, so it needs no parts.
        return ()

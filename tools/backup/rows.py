"""Reads the rows of entry files, and finds the large appends and the times in them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence

from corfu.archiver.stores.store import ArchiveStore
from corfu.errors import WireError
from corfu.formats.compression import EntryCodec
from corfu.formats.entry import (
    FORMAT_VERSION,
    has_valid_head,
    headers_of,
    record_count_of,
    timestamp_us_of,
)
from corfu.formats.large import is_main, is_part, parts_of
from corfu.formats.value import Value, data_value
from corfu.types import Offset, State

from .files import EntryFile, EntryRow, read_entries


async def rows_in(
    store: ArchiveStore, files: Sequence[EntryFile], start: Offset, end: Offset
) -> AsyncGenerator[EntryRow, None]:
    """Yield each row of `[start, end)` once, in log order. The files may overlap."""
    for file in files:
        if max(start, file.start) < min(end, file.end):
            for row in await read_entries(store, file):
                if row.length > 1:
                    first, stop = max(start, row.offsets.start), min(end, row.offsets.end)
                    if first < stop:
                        yield EntryRow(Offset(stop - 1), None, stop - first)
                elif start <= row.offset < end:
                    yield row
            start = file.end


class EntryLookup:
    """Reads single rows of some entry files. The last file that was read stays in memory."""

    def __init__(self, store: ArchiveStore, files: Sequence[EntryFile]) -> None:
        self._store, self._files = store, files
        self._rows: dict[Offset, EntryRow] = {}
        self._reading = asyncio.Lock()

    async def row_at(self, offset: Offset) -> EntryRow | None:
        """Return the row of an offset; None if it is junk or in no file. Raises StoreError."""
        async with self._reading:
            for file in () if offset in self._rows else self._files:
                if file.start <= offset < file.end:
                    if any(each.start <= offset < each.end for each in file.lost):
                        return EntryRow(offset, None)
                    self._rows = {row.offset: row for row in await read_entries(self._store, file)}
                    break
            return self._rows.get(offset)


def value_of_row(row: EntryRow, codec: EntryCodec) -> Value:
    """Decode a row. A malformed entry, which readers cannot use either, has no records."""
    if row.entry is None:
        return Value(row.offset, State.LOST)
    try:
        return data_value(row.offset, row.entry, codec)
    except WireError:
        return Value(row.offset, State.DATA)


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

"""Grouping of journal records into the file ranges in which they are read."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from corfu.journal.format import RECORD_HEADER_BYTES
from corfu.types import Offset

from .index import SERIAL_AT, OffsetIndex, cell_location

_GAP_BYTES_MAX = 4096
"""A gap of up to this size between two records is read too: that is cheaper than two reads."""

_FETCH_BYTES_MAX = 2 << 20
"""Most bytes in one read. It exceeds the largest record, so every record can be read."""


class Extent(Struct):
    """One range of a journal file, and its records as (position, cell, offset)."""

    serial: int
    start: int
    end: int
    records: list[tuple[int, int, Offset]]


def extents_of(
    index: OffsetIndex, offsets: Iterable[Offset], *, headers_only: bool = False
) -> list[Extent]:
    """Return the ranges that hold the records of `offsets`, each of which has one."""
    located: list[tuple[int, int, int, int, Offset]] = []
    for offset in offsets:
        cell = index.get(offset)
        assert cell
        location = cell_location(cell)
        located.append((cell >> SERIAL_AT, location.position, location.length, cell, offset))
    located.sort()
    extents: list[Extent] = []
    for serial, position, length, cell, offset in located:
        end = position + (RECORD_HEADER_BYTES if headers_only else length)
        last = extents[-1] if extents else None
        if (
            last is not None
            and last.serial == serial
            and position - last.end <= _GAP_BYTES_MAX
            and end - last.start <= _FETCH_BYTES_MAX
        ):
            last.records.append((position, cell, offset))
            last.end = max(last.end, end)
        else:
            extents.append(Extent(serial, position, end, [(position, cell, offset)]))
    return extents

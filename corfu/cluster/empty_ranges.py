"""The directory cell that records where the last deleted record of a trimmed stream was. No I/O.

Retention moves a start just past the last removed record, but an admin may choose any offset. A
mirror whose cursor lies between the two has missed nothing, and can prove that only with this.
"""

from __future__ import annotations

import struct

from corfu.messages import CELL_BYTES_MAX, Cell
from corfu.types import Range, StreamId

EMPTY_RANGES_CELL = "empty-ranges"

_ROW = struct.Struct(">IQQ")


def decode_empty_ranges(cell: Cell | None) -> dict[StreamId, Range]:
    """Return offsets at which a trim has deleted no record, for the last 204 trimmed streams."""
    if cell is None or len(cell.value) % _ROW.size:
        return {}
    return {stream: Range(start, end) for stream, start, end in _ROW.iter_unpack(cell.value)}


def with_empty_range(cell: Cell | None, stream: StreamId, empty: Range) -> Cell | None:
    """Return the next cell, which has a stream's range; None if that adds nothing."""
    ranges, (start, end) = decode_empty_ranges(cell), empty
    old = ranges.pop(stream, None)
    if start >= end or (old is not None and old.end >= end):
        return None
    ranges[stream] = Range(min(start, old.start) if old and old.end >= start else start, end)
    rows = [_ROW.pack(id_, each.start, each.end) for id_, each in ranges.items()]
    value = b"".join(rows[-(CELL_BYTES_MAX // _ROW.size) :])
    return Cell(EMPTY_RANGES_CELL, 1 if cell is None else cell.number + 1, value)

"""Records where the last deleted record of a stream was, when an admin raises its start.

Retention moves a start just past the last removed record, but an admin may choose any offset. A
mirror whose cursor lies between the two has missed nothing, and can prove that only with this.
"""

from __future__ import annotations

import asyncio
import struct
from contextlib import aclosing, suppress

from corfu.api.backend import Backend
from corfu.client.directory.client import DirectoryClient
from corfu.errors import LogStateError, UnavailableError
from corfu.formats.filters import Filter
from corfu.messages import CELL_BYTES_MAX, Cell, RaiseArchiveCell, StreamState
from corfu.types import Offset, Range, State, StreamId

EMPTY_RANGES_CELL = "empty-ranges"

_ROW = struct.Struct(">IQQ")
_SEARCH_S = 3.0


def decode_empty_ranges(cell: Cell | None) -> dict[StreamId, Range]:
    """Return the ranges that a cell holds."""
    if cell is None or len(cell.value) % _ROW.size:
        return {}
    return {stream: Range(start, end) for stream, start, end in _ROW.iter_unpack(cell.value)}


async def empty_ranges(directory: DirectoryClient, deadline: float) -> dict[StreamId, Range]:
    """Return offsets at which a trim has deleted no record, for the last 204 trimmed streams."""
    return decode_empty_ranges((await directory.cells(deadline)).get(EMPTY_RANGES_CELL))


async def record_empty_range(
    backend: Backend, directory: DirectoryClient, state: StreamState, end: Offset, deadline: float
) -> None:
    """Store the empty range that ends at a stream's next start, before that start is stored."""
    now = asyncio.get_running_loop().time
    search_s = min(_SEARCH_S, (deadline - now()) / 4)
    if (start := await _empty_from(backend, state, end, search_s)) < end:
        # The deletion must not fail here. Without the range, a mirror stops to ask its operator.
        with suppress(UnavailableError):
            await _store(directory, state.stream, start, end, now() + search_s / 2)


async def _store(
    directory: DirectoryClient, stream: StreamId, start: Offset, end: Offset, deadline: float
) -> None:
    cell = (await directory.cells(deadline)).get(EMPTY_RANGES_CELL)
    while True:
        ranges = decode_empty_ranges(cell)
        if (old := ranges.pop(stream, None)) is not None and old.end >= end:
            return
        ranges[stream] = Range(min(start, old.start) if old and old.end >= start else start, end)
        rows = [_ROW.pack(id_, each.start, each.end) for id_, each in ranges.items()]
        value = b"".join(rows[-(CELL_BYTES_MAX // _ROW.size) :])
        new = Cell(EMPTY_RANGES_CELL, 1 if cell is None else cell.number + 1, value)
        cell = await directory.raise_cell(new, deadline, RaiseArchiveCell)


async def _empty_from(backend: Backend, state: StreamState, end: Offset, search_s: float) -> Offset:
    """Search backwards for the offset after a stream's last record, for as long as is allowed."""
    only, start = Filter(frozenset([state.stream])), end
    # A shorter range is still true, and a deletion must not depend on reading its records.
    with suppress(TimeoutError, UnavailableError, LogStateError):
        async with asyncio.timeout(search_s):
            while start > state.start:
                first = found = Offset(max(state.start, start - max(4, end - start)))
                async with aclosing(backend.scan(first, start, search_s, only)) as scan:
                    async for values in scan:
                        for each in values:
                            if each.state in (State.TRIMMED, State.LOST):
                                return start
                            if each.headers and only.wants(each.headers):
                                found = Offset(each.offset + 1)
                if found > first:
                    return found
                start = first
    return start

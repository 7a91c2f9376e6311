"""Moves the cursors of an embedded log's groups over offsets that have no records for them.

A cursor is a position in the whole log, so it falls behind when only other streams are written.
After a trim, nobody could tell whether the group had missed a record (rule `scan-before-trim`).
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

from corfu.embedded.catalog import SegmentCatalog
from corfu.embedded.context import LocalContext
from corfu.embedded.groups import LocalGroup
from corfu.embedded.row_reader import RowReader
from corfu.embedded.rows import stream_sizes
from corfu.errors import UnavailableError
from corfu.formats.filters import Filter
from corfu.messages import UNKNOWN_STREAM
from corfu.runtime.loggers import LOG
from corfu.types import OFFSET_MAX, Offset, Range, StreamId

_FIRST_WINDOW_OFFSETS = 16


async def prepare_trim(
    context: LocalContext, reader: RowReader, end: Offset, stream: StreamId | None = None
) -> None:
    """Advance the groups that a trim of the log or of one stream affects to their next records."""
    coordinator, catalog = context.coordinator, context.catalog
    for group in coordinator.groups():
        names = group.held_streams
        ids = frozenset(filter(None, map(context.names.known.get, names)))
        if not ids or not (stream is None or stream in ids):
            continue
        if (first := _first_skippable(catalog, group, ids)) >= end:
            continue
        for empty in await _empty_ends(reader, ids, Range(first, end)):
            # The search has not seen the records that were deleted meanwhile.
            first = max(empty.start, _first_skippable(catalog, group, ids))
            if first < empty.end and group.held_streams == names:
                group.skip_empty(Range(first, empty.end))
    try:
        await coordinator.store_all()
    except UnavailableError as error:
        # A trim must work on a full disk. The next heartbeat of each group stores its cursors.
        LOG.warning("the trim continues, but idle groups may report it after a restart: %s", error)


def _first_skippable(
    catalog: SegmentCatalog, group: LocalGroup, streams: frozenset[StreamId]
) -> Offset:
    """Return the offset from which a group can have missed no deleted record, or `OFFSET_MAX`."""
    states = list(map(catalog.manifest.state_of, streams))
    starts = [each.start for each in states if each.start_revision > group.revision]
    first = max(group.lowest_cursor.offset, catalog.log_start, *starts)
    # As in a cluster, an erased record stays pending until a member has passed it.
    erased = (each.replaced_until for each in states if not each.policy.compacts)
    return OFFSET_MAX if first < max(erased, default=0) else first


async def _empty_ends(
    reader: RowReader, streams: frozenset[StreamId], offsets: Range
) -> list[Range]:
    """Return the parts of a range before the streams' first record, and after their last one."""
    async with aclosing(_record_offsets(reader, streams, offsets)) as found:
        if (last := await anext(found, None)) is None:
            return [offsets]
    before, end, width = Range(offsets.start, last), offsets.end, _FIRST_WINDOW_OFFSETS
    while end > last + 1:
        window = Range(Offset(max(last + 1, end - width)), end)
        last = max([last, *[at async for at in _record_offsets(reader, streams, window)]])
        end, width = window.start, 2 * width
    return [before, Range(Offset(last + 1), offsets.end)]


async def _record_offsets(
    reader: RowReader, streams: frozenset[StreamId], offsets: Range
) -> AsyncGenerator[Offset, None]:
    """Yield the offsets of the entries that may have a record of the streams."""
    catalog, wanted, at = reader.catalog, streams | {UNKNOWN_STREAM}, offsets.start
    while at < offsets.end:
        rows, at = await reader.page(Filter(streams), at, offsets.end)
        for row in filter(None, map(catalog.without_deleted, rows)):
            if not wanted.isdisjoint(stream_sizes(row, catalog.codec)):
                # A lost row stands for several offsets.
                yield row.first_offset
                yield row.offset

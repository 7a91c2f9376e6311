"""Moves the cursors of an embedded log's groups over offsets that have no records for them.

A cursor is a position in the whole log, so it falls behind when only other streams are written.
After a trim, nobody could tell whether the group had missed a record (rule `scan-before-trim`).
"""

from __future__ import annotations

from corfu.embedded.context import LocalContext
from corfu.embedded.row_reader import RowReader
from corfu.embedded.rows import stream_sizes
from corfu.errors import UnavailableError
from corfu.formats.filters import Filter
from corfu.messages import UNKNOWN_STREAM
from corfu.runtime.loggers import LOG
from corfu.types import Offset, Range, StreamId

_FIRST_WINDOW_OFFSETS = 16


async def prepare_trim(
    context: LocalContext, reader: RowReader, end: Offset, stream: StreamId | None = None
) -> None:
    """Advance the groups from which a trim of the log or of one stream would take nothing."""
    coordinator, catalog = context.coordinator, context.catalog
    for group in coordinator.groups():
        names = group.held_streams
        ids = frozenset(filter(None, map(context.names.known.get, names)))
        if not ids or not (stream is None or stream in ids):
            continue
        # The group must still notice what earlier trims have taken from it.
        states = map(catalog.manifest.state_of, ids)
        starts = [each.start for each in states if each.start_revision > group.revision]
        first = max(group.lowest_cursor.offset, catalog.log_start, *starts)
        first = await _after_last_record(reader, ids, Range(first, end)) if first < end else end
        if first < end and group.held_streams == names:
            group.skip_empty(Range(first, end))
    try:
        await coordinator.store_all()
    except UnavailableError as error:
        # A trim must work on a full disk. The next heartbeat of each group stores its cursors.
        LOG.warning("the trim continues, but idle groups may report it after a restart: %s", error)


async def _after_last_record(
    reader: RowReader, streams: frozenset[StreamId], offsets: Range
) -> Offset:
    """Return the offset after the last entry that may be of these streams, or else the start."""
    catalog, end, width = reader.catalog, offsets.end, _FIRST_WINDOW_OFFSETS
    wanted = streams | {UNKNOWN_STREAM}
    while end > offsets.start:
        first = found = Offset(max(offsets.start, end - width))
        async for row in reader.rows(Filter(streams), first, end):
            kept = catalog.without_deleted(row)
            if kept is not None and not wanted.isdisjoint(stream_sizes(kept, catalog.codec)):
                found = Offset(row.offset + 1)
        if found > first:
            return found
        end, width = first, 2 * width
    return offsets.start

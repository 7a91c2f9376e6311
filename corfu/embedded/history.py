"""Reads the part of an embedded log from which records may have been deleted.

The results and errors are those of a cluster's archive (`corfu.client.reads.archive_reader`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from corfu.api.backend import ReplacedRecords, ScanRules, TombstoneCheck
from corfu.embedded.row_reader import RowReader
from corfu.embedded.rows import time_us_of, value_of
from corfu.errors import MissedTombstoneError, TrimmedError
from corfu.formats.archived_entry import Row
from corfu.formats.filters import Filter
from corfu.formats.labels import NO_STREAM
from corfu.formats.value import Value
from corfu.messages import EVERY_START
from corfu.scans.seek import seek_time
from corfu.types import Offset, State, StreamId

_LIST_BYTES = 1 << 20
"""Values are decoded about this many bytes at a time, because entries may be compressed."""


class HistoryScan:
    """The state of one scan, which notices what is deleted ahead of it.

    Attributes:
        end: The scan's end, which may rise (see `ScanRules.extends_end`); None for a follow.
    """

    def __init__(
        self,
        reader: RowReader,
        names: Mapping[str, StreamId],
        only: Filter | None,
        end: Offset | None,
        rules: ScanRules,
        accepted: int,
    ) -> None:
        """The scan skips what the manifests up to the revision `accepted` have trimmed."""
        self.end = end
        self._reader = reader
        self._catalog = reader.catalog
        self._names = names
        self._only = only if only is not None and only.streams else None
        self._rules = rules
        self._accepted = EVERY_START if rules.accepts_starts else accepted
        checks_all = rules.tombstones is TombstoneCheck.ALL
        self._harmless_drop = rules.harmless_drop if checks_all else None

    def on_delivery(self) -> None:
        """Record that the reader gets entries, so that it must notice all later deletions."""
        revision = self._catalog.manifest.revision
        self._accepted = min(self._accepted, revision)
        if self._harmless_drop is None:
            self._harmless_drop = revision

    async def next_values(self, at: Offset, stop: Offset) -> list[Value]:
        """Return the first values of a range, or none if the log's trim mark has passed `at`.

        The last value marks how far the scan has advanced.
        """
        catalog, only = self._catalog, self._only
        first = at if only is None else max(at, min(map(catalog.start_of, only.streams)))
        rows, reached = await self._reader.page(only, first, stop)
        if at < catalog.log_start:
            return []
        self._check_deletions(at)
        values, size = [], 0
        for value in self._decode(rows):
            self.on_delivery()
            values.append(value)
            if (size := size + value.size) >= _LIST_BYTES:
                return values
        if not values or values[-1].offset < reached - 1:
            values.append(Value(Offset(reached - 1), State.JUNK))
        return values

    def _decode(self, rows: list[Row]) -> Iterator[Value]:
        for row in filter(None, map(self._catalog.without_deleted, rows)):
            if row.first_offset < row.offset:
                yield Value(row.first_offset, State.LOST)
            yield value_of(row, self._catalog.codec)

    def _check_deletions(self, at: Offset) -> None:
        manifest, only, rules = self._catalog.manifest, self._only, self._rules
        passed = {
            stream: state.start
            for stream in ((NO_STREAM,) if only is None else only.streams)
            if at < (state := manifest.state_of(stream)).start
            and state.start_revision > self._accepted
        }
        if passed:
            # As in a cluster, the error names the oldest of these streams.
            named = ((name, id_) for name, id_ in self._names.items() if id_ in passed)
            name, stream = next(named, ("", min(passed)))
            raise TrimmedError(at, passed[stream], name)
        harmless = None if rules.tombstones is TombstoneCheck.NONE else self._harmless_drop
        for state in map(manifest.state_of, manifest.streams if only is None else only.streams):
            if (
                harmless is not None
                and state.dropped_revision > harmless
                and state.dropped_until > at
            ):
                raise MissedTombstoneError(
                    f"compaction has removed a tombstone at or after offset {at}"
                )
            if rules.on_replaced is not None:
                rules.on_replaced(ReplacedRecords(state.replaced_until, manifest.revision))
            if rules.extends_end and self.end is not None:
                # Otherwise a key could be missed whose only record is beyond the original end.
                self.end = max(self.end, state.replaced_until)


async def read_value(reader: RowReader, offset: Offset) -> Value:
    """Return the value at an offset below the tail. It is TRIMMED if no record is left."""
    catalog, page = reader.catalog, await reader.page(None, offset, Offset(offset + 1))
    if not page.rows and offset >= catalog.journal_start:
        # This is a part of a large append, or the main entry of an incomplete one.
        return Value(offset, State.JUNK)
    row = next(filter(None, map(catalog.without_deleted, page.rows)), None)
    return Value(offset, State.TRIMMED) if row is None else value_of(row, catalog.codec)


async def seek(reader: RowReader, end: Offset, time_us: int) -> Offset:
    """Return the first offset with a record that is not older than `time_us`, or else `end`."""
    catalog = reader.catalog

    async def read_range(start: Offset, end: Offset) -> list[Value]:
        return [
            Value(row.offset, State.DATA, timestamp_us=time_us_of(row))
            async for row in reader.rows(None, start, end)
            if row.entry
        ]

    async def read_one(offset: Offset) -> Value:
        values = await read_range(offset, Offset(offset + 1))
        return values[0] if values else Value(offset, State.TRIMMED)

    blocks = (
        segment.block(number)
        for segment in catalog.segments
        if any(each.newest_us >= time_us for each in segment.streams.values())
        for number in segment.block_numbers
    )
    start = next((each.first for each in blocks if each.newest_us >= time_us), None)
    if start is None:
        first = min(end, catalog.journal_start)
        start = await seek_time(first, end, time_us, read_one=read_one, read_range=read_range)
    while start < end:
        rows, start = await reader.page(None, start, end)
        for row in rows:
            if time_us_of(row) >= time_us and catalog.without_deleted(row):
                return row.offset
    return end

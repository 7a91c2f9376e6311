"""Searches the entries of a backup by their writers' times, in entry files and archive files."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import aclosing
from typing import NamedTuple

from corfu.archiver.files.entries import head_of_row
from corfu.archiver.stores.store import ArchiveStore
from corfu.types import Offset, Range

from .archive_reader import ArchiveReader
from .coverage import Coverage
from .files import RestorePoint
from .rows import rows_in, time_us_of_row


class TimedOffset(NamedTuple):
    """The offset of an entry, and its writer's time."""

    offset: Offset
    time_us: int


class TimeSearch:
    """Searches below the end of a restore point. Every call may raise StoreError."""

    def __init__(self, store: ArchiveStore, coverage: Coverage) -> None:
        self._store = store
        self._coverage = coverage

    async def first_after(
        self, point: RestorePoint, start: Offset, time_us: int = 0
    ) -> TimedOffset | None:
        """Return the first entry from `start` on whose time is later than `time_us`."""
        for offsets, is_covered in self._parts(start, point.end):
            if is_covered:
                found = await self._first_in_entries(offsets, time_us)
            else:
                found = await self._first_in_archive(point, offsets, time_us)
            if found is not None:
                return found
        return None

    def _parts(self, start: Offset, end: Offset) -> Iterator[tuple[Range, bool]]:
        """Split a range into the parts that entry files have, and those that they lack."""
        while (gap := self._coverage.first_gap(start, end)) is not None:
            yield Range(start, gap.start), True
            yield gap, False
            start = gap.end
        yield Range(start, end), True

    async def _first_in_entries(self, offsets: Range, time_us: int) -> TimedOffset | None:
        files = self._coverage.files(*offsets)
        async with aclosing(rows_in(self._store, files, *offsets)) as rows:
            async for row in rows:
                if (own_us := time_us_of_row(row) or 0) > time_us:
                    return TimedOffset(row.offset, own_us)
        return None

    async def _first_in_archive(
        self, point: RestorePoint, offsets: Range, time_us: int
    ) -> TimedOffset | None:
        archive, found = await ArchiveReader.open(self._store, point), None
        start, end = max(offsets.start, point.log_start), offsets.end
        for file in archive.files(start, end):
            if file.start >= end:
                break
            for block in sorted(await archive.blocks(file), key=lambda each: each.contents.first):
                contents = block.contents
                if contents.newest_us <= time_us or contents.last < start or contents.first >= end:
                    continue
                for row in await archive.block_rows(file, block):
                    if start <= row.offset < end and (own_us := head_of_row(row)[0]) > time_us:
                        found, end = TimedOffset(row.offset, own_us), row.offset
        return found

    async def last_time_us(self, point: RestorePoint) -> int:
        """Return the time of a point's last entry; 0 if it has none."""
        for file in self._coverage.files_backwards(point.trim_mark, point.end):
            rows = rows_in(self._store, [file], file.start, point.end)
            if times := [time_us async for row in rows if (time_us := time_us_of_row(row))]:
                return times[-1]
        archive = await ArchiveReader.open(self._store, point)
        for data_file in sorted(archive.manifest.files, key=lambda each: -each.end):
            blocks = [each for each in await archive.blocks(data_file) if each.contents.newest_us]
            if blocks:
                last = max(blocks, key=lambda each: each.contents.last)
                return head_of_row([*await archive.block_rows(data_file, last)][-1])[0]
        return 0

    async def has_earlier(self, point: RestorePoint, start: Offset, time_us: int) -> bool:
        """Return True if the two files from `start` on have an entry from before `time_us`."""
        files = self._coverage.files(start, point.end)[:2]
        times = [time_us_of_row(row) async for row in rows_in(self._store, files, start, point.end)]
        if (gap := self._coverage.first_gap(start, point.end)) is not None:
            archive = await ArchiveReader.open(self._store, point)
            for file in archive.files(*gap)[:2]:
                times += [head_of_row(row)[0] for row in await archive.file_rows(file, *gap)]
        return any(each < time_us for each in times if each)

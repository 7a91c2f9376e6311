"""Builds the archive of a restored cluster.

Usually that is the archive of the plan's point. If the plan has evicted offsets, it consists of
the point's archive, the point's entries, and the next point's archive up to the plan's trim mark.
The first two still have the records that were deleted between the points.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence

from msgspec.structs import replace

from corfu.archiver.files.data_file import FileWriter
from corfu.archiver.files.entries import describe
from corfu.archiver.files.file_tree import FileTree
from corfu.archiver.files.manifest import CompactionProgress, DataFile, Manifest
from corfu.archiver.stores.settings import ArchiverSettings
from corfu.archiver.stores.store import ArchiveStore
from corfu.archiver.worker.large_rows import large_row
from corfu.formats.archived_entry import NO_DETAILS, Row, lost_rows
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.value import Value
from corfu.scans.large_reader import join
from corfu.types import ClusterId, Offset, State, StreamId

from .archive_reader import ArchiveReader
from .catalog import Progress
from .files import EntryRow
from .plan import RestorePlan
from .restored_offsets import RestoredOffsets
from .rows import EntryLookup, is_part_row, parts_of_row, rows_in, value_of_row

_SETTINGS = ArchiverSettings()
_ROW_COST_BYTES = 150
_UNNAMED = ClusterId(bytes(8))
"""Stands for the new cluster in the names of new files."""

OnFile = Callable[[DataFile, bytes], Awaitable[object]]
"""Receives a file that the backup does not have, with its content."""


class ArchiveBuilder:
    """Builds the archive of one plan, once. The result depends only on the plan and the backup."""

    def __init__(
        self, store: ArchiveStore, plan: RestorePlan, progress: Progress, on_file: OnFile | None
    ) -> None:
        self._store, self._plan = store, plan
        self._progress, self._on_file = progress, on_file
        self._codec = EntryCodec(Compression())
        self._lookup = EntryLookup(store, plan.entries)
        self._files: list[DataFile] = []
        self.offsets = RestoredOffsets()

    async def build(self) -> Manifest:
        """Return the manifest. Raises StoreError and UsageError."""
        plan, own = self._plan, await ArchiveReader.open(self._store, self._plan.point)
        if plan.evicted is None or not plan.rebuilds_archive:
            return own.manifest
        source, (start, end) = own, plan.evicted
        offsets, ends = self.offsets, own.manifest.partition_ends
        if plan.later is not None:
            source = await ArchiveReader.open(self._store, plan.later)
            self._files += own.manifest.files
            is_counted = bool(ends or source.manifest.partition_ends)
            if is_counted:
                await offsets.add_archive(own)
            await self._add_entries(source, start, is_counted=is_counted)
            if is_counted:
                await offsets.add_next(source, start, end)
                ends = offsets.ends
        for file in source.files(start, end):
            if start <= file.start and file.end <= end and not offsets.shifts:
                self._files.append(file)
            else:
                rows = list(map(offsets.shifted, await source.file_rows(file, start, end)))
                await self._add_file(source, rows, is_for_compaction=file.is_for_compaction)
        return replace(
            own.manifest,
            number=source.manifest.number,
            end=end,
            files=FileTree(self._files),
            compactions=_compactions(own.manifest, source.manifest, end),
            partition_ends=ends,
        )

    async def _add_entries(self, source: ArchiveReader, end: Offset, *, is_counted: bool) -> None:
        async def add(rows: list[Row]) -> None:
            counted = await self.offsets.add_entries(rows, self._codec) if is_counted else rows
            await self._add_file(source, counted, is_for_compaction=False)

        rows: list[Row] = []
        size = 0
        async for row in self._entry_rows(end):
            if size >= _SETTINGS.file_bytes and row.first_offset == row.offset:
                await add(rows)
                rows, size = [], 0
            rows.append(row)
            size += len(row.entry) + _ROW_COST_BYTES
        await add(rows)

    async def _entry_rows(self, end: Offset) -> AsyncGenerator[Row, None]:
        """Yield the point's entries that are not in its archive, as the worker archives them."""
        async for row in rows_in(self._store, self._plan.entries, self._plan.point.archived, end):
            if parts_of_row(row):
                yield await self._joined(row)
            elif row.entry is None:
                for lost in lost_rows(row.offset, row.length):
                    yield lost
            elif not is_part_row(row):
                yield Row(row.offset, NO_DETAILS, row.entry)

    async def _joined(self, main: EntryRow) -> Row:
        async def read(offset: Offset) -> Value:
            row = await self._lookup.row_at(offset)
            return Value(offset, State.JUNK) if row is None else value_of_row(row, self._codec)

        async def read_stored(offset: Offset) -> Value:
            row = await self._lookup.row_at(offset)
            entry = None if row is None else row.entry
            return Value(offset, State.DATA, (entry,)) if entry else await read(offset)

        stored = Row(main.offset, NO_DETAILS, main.entry or b"")
        joined = await large_row(stored, self._codec, lambda head: join(head, read), read_stored)
        assert joined is not None
        return joined

    async def _add_file(
        self, source: ArchiveReader, rows: Sequence[Row], *, is_for_compaction: bool
    ) -> None:
        writer = FileWriter(_SETTINGS.block_bytes, is_for_compaction=is_for_compaction)
        for row in rows:
            writer.add(row, *describe(row, self._codec))
        for new in await writer.finish():
            self._progress(f"building the archive: offset {new.end:,} of {self._plan.trim_mark:,}")
            file = new.named(_UNNAMED, source.manifest.number)
            await new.check(file)
            self._files.append(file)
            if self._on_file is not None:
                await self._on_file(file, new.data)


def _compactions(
    own: Manifest, source: Manifest, end: Offset
) -> dict[StreamId, CompactionProgress]:
    """Return the progress of compactions below `end`. Only the point's own passes are complete."""
    return {
        stream: replace(
            progress,
            until=min(end, own.compactions.get(stream, CompactionProgress()).until),
            passed=min(end, progress.passed),
            dropped_until=min(end, progress.dropped_until),
        )
        for stream, progress in (own.compactions | source.compactions).items()
    }

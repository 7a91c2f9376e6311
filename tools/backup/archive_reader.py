"""Reads the archive of a restore point from the backup's copies of its files."""

from __future__ import annotations

import heapq
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from itertools import count
from operator import attrgetter

from msgspec.structs import replace

from corfu.archiver.files.data_file import BlockRows, DataBlock, decode_footer
from corfu.archiver.files.erasure_list import read_erasure_files
from corfu.archiver.files.manifest import DataFile, Manifest
from corfu.archiver.files.manifest_loader import read_manifest
from corfu.archiver.stores.store import ArchiveStore
from corfu.formats.archived_entry import Row, decode_rows
from corfu.messages import Erasure
from corfu.types import Offset

from .files import RestorePoint, copy_of, read_checked


class ArchiveReader:
    """The archive of one restore point. Every read may raise StoreError."""

    def __init__(self, store: ArchiveStore, manifest: Manifest) -> None:
        self._store = store
        self.manifest = manifest

    @staticmethod
    async def open(store: ArchiveStore, point: RestorePoint) -> ArchiveReader:
        """Read a point's manifest. A point without one has an empty archive."""
        if (file := point.manifest) is None:
            return ArchiveReader(store, Manifest())
        manifest = await read_manifest(
            file, lambda each: read_checked(store, each if each == file else copy_of(each))
        )
        return ArchiveReader(store, manifest)

    def erasures(self, after: int = 0) -> AsyncIterator[list[Erasure]]:
        """Yield the erasures that were listed after a manifest, one file at a time."""
        files = self.manifest.erasures
        return read_erasure_files(files, lambda e: read_checked(self._store, copy_of(e)), after)

    def files(self, start: Offset, end: Offset) -> list[DataFile]:
        """Return the files that overlap `[start, end)`, sorted by their start."""
        return [f for f in self.manifest.files if max(start, f.start) < min(end, f.end)]

    async def blocks(self, file: DataFile) -> list[DataBlock]:
        """Return the blocks that a file's footer lists."""
        name, length = copy_of(file.stored).name, file.stored.size - file.footer_at
        return decode_footer(file, await self._store.get(name, file.footer_at, length))

    async def block_rows(self, file: DataFile, block: DataBlock) -> Iterator[Row]:
        """Return the rows of one block."""
        name = copy_of(file.stored).name
        data = await self._store.get(name, block.position, block.length)
        return decode_rows(BlockRows(name, block, data).data)

    async def file_rows(self, file: DataFile, start: Offset, end: Offset) -> list[Row]:
        """Return a file's rows in `[start, end)`, in log order."""
        data = memoryview(await read_checked(self._store, copy_of(file.stored)))
        rows = [
            clipped
            for block in decode_footer(file, bytes(data[file.footer_at :]))
            for row in decode_rows(data[block.position : block.position + block.length])
            for clipped in _clipped(row, start, end)
        ]
        return sorted(rows, key=attrgetter("offset"))

    async def rows(self, start: Offset, end: Offset) -> AsyncGenerator[Row, None]:
        """Yield the rows in `[start, end)`, in log order. Overlapping files are in memory."""
        pending: list[tuple[Offset, int, Row]] = []
        numbers = count()
        for file in self.files(start, end):
            while pending and pending[0][0] < file.start:
                yield heapq.heappop(pending)[2]
            for row in await self.file_rows(file, start, end):
                heapq.heappush(pending, (row.offset, next(numbers), row))
        while pending:
            yield heapq.heappop(pending)[2]


def lost_offsets(file: DataFile, data: bytes) -> list[Offset]:
    """Return the offsets that a data file marks as LOST. Their blocks have no append time."""
    return [
        row.offset
        for block in decode_footer(file, data[file.footer_at :])
        if not block.contents.newest_us
        for row in decode_rows(data[block.position : block.position + block.length])
        if not row.entry
    ]


def _clipped(row: Row, start: Offset, end: Offset) -> Iterator[Row]:
    """Yield a row if it is in `[start, end)`. The range of an abandoned file keeps both ends."""
    if (lost_from := row.details.lost_from) is None:
        if start <= row.offset < end:
            yield row
        return
    first, last = max(start, lost_from), min(row.offset, Offset(end - 1))
    if lost_from < first < last:
        yield Row(first, replace(row.details, lost_from=None), b"")
    # The offset `lost_from` has a row of its own, unless the range has only that offset.
    if first <= last and (lost_from < last or last == row.offset):
        yield Row(last, replace(row.details, lost_from=first), b"")

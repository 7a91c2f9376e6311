"""Reads the indexes of a backup one series at a time, and each shared list once."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Iterable, Sequence
from typing import TypeVar

from msgspec.structs import replace

from corfu.archiver.stores.store import ArchiveStore
from corfu.messages import StoredFile

from .files import BackupFileError, FileList, Index, IndexName, read_index, read_list
from .listing import Listing, NameSet, index_names

_T = TypeVar("_T")

_READS_MAX = 16
_READ_BYTES_MAX = 256 << 10
"""Limits on the files that are read concurrently. Decoding enlarges an index about 20 times."""


async def _concurrently(reads: Iterable[Awaitable[_T]]) -> list[_T]:
    """Like `asyncio.gather`, but no read is still running when an error is raised."""
    values = []
    for result in await asyncio.gather(*reads, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        values.append(result)
    return values


class IndexReader:
    """One pass over the indexes in a listing. Methods raise StoreError and UsageError.

    Attributes:
        names: The indexes in the listing, by series.
        problems: The indexes and lists that could not be read so far.
        bad_lists: The lists among them.
    """

    def __init__(self, store: ArchiveStore, listing: Listing) -> None:
        self.names = index_names(listing.named)
        self.problems: list[BackupFileError] = []
        self.bad_lists: list[StoredFile] = []
        self._store = store
        self._sizes = listing.named
        self._lists = NameSet()

    async def newest_first(self) -> AsyncGenerator[Index, None]:
        """Yield each series with its lists expanded. Files that were yielded may be left out."""
        remaining = list(self.names)
        later: set[object] = set()
        while remaining:
            batch = self._next_batch(remaining)
            for index, problems in await _concurrently(map(self.read_series, batch)):
                self.problems += problems
                if index is None:
                    continue
                new = replace(
                    index,
                    entries=tuple([file for file in index.entries if file not in later]),
                    archive_files=tuple([f for f in index.archive_files if f not in later]),
                    lists=tuple([file for file in index.lists if file not in later]),
                )
                later = {*index.entries, *index.archive_files, *index.lists}
                yield await self._expanded(new)

    def _next_batch(self, remaining: list[list[IndexName]]) -> list[list[IndexName]]:
        """Remove the series to read next. Most callers need only the first, so batches grow."""
        count_max = min(_READS_MAX, len(self.names) - len(remaining) + 1)
        batch: list[list[IndexName]] = []
        size = 0
        while remaining and len(batch) < count_max and size < _READ_BYTES_MAX:
            batch.append(remaining.pop())
            size += self._sizes[batch[-1][-1].name]
        return batch

    async def read_series(
        self, series: Sequence[IndexName]
    ) -> tuple[Index | None, list[BackupFileError]]:
        """Return the newest intact index of a series as stored, and the errors of newer ones."""
        intact: list[Index] = []
        problems = []
        for name in reversed(series):
            if intact and name.version < intact[0].version:
                break
            try:
                intact.append(await read_index(self._store, name, self._sizes[name.name]))
            except BackupFileError as error:
                problems.append(error)
        # A failed write may take effect after the next attempt has used the same version.
        return max(intact, key=_progress_of, default=None), problems

    async def _expanded(self, index: Index) -> Index:
        parts = await self._read_lists(index.lists)
        parts.append(FileList(index.entries, index.archive_files, index.lists))
        return replace(
            index,
            entries=tuple(file for part in parts for file in part.entries),
            archive_files=tuple(file for part in parts for file in part.archive_files),
            lists=tuple(file for part in parts for file in part.lists),
        )

    async def _read_lists(self, files: Sequence[StoredFile]) -> list[FileList]:
        unread = [file for file in files if self._lists.add(file.name)]
        found: list[FileList] = []
        for at in range(0, len(unread), _READS_MAX):
            for each in await _concurrently(map(self._read_list, unread[at : at + _READS_MAX])):
                found += *await self._read_lists(each.lists), each
        return found

    async def _read_list(self, file: StoredFile) -> FileList:
        try:
            return await read_list(self._store, file)
        except BackupFileError as error:
            self.problems.append(error)
            self.bad_lists.append(file)
            return FileList()


def _progress_of(index: Index) -> list[tuple[int, int, int]]:
    return [(point.end, point.cluster_ms or 0, point.time_ms) for point in index.points]

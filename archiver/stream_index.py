"""The index from each stream to its files, in bounded memory.

A summary for each file would grow with the product of files and streams. Beyond its limit, the
index merges the summaries of neighbouring files. Their own summaries are read again when needed.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct

from corfu.types import Offset, StreamId

from .catalog import Catalog
from .data_file import Contents, StreamRange
from .manifest import DataFile
from .pacer import Pacer
from .store import FileError


class DeadBytes(NamedTuple):
    """The size of a file's deleted records and of all its records, and whether any is kept."""

    file: DataFile
    dead: int
    total: int
    has_kept: bool


class FileGroup(Struct, eq=False):
    """Neighbouring files, and what they hold together. In most archives, it is a single file.

    `dead` caches the files' deleted sizes, together with the sums of the starts and cutoffs.
    """

    files: tuple[DataFile, ...]
    contents: Contents
    dead: tuple[object, Sequence[DeadBytes]] | None = None

    @property
    def start(self) -> Offset:
        """The first offset with a row."""
        return self.contents.first


class StreamIndex(Struct, frozen=True):
    """The groups of some files and those of each stream, both in log order.

    No group has the `unreadable` files, whose summaries could not be read.
    """

    groups: Sequence[FileGroup]
    ranges: Mapping[StreamId, Sequence[tuple[FileGroup, StreamRange]]]
    unreadable: Mapping[DataFile, FileError]


class Indexer:
    """Keeps the index up to date. It needs at most `bytes_max`, or one range for each stream.

    Attributes:
        catalog: Reads the files.
        memory_bytes: The estimated memory of the index's summaries.
    """

    def __init__(self, catalog: Catalog, bytes_max: int) -> None:
        self.catalog = catalog
        self.memory_bytes = 0
        self._bytes_max = bytes_max
        self._groups: dict[int, FileGroup] = {}
        self._shift = 0
        """A group has the files whose starts differ only in this many low bits."""
        self._files: Sequence[DataFile] | None = ()
        self._index = StreamIndex((), {}, {})
        self._lock = asyncio.Lock()
        self._pacer = Pacer()

    async def index(self, files: Sequence[DataFile]) -> StreamIndex:
        """Return the index of these files. Only groups that have changed are built again."""
        async with self._lock:
            if self._files != files or self._index.unreadable:
                self._files, self._index = None, StreamIndex((), {}, {})
                unreadable = await self._update(files)
                groups = [self._groups[key] for key in sorted(self._groups)]
                ranges = defaultdict[StreamId, list[tuple[FileGroup, StreamRange]]](list)
                for group in groups:
                    for stream, found in group.contents.streams.items():
                        ranges[stream].append((group, found))
                    await self._pace(group)
                self._files, self._index = files, StreamIndex(groups, dict(ranges), unreadable)
            return self._index

    async def _update(self, files: Sequence[DataFile]) -> dict[DataFile, FileError]:
        listed, unreadable = {file.name: file for file in files}, {}
        self._groups = {
            key: group
            for key, group in self._groups.items()
            if all(file.name in listed for file in group.files)
        }
        for group in self._groups.values():
            # The manifest may have gained their outlines.
            group.files = tuple(listed[file.name] for file in group.files)
        self.memory_bytes = sum(group.contents.memory_bytes for group in self._groups.values())
        names = listed.keys() - {
            file.name for group in self._groups.values() for file in group.files
        }
        async for file, found in self.catalog.summaries([f for f in files if f.name in names]):
            if isinstance(found, FileError):
                unreadable[file] = found
                continue
            await self._add(FileGroup((file,), found))
            while self.memory_bytes > self._bytes_max and len(self._groups) > 1:
                old, self._groups, self.memory_bytes = self._groups, {}, 0
                self._shift += 1
                while old:
                    await self._add(old.popitem()[1])
        return unreadable

    async def _add(self, group: FileGroup) -> None:
        key = group.start >> self._shift
        if (other := self._groups.get(key)) is not None:
            # An earlier index may still use both summaries.
            contents = Contents()
            contents.add(other.contents)
            contents.add(group.contents)
            if any(
                e.contents.partition_bytes is None and e.contents.partitions for e in (other, group)
            ):
                contents.partition_bytes = None
            group = FileGroup(other.files + group.files, contents)
            self.memory_bytes -= other.contents.memory_bytes
        self._groups[key] = group
        self.memory_bytes += group.contents.memory_bytes
        await self._pace(group)

    async def _pace(self, group: FileGroup) -> None:
        if self._pacer.is_due(0, len(group.contents.streams)):
            await asyncio.sleep(0)

"""The index from each stream to its files: a tree of summaries, in bounded memory.

Each group summarizes the groups below it. A commit changes only the groups above its files, and a
query descends only into those that one of its offsets divides.

A summary for each file would grow with the product of files and streams. Beyond its limit, the
index merges the summaries of neighbouring files. Their own summaries are read again when needed.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from corfu.types import Offset

from .catalog import Catalog
from .data_file import Contents
from .file_tree import FileTree
from .manifest import DataFile
from .pacer import Pacer
from .store import FileError

_LEVEL_BITS = 3
"""A group has up to eight parts."""


class DeadBytes(NamedTuple):
    """The size of a file's deleted records and of all its records, and whether any is kept."""

    file: DataFile
    dead: int
    total: int
    has_kept: bool


class DeadSummary(NamedTuple):
    """The deleted records of a group.

    Attributes:
        dead: Their size.
        share_max: Their highest share of any file. It is infinite if a file has no kept record.
        files: For a leaf, the files that have any.
        parts: Otherwise, the summary of each part.
        is_complete: Whether all necessary files could be read.
    """

    dead: int = 0
    share_max: float = 0.0
    files: Sequence[DeadBytes] = ()
    parts: Sequence[DeadSummary] = ()
    is_complete: bool = True


class FileGroup(Struct, eq=False):
    """The files whose starts differ from `key` only in the lowest `shift` bits.

    Attributes:
        contents: What they hold together.
        files: The files of a leaf. In most archives, it has a single one.
        parts: The groups below any other group, in log order.
        parts_bytes: The estimated memory of all those.
        dead: A cached result, with the sums of the starts and cutoffs that it is valid for.
    """

    contents: Contents
    files: tuple[DataFile, ...] = ()
    key: int = 0
    shift: int = 0
    parts: tuple[FileGroup, ...] = ()
    parts_bytes: int = 0
    dead: tuple[object, DeadSummary] | None = None

    @property
    def start(self) -> Offset:
        """The first offset with a row."""
        return self.contents.first

    @property
    def memory_bytes(self) -> int:
        """The estimated memory of the group and those below it."""
        return self.contents.memory_bytes + self.parts_bytes

    def leaves(self) -> Iterator[FileGroup]:
        """Yield the groups that have files."""
        if self.files:
            yield self
        for part in self.parts:
            yield from part.leaves()

    def split_at(self, starts: Sequence[int]) -> Iterator[FileGroup]:
        """Yield the leaves for these sorted starts, and the largest groups between them."""
        prefix = self.key >> self.shift
        at = bisect_left(starts, prefix << self.shift)
        if self.parts and at < len(starts) and starts[at] >> self.shift == prefix:
            for part in self.parts:
                yield from part.split_at(starts)
        elif self.parts or self.files:
            yield self


class StreamIndex(Struct, frozen=True):
    """The group of all files, except the `unreadable` ones, whose summaries could not be read."""

    root: FileGroup
    unreadable: Mapping[DataFile, FileError]


class Indexer:
    """Keeps the index up to date. It needs at most `bytes_max`, or one range for each stream.

    Attributes:
        catalog: Reads the files.
    """

    def __init__(self, catalog: Catalog, bytes_max: int) -> None:
        self.catalog = catalog
        self._bytes_max = bytes_max
        self._shift = 0
        """The `FileGroup.shift` of the leaves."""
        self._files = FileTree()
        self._index = StreamIndex(FileGroup(Contents()), {})
        self._lock = asyncio.Lock()

    async def index(self, files: FileTree) -> StreamIndex:
        """Return the index of these files. Only groups that have changed are built again."""
        async with self._lock:
            added, removed = files.changes_since(self._files)
            gone = set(removed)
            added += [file for file in self._index.unreadable if file not in gone]
            if added or removed:
                builder, unreadable = _IndexBuilder(self._shift, self._bytes_max), {}
                for group in self._index.root.split_at(sorted(f.start for f in added + removed)):
                    if gone.isdisjoint(group.files):
                        await builder.add(group)
                    else:
                        added += [file for file in group.files if file not in gone]
                async for file, found in self.catalog.summaries(added):
                    if isinstance(found, FileError):
                        unreadable[file] = found
                    else:
                        await builder.add_file(file, found)
                self._index = StreamIndex(await builder.finish(), unreadable)
                self._shift = builder.shift
            self._files = files
            return self._index


class _IndexBuilder:
    """Builds a tree from new files, and from groups of the previous tree, which stays valid."""

    def __init__(self, shift: int, bytes_max: int) -> None:
        self.shift = shift
        self._bytes, self._bytes_max = 0, bytes_max
        self._groups: dict[int, FileGroup] = {}
        self._pacer = Pacer()

    async def add(self, group: FileGroup) -> None:
        key = group.key >> self.shift
        if (other := self._groups.get(key)) is not None:
            assert not other.parts + group.parts, "only leaves overlap"
            contents = await self._sum([other, group])
            group = FileGroup(contents, other.files + group.files, group.key, self.shift)
            self._bytes -= other.memory_bytes
        self._groups[key] = group
        self._bytes += group.memory_bytes
        await self._pace(group)

    async def add_file(self, file: DataFile, contents: Contents) -> None:
        await self.add(FileGroup(contents, (file,), file.start, self.shift))
        while self._bytes > self._bytes_max and len(self._groups) > 1:
            await self._merge_leaves()

    async def finish(self) -> FileGroup:
        while self._groups:
            root = await self._join([self._groups[key] for key in sorted(self._groups)])
            if root.memory_bytes <= self._bytes_max or not root.parts:
                return root
            await self._merge_leaves()
        return FileGroup(Contents())

    async def _merge_leaves(self) -> None:
        """Widen the range of each leaf, so that at least two of them merge."""
        leaves = [leaf for key in sorted(self._groups) for leaf in self._groups[key].leaves()]
        self.shift = min((a.key ^ b.key).bit_length() for a, b in pairwise(leaves))
        self._groups, self._bytes = {}, 0
        while leaves:
            await self.add(replace(leaves.pop(), shift=self.shift))

    async def _join(self, groups: Sequence[FileGroup]) -> FileGroup:
        if len(groups) == 1:
            return groups[0]
        # Levels are counted from the leaves, so that the groups directly above them are full.
        highest = (groups[0].key ^ groups[-1].key).bit_length() - 1
        shift = highest - (highest - self.shift) % _LEVEL_BITS
        parts = [await self._join(list(e)) for _, e in groupby(groups, lambda e: e.key >> shift)]
        size = sum(part.memory_bytes for part in parts)
        return FileGroup(
            await self._sum(parts), (), parts[0].key, shift + _LEVEL_BITS, tuple(parts), size
        )

    async def _sum(self, groups: Sequence[FileGroup]) -> Contents:
        contents = Contents()
        for group in groups:
            contents.add(group.contents)
            await self._pace(group)
        if any(e.contents.partition_bytes is None and e.contents.partitions for e in groups):
            contents.partition_bytes = None
        return contents

    async def _pace(self, group: FileGroup) -> None:
        if self._pacer.is_due(0, len(group.contents.streams) + len(group.contents.partitions)):
            await asyncio.sleep(0)

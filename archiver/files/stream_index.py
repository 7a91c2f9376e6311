"""The index from each stream to its files: a tree of summaries, in bounded memory.

Each group summarizes the groups below it. A commit changes only the groups above its files, and a
query descends only into those that one of its offsets divides.

A summary for each file would grow with the product of files and streams. Beyond its limit, the
tree's leaves have several files each. The levels below them are computed when they are needed, and
cached, because retention and cuts keep returning to the same few places in the log.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import aclosing
from itertools import groupby, pairwise
from typing import NamedTuple, TypeVar

from msgspec import Struct
from msgspec.structs import replace
from xxhash import xxh3_128_digest

from corfu.archiver.stores.pacer import Pacer
from corfu.archiver.stores.store import FileError
from corfu.messages import UNKNOWN_STREAM
from corfu.types import StreamId

from .catalog import FOOTER_COST, Catalog, LruCache
from .data_file import Contents
from .file_tree import FileTree
from .manifest import DataFile

K = TypeVar("K")
R = TypeVar("R", bound=Struct)

_CURSOR_FOOTER_BYTES = 32 << 20
"""The memory for the footers that one `IndexCursor` has indexed by stream."""

_LEVEL_BITS = 3
"""A group has up to eight parts."""


class DeadBytes(NamedTuple):
    """The size of a file's deleted records and of all its records, and whether any is kept."""

    file: DataFile
    dead: int
    total: int
    has_kept: bool

    @property
    def share(self) -> float:
        """The share of deleted records. It is infinite if no record is kept."""
        return self.dead / self.total if self.has_kept else math.inf


class DeadSummary(NamedTuple):
    """The deleted records of a group.

    Attributes:
        dead: Their size.
        share_max: The highest `DeadBytes.share` of any file.
        files: The sizes of each file that has any. Groups above the leaves leave this empty.
        is_complete: Whether all necessary files could be read.
    """

    dead: int = 0
    share_max: float = 0.0
    files: tuple[DeadBytes, ...] = ()
    is_complete: bool = True


class _Subrange(NamedTuple):
    """Some files of a leaf, as in a `FileGroup`, and a digest of their names."""

    files: tuple[DataFile, ...]
    shift: int
    digest: bytes


def _subranges(files: Sequence[DataFile]) -> list[_Subrange]:
    """Divide files by the highest bits in which their starts differ, or else one by one."""
    files = sorted(files, key=lambda file: file.start)
    bits = (files[0].start ^ files[-1].start).bit_length()
    shift = max(0, bits - 1) // _LEVEL_BITS * _LEVEL_BITS
    parts = [tuple(e) for _, e in groupby(files, lambda f: f.start >> shift if bits else f.name)]
    return [
        _Subrange(e, shift, xxh3_128_digest("".join(f.name for f in e).encode())) for e in parts
    ]


def _has_prefix(starts: Sequence[int], key: int, shift: int) -> bool:
    """Return True if one of these sorted starts differs from `key` only in `shift` low bits."""
    at = bisect_left(starts, key >> shift << shift)
    return at < len(starts) and starts[at] >> shift == key >> shift


def _share_ranges(total: dict[K, R], part: dict[K, R]) -> dict[K, R]:
    """Give `total` the ranges that only `part` has. Return the others, which remain to be added.

    Their counterparts in `total` are replaced with copies, because they may be shared.
    """
    copies = {key: replace(total[key]) for key in total.keys() & part.keys()}
    total.update(part)
    total.update(copies)
    return {key: part[key] for key in copies}


def _add_to(total: Contents, part: Contents) -> None:
    """Like `Contents.add`, but the sizes of partitions are unknown unless both have them.

    The result shares ranges with its parts, so only this function may change it.
    """
    is_unknown = any(each.partition_bytes is None and each.partitions for each in (total, part))
    common = replace(
        part,
        streams=_share_ranges(total.streams, part.streams),
        partitions=_share_ranges(total.partitions, part.partitions),
    )
    if part.partition_bytes is not None:
        total.partition_bytes = total.partition_bytes or {}
        common.partition_bytes = _share_ranges(total.partition_bytes, part.partition_bytes)
    if UNKNOWN_STREAM in part.streams:
        total.add_lost(part.lost_streams)
    total.add(common)
    if is_unknown:
        total.partition_bytes = None


async def _pace(pacer: Pacer, contents: Contents) -> None:
    if pacer.is_due(0, len(contents.streams) + len(contents.partitions)):
        await asyncio.sleep(0)


class FileGroup(Struct, eq=False):
    """The files whose starts differ from `key` only in the lowest `shift` bits.

    Attributes:
        contents: What they hold together.
        files: The files of a leaf. In most archives, it has a single one.
        parts: The groups below any other group, in log order.
        parts_bytes: The estimated memory of all those.
        dead: A cached result, with the sums of the starts and cutoffs that it is valid for.
        subranges: The cached division of `files`.
    """

    contents: Contents
    files: tuple[DataFile, ...] = ()
    key: int = 0
    shift: int = 0
    parts: tuple[FileGroup, ...] = ()
    parts_bytes: int = 0
    dead: tuple[object, DeadSummary] | None = None
    subranges: Sequence[_Subrange] = ()

    @property
    def is_file(self) -> bool:
        """Whether the group has exactly one file."""
        return len(self.files) == 1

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

    def groups_below(self, offset: int) -> Iterator[FileGroup]:
        """Yield the largest groups with only rows below an offset, and the leaves with some."""
        if self.parts and self.contents.first < offset <= self.contents.last:
            for part in self.parts:
                yield from part.groups_below(offset)
        elif self.contents.first < offset:
            yield self

    def split_at(self, starts: Sequence[int]) -> Iterator[FileGroup]:
        """Yield the leaves for these sorted starts, and the largest groups between them."""
        if self.parts and _has_prefix(starts, self.key, self.shift):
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

    The cache of the levels below the leaves takes half as much again. Neither limit includes
    the `DeadBytes` that are cached for each file with deleted records.

    Attributes:
        catalog: Reads the files.
    """

    def __init__(self, catalog: Catalog, bytes_max: int) -> None:
        self.catalog = catalog
        self._bytes_max = bytes_max
        self._below_leaves = LruCache[bytes, FileGroup](bytes_max // 2)
        self._pacer = Pacer()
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
                await self._update(added, gone)
            self._files = files
            return self._index

    async def _update(self, added: Sequence[DataFile], gone: set[DataFile]) -> None:
        shift, unreadable = self._shift, dict[DataFile, FileError]()
        builder, new = _IndexBuilder(shift, self._bytes_max), dict[int, list[DataFile]]()
        for file in added:
            new.setdefault(file.start >> shift, []).append(file)
        starts = sorted(file.start for file in (*added, *gone))
        for group in self._index.root.split_at(starts):
            if group.parts or not _has_prefix(starts, group.key, shift):
                await builder.add(group)
                continue
            files = [f for f in group.files if f not in gone] + new.pop(group.key >> shift, [])
            contents = await self._sum_of_parts(files, starts, unreadable)
            if readable := tuple(file for file in files if file not in unreadable):
                await builder.add(FileGroup(contents, readable, group.key, shift))
        async for file, found in self.catalog.summaries([f for e in new.values() for f in e]):
            if isinstance(found, FileError):
                unreadable[file] = found
            else:
                await builder.add_file(file, found)
        self._index = StreamIndex(await builder.finish(), unreadable)
        self._shift = builder.shift

    async def parts_of(
        self, group: FileGroup, failures: dict[DataFile, FileError]
    ) -> Sequence[FileGroup]:
        """Divide a group of several files, in log order. Unreadable files go to `failures`."""
        assert not group.is_file
        if not group.files:
            return group.parts
        group.subranges = group.subranges or _subranges(group.files)
        return [part async for part in self._groups_of(group.subranges, (), failures) if part.files]

    async def cached_parts_or_files(
        self, group: FileGroup, failures: dict[DataFile, FileError]
    ) -> AsyncIterator[FileGroup]:
        """Yield the parts of a group that are in memory, and then each file of the other parts.

        A query that may need all files uses this. `parts_of` would read them again at each level.
        """
        assert not group.is_file
        parts, files = list(group.parts), list[DataFile]()
        if group.files:
            group.subranges = group.subranges or _subranges(group.files)
        for each in group.subranges:
            if (part := self._below_leaves.get(each.digest)) is None:
                files += each.files
            else:
                parts.append(part)
        for part in parts:
            yield part
        async for part in self.single_files(files, failures):
            yield part

    async def single_files(
        self, files: Sequence[DataFile], failures: dict[DataFile, FileError]
    ) -> AsyncIterator[FileGroup]:
        """Yield a group for each readable file. Footers are read concurrently."""
        async for file, found in self.catalog.summaries(files):
            if isinstance(found, FileError):
                failures[file] = found
            else:
                yield FileGroup(found, (file,))
                await _pace(self._pacer, found)

    async def _sum_of_parts(
        self, files: Sequence[DataFile], changed: Sequence[int], failures: dict[DataFile, FileError]
    ) -> Contents:
        total = Contents()
        async for part in self._groups_of(_subranges(files) if files else (), changed, failures):
            _add_to(total, part.contents)
            await _pace(self._pacer, total)
        return total

    async def _groups_of(
        self,
        subranges: Sequence[_Subrange],
        changed: Sequence[int],
        failures: dict[DataFile, FileError],
    ) -> AsyncIterator[FileGroup]:
        """Summarize each subrange. If it has one of the `changed` starts, use its parts.

        The footers of all other subranges that are not cached are read concurrently.
        """

        def uses_parts(each: _Subrange) -> bool:
            return len(each.files) > 1 and _has_prefix(changed, each.files[0].start, each.shift)

        cached = [(each, self._below_leaves.get(each.digest)) for each in subranges]
        unread = [f for e, group in cached if group is None and not uses_parts(e) for f in e.files]
        async with aclosing(self.catalog.summaries(unread)) as summaries:
            for each, group in cached:
                if group is not None:
                    yield group
                    continue
                files, failed = each.files, dict[DataFile, FileError]()
                if uses_parts(each):
                    total = await self._sum_of_parts(files, changed, failed)
                else:
                    total = await self._sum_of_next(summaries, len(files), failed)
                failures.update(failed)
                part = FileGroup(total, tuple(file for file in files if file not in failed))
                # The catalog caches the summaries of single files.
                if len(files) > 1 and not failed:
                    self._below_leaves.put(each.digest, part, total.memory_bytes + 16 * len(files))
                yield part

    async def _sum_of_next(
        self,
        summaries: AsyncIterator[tuple[DataFile, Contents | FileError]],
        count: int,
        failures: dict[DataFile, FileError],
    ) -> Contents:
        total = Contents()
        for _ in range(count):
            file, found = await anext(summaries)
            if isinstance(found, FileError):
                failures[file] = found
            elif count == 1:
                return found
            else:
                _add_to(total, found)
                await _pace(self._pacer, found)
        return total


class IndexCursor:
    """Divides groups for a series of queries, and keeps the latest path below a leaf.

    Queries for different streams and partitions mostly follow the same path, which may not fit
    into the cache. Keeping it takes no more memory than the query that followed it.

    Attributes:
        catalog: Reads the files.
    """

    def __init__(self, indexer: Indexer, failures: dict[DataFile, FileError]) -> None:
        self._indexer, self.catalog = indexer, indexer.catalog
        self._failures = failures
        self._path: list[tuple[FileGroup, Sequence[FileGroup]]] = []
        self._footers = LruCache[str, dict[StreamId, dict[int, Contents]]](_CURSOR_FOOTER_BYTES)

    async def blocks_of(self, file: DataFile, stream: StreamId) -> Mapping[int, Contents]:
        """Return a stream's blocks in a file, by their number; none if the file is unreadable."""
        if (by_stream := self._footers.get(file.name)) is None:
            try:
                blocks = await self.catalog.blocks(file)
            except FileError as error:
                self._failures[file] = error
                return {}
            by_stream, pacer = {}, Pacer()
            for number, block in enumerate(blocks):
                for each in block.contents.streams:
                    by_stream.setdefault(each, {})[number] = block.contents
                await _pace(pacer, block.contents)
            size = FOOTER_COST * (file.stored.size - file.footer_at)
            self._footers.put(file.name, by_stream, size)
        return by_stream.get(stream, {})

    async def parts_of(self, group: FileGroup) -> Sequence[FileGroup]:
        """See `Indexer.parts_of`."""
        if not group.files:
            return group.parts
        for divided, parts in self._path:
            if divided is group:
                return parts
        while self._path and group not in self._path[-1][1]:
            self._path.pop()
        parts = await self._indexer.parts_of(group, self._failures)
        self._path.append((group, parts))
        return parts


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
        await _pace(self._pacer, group.contents)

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
            _add_to(contents, group.contents)
            await _pace(self._pacer, group.contents)
        return contents

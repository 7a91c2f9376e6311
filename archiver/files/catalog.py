"""Reads data files through caches, and merges their blocks into log order."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import contextmanager, suppress
from functools import partial
from typing import Generic, Protocol, TypeVar

from msgspec import Struct

from corfu.archiver.stores.pacer import Pacer
from corfu.archiver.stores.settings import ArchiverSettings
from corfu.archiver.stores.store import BadFileError, FileError, StoreError
from corfu.archiver.stores.transfer_size import TransferSize
from corfu.types import OFFSET_MAX, Offset, StreamId

from .data_file import (
    BlockRows,
    Contents,
    DataBlock,
    PartitionBytes,
    RowRun,
    decode_footer,
    decode_summary,
)
from .decoded_block import DecodedBlock
from .file_tree import FileTree, overlapping
from .manifest import DataFile, Manifest, PartitionKey, is_placeholder, placeholder_error
from .outline import Outline

K = TypeVar("K")
V = TypeVar("V")

READ_BYTES = 4 << 20
"""Adjacent blocks are read together, up to this size. An object store has a high latency."""

FOOTER_COST = 12
"""The memory of a decoded footer, in multiples of its stored size."""

_BEGINNING = Offset(0)

Wants = Callable[[Contents], bool]
"""Returns True if a file or block may have a wanted row."""


Needs = Callable[[DataFile, Outline], bool]
"""Returns True if a file may have a wanted row. Other files are not opened."""

RowSelection = Mapping[int, Collection[Offset] | None]
"""The offsets of a file's wanted rows, by the number of their block. None stands for all rows."""

REQUESTS_IN_FLIGHT_MAX = 32

_PREFETCH_S = 0.15
"""A prefetch starts no further requests after this long."""

_UNKNOWN_FILES_MAX = 16
"""A prefetch reads at most this many footers of files whose summaries are not in memory."""

_UNUSED_MANIFESTS_MAX = 1000
"""A list of some streams' files keeps its manifest in memory, so it expires if it is not used."""


class FileReader(Protocol):
    """Reads ranges of files."""

    async def get(self, name: str, position: int, length: int) -> bytes:
        """See `ArchiveStore`."""
        ...


class _WantedBlock(Struct, gc=False):
    """The block `wanted[number]` of a file, its key in the cache, and its wanted offsets.

    `footer_index` is its number among all blocks of the file.
    """

    file: DataFile
    wanted: Sequence[DataBlock]
    number: int
    key: tuple[str, int]
    offsets: Collection[Offset] | None = None
    footer_index: int = 0

    @property
    def block(self) -> DataBlock:
        return self.wanted[self.number]


class _StreamFiles(Struct, frozen=True):
    """The files of some streams, among all those of the manifest `number`."""

    number: int
    listed: FileTree
    own: FileTree


class LruCache(Generic[K, V]):
    """A cache that drops its least recently used items beyond a size in bytes."""

    def __init__(self, bytes_max: int) -> None:
        self._items: OrderedDict[K, tuple[V, int]] = OrderedDict()
        self._bytes, self._bytes_max = 0, bytes_max

    def get(self, key: K) -> V | None:
        """Return an item, or None."""
        if (item := self._items.get(key)) is None:
            return None
        self._items.move_to_end(key)
        return item[0]

    def drop(self, key: K) -> None:
        """Remove an item, if it exists."""
        if (item := self._items.pop(key, None)) is not None:
            self._bytes -= item[1]

    def drop_oldest_while(self, condition: Callable[[V], bool]) -> None:
        """Remove the least recently used item for as long as it meets a condition."""
        while self._items and condition(next(iter(self._items.values()))[0]):
            self.drop(next(iter(self._items)))

    def put(self, key: K, value: V, size: int) -> None:
        """Add or replace an item that takes `size` bytes."""
        self.drop(key)
        self._bytes += size
        self._items[key] = value, size
        # The newest item stays even if it is too large, or each page would decode a footer again.
        while self._bytes > self._bytes_max and len(self._items) > 1:
            self._bytes -= self._items.popitem(last=False)[1][1]


class Caches:
    """What an archiver keeps in memory of its files. Its catalogs share this.

    Attributes:
        outlines: The outlines that the manifest lacks, by file name, as far as they were read.
        bytes_read: The number of bytes that were read from the store.
    """

    def __init__(self, settings: ArchiverSettings) -> None:
        self.settings = settings
        self.summaries = LruCache[str, Contents](settings.summary_bytes // 2)
        self.footers = LruCache[str, list[DataBlock]](settings.cache_bytes // 2)
        self.blocks = LruCache[tuple[str, int], bytes | BlockRows](settings.cache_bytes)
        self.decoded = LruCache[tuple[str, int], DecodedBlock](settings.cache_bytes // 4)
        self.outlines: dict[str, Outline] = {}
        self.bytes_read = 0
        self.measured = LruCache[tuple[str, StreamId], dict[PartitionKey, PartitionBytes]](
            settings.cache_bytes
        )
        """The sizes of a topic's partitions in each file whose footer lacks them."""
        self.stream_files = LruCache[tuple[StreamId, ...], _StreamFiles](settings.cache_bytes // 8)

    def on_manifest(self, number: int, removed: Iterable[DataFile]) -> None:
        """Forget what only earlier manifests needed."""
        self.stream_files.drop_oldest_while(lambda e: e.number < number - _UNUSED_MANIFESTS_MAX)
        for file in removed:
            self.outlines.pop(file.name, None)
            for block in self.footers.get(file.name) or ():
                self.blocks.drop((file.name, block.position))
                self.decoded.drop((file.name, block.position))
            self.footers.drop(file.name)
            self.summaries.drop(file.name)


class Catalog:
    """The readable form of a store's data files. Every read may raise StoreError."""

    def __init__(
        self, store: FileReader, caches: Caches, on_damage: Callable[[BadFileError], None]
    ) -> None:
        self._store = store
        self._on_damage = on_damage
        self._transfer = TransferSize(min(READ_BYTES, caches.settings.cache_bytes // 8))
        self._caches = caches
        self._footers, self._blocks = caches.footers, caches.blocks
        self.measured, self.decoded = caches.measured, caches.decoded

    def known_outline(self, file: DataFile) -> Outline | None:
        """Return a file's outline, if that needs no request to the store."""
        return file.outline or self._caches.outlines.get(file.name)

    def may_affect(self, file: DataFile, stream: StreamId) -> bool:
        """Return False if it is known that a stream's readers do not need a file."""
        return (outline := self.known_outline(file)) is None or outline.affects([stream])

    def files_of(self, manifest: Manifest, streams: tuple[StreamId, ...]) -> FileTree:
        """Return the files of a manifest that may affect a reader of these streams."""
        cache, known = self._caches.stream_files, self.known_outline
        old = cache.get(streams) or _StreamFiles(0, FileTree(), FileTree())
        if old.listed is manifest.files:
            return old.own
        added, removed = manifest.files.changes_since(old.listed)
        added = [file for file in added if (own := known(file)) is None or own.affects(streams)]
        files = old.own.edited(added, removed)
        size = 1000 + 40 * len(streams) + 16 * len(files)
        cache.put(streams, _StreamFiles(manifest.number, manifest.files, files), size)
        return files

    async def outline(self, file: DataFile) -> Outline:
        """Return a file's outline. It comes from the footer if the manifest has none."""
        if self.known_outline(file) is None:
            await self.summary(file)
        return file.outline or self._caches.outlines[file.name]

    def _known_summary(self, file: DataFile) -> Contents | None:
        if (outline := self.known_outline(file)) is None:
            return None
        if outline.summary:
            return decode_summary(outline.summary)
        return self._caches.summaries.get(file.name)

    async def summary(self, file: DataFile) -> Contents:
        """Return what a file holds."""
        if (found := self._known_summary(file)) is None:
            found, pacer, caches = Contents(), Pacer(), self._caches
            for block in await self.blocks(file):
                found.add(block.contents)
                if pacer.is_due(0, len(block.contents.streams)):
                    await asyncio.sleep(0)
            caches.summaries.put(file.name, found, found.memory_bytes)
            if self.known_outline(file) is None:
                caches.outlines[file.name] = found.outline(caches.settings.inline_summary_bytes)
        return found

    async def summaries(
        self, files: Sequence[DataFile]
    ) -> AsyncGenerator[tuple[DataFile, Contents | FileError], None]:
        """Yield each file with its summary or its failure. Footers are read concurrently."""

        async def read(file: DataFile) -> Contents | FileError:
            try:
                return await self.summary(file)
            except FileError as error:
                return error

        for batch in _batches(files):
            known = [self._known_summary(file) for file in batch]
            reads = [read(file) for file, each in zip(batch, known, strict=True) if each is None]
            results = iter(await asyncio.gather(*reads) if reads else ())
            for file, each in zip(batch, known, strict=True):
                yield file, each or next(results)

    async def blocks(self, file: DataFile) -> list[DataBlock]:
        """Return a file's blocks, in the order of their positions."""
        if (found := self._footers.get(file.name)) is None:
            length = file.stored.size - file.footer_at
            with self._reporting_damage():
                found = decode_footer(file, await self._get(file, file.footer_at, length))
            self._footers.put(file.name, found, FOOTER_COST * length)
        return found

    async def block_rows(
        self, file: DataFile, wanted: Sequence[DataBlock], number: int, ahead_bytes: int
    ) -> BlockRows:
        """Return the rows of the block `wanted[number]`, reading the following ones ahead."""
        key = file.name, wanted[number].position
        if isinstance(rows := self._blocks.get(key), BlockRows):
            return rows
        return await self._load(_WantedBlock(file, wanted, number, key), ahead_bytes)

    async def _load(self, item: _WantedBlock, ahead_bytes: int) -> BlockRows:
        """Verify and cache the rows of a block, reading the following ones ahead."""
        file, block = item.file, item.block
        with self._reporting_damage():
            data = self._blocks.get(item.key)
            if not isinstance(data, bytes):
                data = await self._read_ahead(item, min(ahead_bytes, self._transfer.size))
            # Drop the bytes first, so that a repaired file is read again.
            self._blocks.drop(item.key)
            rows = BlockRows(file.name, block, data)
        self._blocks.put(item.key, rows, block.length + 80 * len(rows.offsets))
        return rows

    async def _read_ahead(self, item: _WantedBlock, ahead_bytes: int) -> bytes:
        file, wanted, number = item.file, item.wanted, item.number
        adjacent = [first := wanted[number]]
        end = first.position + first.length
        for block in map(wanted.__getitem__, range(number + 1, len(wanted))):
            is_cached = self._blocks.get((file.name, block.position)) is not None
            if is_cached or block.position != end or end - first.position >= ahead_bytes:
                break
            adjacent.append(block)
            end += block.length
        data = await self._get(file, first.position, end - first.position)
        for block in adjacent[1:]:
            at = block.position - first.position
            self._blocks.put(
                (file.name, block.position), data[at : at + block.length], block.length
            )
        return data[: first.length]

    async def _get(self, file: DataFile, position: int, length: int) -> bytes:
        if is_placeholder(file.stored):
            raise placeholder_error(file.stored)
        self._caches.bytes_read += length
        began = (loop := asyncio.get_running_loop()).time()
        data = await self._store.get(file.name, position, length)
        self._transfer.record(length, loop.time() - began)
        return data

    @contextmanager
    def _reporting_damage(self) -> Iterator[None]:
        try:
            yield
        except BadFileError as error:
            self._on_damage(error)
            raise

    async def runs(
        self,
        files: Iterable[DataFile],
        wants: Wants,
        start: Offset = _BEGINNING,
        end: Offset = OFFSET_MAX,
        *,
        needs: Needs | None = None,
        ahead_bytes: int = READ_BYTES,
        selections: Mapping[str, RowSelection] | None = None,
    ) -> AsyncGenerator[RowRun, None]:
        """Yield the rows in `[start, end)` of the wanted blocks, in log order.

        A file or block is read only when the scan reaches its first offset. A short scan must limit
        `ahead_bytes`, or many of them would evict each other's blocks before they are used.
        `selections` restricts some files, by name, to some of their rows.
        """
        numbers, pacer = itertools.count(), Pacer()
        heap: list[tuple[Offset, int, DataFile | _WantedBlock | RowRun]] = []
        unopened = overlapping(files, start, end)

        def push_next_file() -> None:
            if (file := next(unopened, None)) is not None:
                heapq.heappush(heap, (file.start, -1, file))

        push_next_file()
        while heap:
            item, size, items = heapq.heappop(heap)[2], 0, 1
            if isinstance(item, DataFile):
                push_next_file()
                is_needed = needs is None or needs(item, await self.outline(item))
                selection = selections.get(item.name) if selections else None
                if is_needed:
                    for found in await self._wanted_blocks(item, wants, start, end, selection):
                        heapq.heappush(heap, (found.block.contents.first, next(numbers), found))
                        items += 1
            else:
                if isinstance(item, _WantedBlock):
                    if not isinstance(rows := self._blocks.get(item.key), BlockRows):
                        rows = await self._load(item, ahead_bytes)
                    rows = rows if item.offsets is None else rows.only(item.offsets)
                    first, last = bisect_left(rows.offsets, start), bisect_left(rows.offsets, end)
                else:
                    # Take the rows up to the next item. One is due even if that has its offset.
                    rows, last, until = item.block, item.end, heap[0][0] if heap else end
                    first = bisect_left(rows.offsets, until, item.first + 1, last)
                    yield RowRun(rows, item.first, first)
                    size, items = rows.bounds[first] - rows.bounds[item.first], first - item.first
                if first < last:
                    rest = RowRun(rows, first, last)
                    heapq.heappush(heap, (rows.offsets[first], next(numbers), rest))
            if pacer.is_due(size, items):
                await asyncio.sleep(0)

    async def _wanted_blocks(
        self, file: DataFile, wants: Wants, start: Offset, end: Offset, rows: RowSelection | None
    ) -> list[_WantedBlock]:
        if rows is None and not wants(await self.summary(file)):
            return []
        blocks = await self.blocks(file)
        numbers = [
            n
            for n in (range(len(blocks)) if rows is None else sorted(rows))
            if (each := blocks[n].contents).first < end and start <= each.last and wants(each)
        ]
        wanted = [blocks[n] for n in numbers]
        return [
            _WantedBlock(
                file, wanted, at, (file.name, blocks[n].position), rows[n] if rows else None, n
            )
            for at, n in enumerate(numbers)
        ]

    # Prefetching. Without it, a read of a few rows in many files would wait for each in turn.

    def sparse_files(
        self, files: Iterable[DataFile], streams: Collection[StreamId], bytes_max: int
    ) -> list[DataFile]:
        """Return the first files, as far as their records of some streams fit in `bytes_max`."""
        found, size = [], 0
        for file in itertools.islice(files, REQUESTS_IN_FLIGHT_MAX):
            if (summary := self._known_summary(file)) is None:
                size += 1 + bytes_max // _UNKNOWN_FILES_MAX
            else:
                size += sum(each.size for each in map(summary.streams.get, streams) if each)
            if size > bytes_max:
                break
            found.append(file)
        return found

    async def prefetch(
        self,
        files: Sequence[DataFile],
        wants: Wants,
        start: Offset,
        end: Offset,
        selections: Mapping[str, RowSelection],
    ) -> Mapping[str, RowSelection]:
        """Read the first footers and blocks that `runs` will need, concurrently.

        Returns `selections` with the wanted blocks of those files, so that `runs` does not search
        their footers again. Failures are left for `runs` to report.
        """
        selections = dict(selections)
        cache_bytes, blocks = self._caches.settings.cache_bytes, list[_WantedBlock]()
        footers = [
            (file.stored.size - file.footer_at, partial(self.blocks, file))
            for file in files
            if self._footers.get(file.name) is None
        ]
        await self._read_concurrently(footers, cache_bytes // (8 * FOOTER_COST))
        for file in files:
            if self._footers.get(file.name) is None or len(blocks) >= REQUESTS_IN_FLIGHT_MAX:
                break
            own = await self._wanted_blocks(file, wants, start, end, selections.get(file.name))
            selections[file.name] = {each.footer_index: each.offsets for each in own}
            blocks += own
        blocks.sort(key=lambda each: each.block.contents.first)
        loads = [
            (each.block.length, partial(self._load, each, 0))
            for each in blocks[:REQUESTS_IN_FLIGHT_MAX]
            if self._blocks.get(each.key) is None
        ]
        await self._read_concurrently(loads, cache_bytes // 16)
        return selections

    async def _read_concurrently(
        self, reads: Sequence[tuple[int, Callable[[], Awaitable[object]]]], bytes_max: int
    ) -> None:
        """Run reads of given sizes, up to `bytes_max`, in batches that suit the link's speed."""

        async def run(read: Callable[[], Awaitable[object]]) -> None:
            # The scan repeats a failed read when it needs the data, and reports the error then.
            with suppress(StoreError):
                await read()

        now, waiting = asyncio.get_running_loop().time, deque(reads)
        until = now() + _PREFETCH_S
        while len(waiting) > 1 and bytes_max > 0 and (began := now()) < until:
            batch, size = [], 0
            while waiting and size < max(1, min(bytes_max, self._transfer.size)):
                length, read = waiting.popleft()
                batch.append(run(read))
                size += length
            await asyncio.gather(*batch)
            self._transfer.record(size, now() - began)
            bytes_max -= size


def _batches(files: Sequence[DataFile]) -> Iterator[Sequence[DataFile]]:
    """Divide files into batches whose footers are few and small enough to be read together."""
    first = size = 0
    for end, file in enumerate(files, 1):
        size += file.stored.size - file.footer_at
        if end in (first + REQUESTS_IN_FLIGHT_MAX, len(files)) or size >= READ_BYTES // 2:
            yield files[first:end]
            first, size = end, 0

"""Reads data files through caches, and merges their blocks into log order."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Generic, NamedTuple, TypeVar

from corfu.types import OFFSET_MAX, Offset

from .data_file import Block, BlockRows, Contents, RowRun, decode_footer, summarize
from .manifest import DataFile
from .store import BadFileError, Store

K = TypeVar("K")
V = TypeVar("V")

_READ_BYTES = 4 << 20
"""Adjacent blocks are read together, up to this size. An object store has a high latency."""

_FOOTER_COST = 12
"""The memory of a decoded footer, in multiples of its stored size."""

_YIELD_BYTES, _RUN_COST_BYTES = 1 << 20, 4096
"""A scan lets other tasks run after this many bytes. Each run of rows counts as some more."""

_BEGINNING = Offset(0)

Wants = Callable[[Contents], bool]
"""Returns True if a file or block may have a wanted row."""


class _WantedBlock(NamedTuple):
    """The block `wanted[number]` of a file."""

    file: DataFile
    wanted: Sequence[Block]
    number: int


class _LruCache(Generic[K, V]):
    def __init__(self, bytes_max: int) -> None:
        self._items: OrderedDict[K, tuple[V, int]] = OrderedDict()
        self._bytes, self._bytes_max = 0, bytes_max

    def get(self, key: K) -> V | None:
        if (item := self._items.get(key)) is None:
            return None
        self._items.move_to_end(key)
        return item[0]

    def drop(self, key: K) -> None:
        if (item := self._items.pop(key, None)) is not None:
            self._bytes -= item[1]

    def put(self, key: K, value: V, size: int) -> None:
        self.drop(key)
        self._bytes += size
        self._items[key] = value, size
        while self._bytes > self._bytes_max:
            self._bytes -= self._items.popitem(last=False)[1][1]


class Catalog:
    """The readable form of a store's data files. Every read may raise StoreError.

    Attributes:
        bytes_read: The number of bytes that were read from the store.
    """

    def __init__(
        self, store: Store, cache_bytes: int, on_damage: Callable[[BadFileError], None]
    ) -> None:
        self._store = store
        self._on_damage = on_damage
        self._read_bytes = min(_READ_BYTES, cache_bytes // 8)
        self._summaries: dict[str, Contents] = {}
        self._footers = _LruCache[str, list[Block]](cache_bytes // 2)
        self._blocks = _LruCache[tuple[str, int], bytes | BlockRows](cache_bytes)
        self.bytes_read = 0

    def keep_only(self, files: Iterable[DataFile]) -> None:
        """Forget the summaries of all other files."""
        known = self._summaries
        self._summaries = {file.name: known[file.name] for file in files if file.name in known}

    async def summary(self, file: DataFile) -> Contents:
        """Return what a file holds. This stays in memory."""
        if (found := self._summaries.get(file.name)) is None:
            found = self._summaries[file.name] = summarize(await self.blocks(file))
        return found

    async def blocks(self, file: DataFile) -> list[Block]:
        """Return a file's blocks, in the order of their positions."""
        if (found := self._footers.get(file.name)) is None:
            length = file.stored.size - file.footer_at
            with self._reporting_damage():
                found = decode_footer(file, await self._get(file, file.footer_at, length))
            self._footers.put(file.name, found, _FOOTER_COST * length)
        return found

    async def rows_of(self, file: DataFile, wanted: Sequence[Block], number: int = 0) -> BlockRows:
        """Return the rows of the block `wanted[number]`, reading the following ones ahead."""
        block = wanted[number]
        with self._reporting_damage():
            found = self._blocks.get((file.name, block.position))
            if found is None:
                found = await self._read_ahead(file, wanted, number)
            if isinstance(found, bytes):
                # Drop the bytes first, so that a repaired file is read again.
                self._blocks.drop((file.name, block.position))
                found = BlockRows(file.name, block, found)
                cost = block.length + 80 * len(found.offsets)
                self._blocks.put((file.name, block.position), found, cost)
        return found

    async def _read_ahead(self, file: DataFile, wanted: Sequence[Block], number: int) -> bytes:
        adjacent = [first := wanted[number]]
        end = first.position + first.length
        for block in itertools.islice(wanted, number + 1, None):
            is_cached = self._blocks.get((file.name, block.position)) is not None
            if is_cached or block.position != end or end - first.position >= self._read_bytes:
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
        self.bytes_read += length
        return await self._store.get(file.name, position, length)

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
    ) -> AsyncGenerator[RowRun, None]:
        """Yield the rows in `[start, end)` of the wanted blocks, in log order.

        A file or block is read only when the scan reaches its first offset.
        """
        numbers, work = itertools.count(), 0
        heap: list[tuple[Offset, int, DataFile | _WantedBlock | RowRun]] = [
            (file.start, next(numbers), file)
            for file in files
            if file.start < end and start < file.end
        ]
        heapq.heapify(heap)
        while heap:
            item = heapq.heappop(heap)[2]
            if isinstance(item, DataFile):
                wanted = await self._wanted_blocks(item, wants, start, end)
                for number, block in enumerate(wanted):
                    found = _WantedBlock(item, wanted, number)
                    heapq.heappush(heap, (block.contents.first, next(numbers), found))
                continue
            if isinstance(item, _WantedBlock):
                rows = await self.rows_of(*item)
                run = RowRun(rows, bisect_left(rows.offsets, start), bisect_left(rows.offsets, end))
            else:
                # Take the rows up to the next item. The first is due even if that has its offset.
                until = heap[0][0] if heap else end
                stop = bisect_left(item.block.offsets, until, item.first + 1, item.end)
                yield (taken := item._replace(end=stop))
                run = item._replace(first=stop)
                if (work := work + _RUN_COST_BYTES + len(taken.data)) >= _YIELD_BYTES:
                    work = 0
                    await asyncio.sleep(0)
            if run.first < run.end:
                heapq.heappush(heap, (run.block.offsets[run.first], next(numbers), run))

    async def _wanted_blocks(
        self, file: DataFile, wants: Wants, start: Offset, end: Offset
    ) -> list[Block]:
        if not wants(await self.summary(file)):
            return []
        return [
            block
            for block in await self.blocks(file)
            if (each := block.contents).first < end and start <= each.last and wants(each)
        ]

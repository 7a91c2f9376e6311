"""Answers Kafka gateways: the batches of partitions, their starts, and searches by time.

All partitions of a query share one scan, because an entry may have a batch for each of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar

from corfu.archiver.files.catalog import Catalog
from corfu.archiver.files.data_file import BlockRows, Contents, PartitionRange
from corfu.archiver.files.decoded_block import DecodedBlock, decode_entries
from corfu.archiver.files.entries import KafkaEntry, UnreadableError
from corfu.archiver.files.manifest import DataFile, PartitionKey
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.pacer import Pacer
from corfu.archiver.stores.store import FileError, StoreError
from corfu.errors import CorfuError
from corfu.formats.archive_results import (
    ArchiveProblem,
    ArchiveResult,
    PartitionPage,
    PartitionResult,
    PartitionResults,
)
from corfu.formats.archived_entry import KafkaSpan
from corfu.formats.compression import EntryCodec
from corfu.formats.generations import stream_of
from corfu.messages import (
    PARTITIONS_PER_QUERY_MAX,
    PartitionRead,
    PartitionSeek,
    ReadPartition,
    ReadPartitions,
    SeekPartition,
    SeekPartitions,
)
from corfu.types import StreamId

from .block_search import needed_entries
from .partition_cursors import PageCursor, PartitionCursor, SeekCursor, StartCursor
from .reads import page_timer

_Cursor = TypeVar("_Cursor", bound=PartitionCursor)

_Cursors = Mapping[PartitionKey, PartitionCursor]

_AHEAD_BYTES = 32 << 10
"""The read-ahead of a search for each of its partitions, whose small blocks are adjacent."""

_FAILED_BLOCKS_MAX = 4
"""After this many failures, a query requests no further block of a file."""

_NO_BATCHES = memoryview(b"")


class PartitionReader:
    """Answers one query in one view.

    A partition that cannot be read gets an `ArchiveProblem`. If none can, the call raises
    StoreError or UnreadableError, so that the gateway asks another archiver.
    """

    def __init__(self, catalog: Catalog, codec: EntryCodec, view: ArchiveView) -> None:
        self._catalog = catalog
        self._codec = codec
        self._view = view
        self._pacer = Pacer()
        self._is_late = page_timer()
        self._begun: set[PartitionKey] = set()
        """The partitions that have got a block or an error. A late query finishes only these."""
        self._ahead_bytes = 0
        self._on_growth: Callable[[int], None] = lambda _: None

    async def answer(
        self, query: ReadPartition | ReadPartitions | SeekPartition | SeekPartitions, bytes_max: int
    ) -> ArchiveResult:
        """Return a query's result, with about `bytes_max` of batches at most."""
        if isinstance(query, ReadPartitions):
            return PartitionResults(await self._read(query.reads, bytes_max))
        if isinstance(query, SeekPartitions):
            return PartitionResults(await self._seek(query.seeks))
        key = query.generation, query.partition
        if isinstance(query, ReadPartition):
            read = PartitionRead(*key, query.start, query.end, query.bytes_max)
            (result,) = await self._read([read], bytes_max)
        else:
            (result,) = await self._seek([PartitionSeek(*key, query.start, query.time_ms)])
        assert result is not None
        return result

    async def _read(self, reads: Sequence[PartitionRead], bytes_max: int) -> list[PartitionResult]:
        """Return each partition's page, or None if the others have used up the bytes or time."""
        keys = _keys_of(reads)
        starts = await self._starts(keys)
        cursors = {
            key: PageCursor(read, self._view.cutoff_of(key), bytes_max)
            for key, read, start in zip(keys, reads, starts, strict=True)
            if read.bytes_max and isinstance(start, int) and start <= read.start
        }
        self._ahead_bytes = 2 * min(bytes_max, sum(read.bytes_max for read in reads))
        await self._fill_pages(list(cursors.values()), bytes_max)
        results: list[PartitionResult | CorfuError] = []
        size = 0
        for key, start in zip(keys, starts, strict=True):
            if not isinstance(start, int):
                results.append(start)
            elif (cursor := cursors.get(key)) is None:
                results.append(PartitionPage(start, 0, _NO_BATCHES))
            elif cursor.error is not None:
                results.append(cursor.error)
            else:
                # A closed cursor may still have replaced its batches by a much larger one.
                results.append(page := cursor.page(start) if size < 2 * bytes_max else None)
                size += len(page.all_batches()) if page else 0
        return _with_problems(results)

    async def _seek(self, seeks: Sequence[PartitionSeek]) -> list[PartitionResult]:
        """Return each partition's first record with at least a timestamp, or with the highest."""
        cursors = list(map(SeekCursor, seeks, map(self._view.cutoff_of, _keys_of(seeks))))
        highest = [each for each, seek in zip(cursors, seeks, strict=True) if seek.time_ms is None]
        self._ahead_bytes = _AHEAD_BYTES * len(cursors)
        await self._for_each_stream(self._expect_newest, highest)
        await self._scan(cursors)
        # A summary's timestamp is only a bound, because its record may have been removed.
        missed = [each for each in highest if each.found.time < each.time_ms_min]
        for cursor in missed:
            cursor.time_ms_min = 0
        await self._scan(missed, is_backward=True)
        return _with_problems([e.error or (None if e.is_postponed else e.found) for e in cursors])

    async def _starts(self, keys: Sequence[PartitionKey]) -> list[int | CorfuError | None]:
        """Return the Kafka offset after each partition's last deleted record, or else 0."""
        view, stored = self._view, self._view.manifest.partition_starts
        cursors = [
            StartCursor(key, cutoff, stored.get(key, 0))
            for key in keys
            if key not in view.found_starts and (cutoff := view.cutoff_of(key))
        ]
        self._ahead_bytes = _AHEAD_BYTES * len(cursors)
        await self._scan(cursors, is_backward=True)
        unknown = {each.key: each.error for each in cursors if each.error or each.is_postponed}
        view.found_starts |= {e.key: e.start for e in cursors if e.start and e.key not in unknown}
        return [unknown.get(key, view.found_starts.get(key) or stored.get(key, 0)) for key in keys]

    async def _fill_pages(self, cursors: Sequence[PageCursor], bytes_left: int) -> None:
        is_late, unclosed = page_timer(), list(cursors)

        def on_growth(size: int) -> None:
            nonlocal bytes_left
            bytes_left -= size
            if bytes_left <= 0 or is_late():
                while unclosed:
                    unclosed.pop().close()

        self._on_growth = on_growth
        await self._for_each_stream(self._skip_earlier_files, cursors)
        await self._scan(cursors)

    def _in_time(self, cursors: Iterable[_Cursor]) -> dict[PartitionKey, _Cursor]:
        """Return the cursors that may make another request to the store, and postpone the rest."""
        is_late, admitted = bool(self._begun) and self._is_late(), {}
        for cursor in cursors:
            if is_late and cursor.key not in self._begun:
                cursor.postpone()
            else:
                admitted[cursor.key] = cursor
        return admitted

    def _fail(self, cursors: _Cursors, error: StoreError) -> None:
        self._begun.update(cursors)
        for cursor in cursors.values():
            cursor.fail(error)

    # Choosing the files.

    async def _for_each_stream(
        self, work: Callable[[StreamId, list[_Cursor]], Awaitable[None]], cursors: Sequence[_Cursor]
    ) -> None:
        for stream, own in _by_stream(cursors).items():
            if admitted := self._in_time(own):
                try:
                    await work(stream, list(admitted.values()))
                except StoreError as error:
                    self._fail(admitted, error)

    def _files_for(self, stream: StreamId, cursors: Sequence[PartitionCursor]) -> list[DataFile]:
        low, high = min(each.low for each in cursors), max(each.high for each in cursors)
        return list(self._catalog.files_of(self._view.manifest, (stream,)).overlapping(low, high))

    async def _ranges_in(self, file: DataFile) -> Mapping[PartitionKey, PartitionRange]:
        # If the scan needs an unreadable file, it fails there.
        with suppress(FileError):
            return (await self._catalog.summary(file)).partitions
        return {}

    async def _skip_earlier_files(self, stream: StreamId, cursors: list[PageCursor]) -> None:
        """Advance cursors to the files with their offsets, by a binary search that they share."""
        files = self._files_for(stream, cursors)
        searches = [(0, len(files), cursors)]
        while searches:
            low, high, absent = searches.pop()
            at = middle = (low + high) // 2
            earlier: list[PageCursor] = []
            while absent and at < high:
                ranges, later = await self._ranges_in(files[at]), []
                probed, absent = absent, []
                for cursor in probed:
                    if (found := ranges.get(cursor.key)) is None:
                        absent.append(cursor)
                    elif found.offset > cursor.offset:
                        earlier.append(cursor)
                    else:
                        cursor.low = max(cursor.low, files[at].start)
                        later.append(cursor)
                at += 1
                searches.append((at, high, later))
                await self._pace(len(probed))
            if low < middle and (earlier or absent):
                searches.append((low, middle, earlier + absent))

    async def _expect_newest(self, stream: StreamId, cursors: list[SeekCursor]) -> None:
        """Have searches for the highest timestamp skip all but the blocks that claim it."""
        for file in reversed(self._files_for(stream, cursors)):
            outline = self._catalog.known_outline(file)
            if outline is None or any(each.time_ms_min < outline.newest_ms for each in cursors):
                ranges = await self._ranges_in(file)
                for cursor in cursors:
                    if (found := ranges.get(cursor.key)) is not None:
                        cursor.time_ms_min = max(cursor.time_ms_min, found.newest_ms)
            await self._pace(len(cursors))

    # The scan.

    async def _scan(self, cursors: Sequence[PartitionCursor], *, is_backward: bool = False) -> None:
        """Give each cursor the spans that it wants. No block is read twice."""
        by_stream = _by_stream(cursors)
        files: dict[str, tuple[DataFile, list[StreamId]]] = {}
        for stream, own in by_stream.items():
            for file in self._files_for(stream, own):
                files.setdefault(file.name, (file, []))[1].append(stream)
                await self._pace(1)
        for file, streams in sorted(files.values(), key=lambda e: e[0].start, reverse=is_backward):
            outline, readers = self._catalog.known_outline(file), []
            for stream in streams if outline is None else filter(outline.has, streams):
                unfinished = [each for each in by_stream[stream] if file.start < each.high]
                if not is_backward:
                    by_stream[stream] = unfinished
                readers += [
                    each
                    for each in unfinished
                    if each.low < file.end and (not outline or each.wants_time(outline.newest_ms))
                ]
                await self._pace(len(unfinished))
            if admitted := self._in_time(readers):
                await self._scan_file(file, admitted)

    async def _scan_file(self, file: DataFile, cursors: _Cursors) -> None:
        catalog = self._catalog
        try:
            cursors = {each.key: each for each in _needing(cursors, await catalog.summary(file))}
            listed = await catalog.blocks(file) if cursors else []
        except StoreError as error:
            self._fail(cursors, error)
            return
        blocks = []
        keys = cursors.keys()
        listed = [each for each in listed if not keys.isdisjoint(each.contents.partitions.keys())]
        for block in listed:
            if any(_needing(cursors, block.contents)):
                blocks.append(block)
            await self._pace(min(len(cursors), len(block.contents.partitions)))
        errors: list[StoreError] = []
        for number, block in enumerate(blocks):
            await self._pace(min(len(cursors), len(block.contents.partitions)))
            own = self._in_time(_needing(cursors, block.contents))
            if len(errors) >= _FAILED_BLOCKS_MAX:
                self._fail(own, errors[-1])
            elif own:
                try:
                    rows = await catalog.block_rows(file, blocks, number, self._ahead_bytes)
                except StoreError as error:
                    errors.append(error)
                    self._fail(own, error)
                else:
                    self._begun.update(own)
                    await self._scan_block((file.name, block.position), rows, own)

    async def _scan_block(
        self, name: tuple[str, int], block: BlockRows, cursors: dict[PartitionKey, PartitionCursor]
    ) -> None:
        cache, own = self._catalog.decoded, list(cursors.values())
        is_fetch = isinstance(own[0], PageCursor)
        # Only a block's second fetch keeps entries, since a single pass would not use them again.
        decoded = cache.get(name) if is_fetch else None
        entries_from = partial(decoded.entries if decoded else decode_entries, block, self._codec)
        await self._scan_entries(needed_entries(block, entries_from, own), cursors)
        if is_fetch:
            decoded = decoded or DecodedBlock()
            cache.put(name, decoded, decoded.memory_bytes)

    async def _scan_entries(
        self, entries: Iterable[KafkaEntry], cursors: dict[PartitionKey, PartitionCursor]
    ) -> None:
        numbers = {partition for _, partition in cursors}
        for entry in entries:
            row, growth = entry.row, 0
            for span in row.details.spans:
                if span.partition not in numbers:
                    continue
                key = span.generation, span.partition
                if row.details.deltas is not None:
                    await self._build_batch(entry, span, cursors.get(key))
                if (cursor := cursors.get(key)) is None:
                    continue
                if row.offset >= cursor.high:
                    del cursors[cursor.key]
                elif cursor.low <= row.offset and cursor.wants(span):
                    growth += _add_span(cursor, entry, span)
                    if cost_us := entry.take_cost_us():
                        await self._pace(cost_us)
            if growth:
                self._on_growth(growth)
            if self._pacer.is_due(len(row.entry), len(row.details.spans)):
                await asyncio.sleep(0)
            if not cursors:
                return

    async def _build_batch(
        self, entry: KafkaEntry, span: KafkaSpan, cursor: PartitionCursor | None
    ) -> None:
        """Encode a batch with removed records in steps, if a fetch needs it."""
        if isinstance(cursor, PageCursor) and cursor.low <= entry.row.offset < cursor.high:
            # The cursor reports an unreadable batch.
            with suppress(UnreadableError):
                if cursor.wants(span):
                    await self._pacer.run(entry.build_batch(span))

    async def _pace(self, items: int) -> None:
        if self._pacer.is_due(0, items):
            await asyncio.sleep(0)


def _keys_of(queries: Sequence[PartitionRead | PartitionSeek]) -> list[PartitionKey]:
    keys = [(each.generation, each.partition) for each in queries]
    if len(keys) > PARTITIONS_PER_QUERY_MAX or len(set(keys)) < len(keys):
        raise StoreError(f"a query may name {PARTITIONS_PER_QUERY_MAX} partitions, each only once")
    return keys


def _by_stream(cursors: Iterable[_Cursor]) -> dict[StreamId, list[_Cursor]]:
    found: dict[StreamId, list[_Cursor]] = {}
    for cursor in cursors:
        found.setdefault(stream_of(cursor.key[0]), []).append(cursor)
    return found


def _add_span(cursor: PartitionCursor, entry: KafkaEntry, span: KafkaSpan) -> int:
    """Like `PartitionCursor.add`, but an unreadable entry fails the cursor."""
    try:
        return cursor.add(entry, span)
    except UnreadableError as error:
        cursor.fail(error)
        return 0


def _needing(cursors: _Cursors, contents: Contents) -> Iterator[PartitionCursor]:
    """Yield the cursors that need a file or block."""
    for key in cursors.keys() & contents.partitions.keys():
        if (cursor := cursors[key]).needs(contents):
            yield cursor


def _with_problems(results: Sequence[PartitionResult | CorfuError]) -> list[PartitionResult]:
    errors = [each for each in results if isinstance(each, CorfuError)]
    if errors and len(errors) == len(results):
        raise errors[0]
    return [ArchiveProblem(str(e)) if isinstance(e, CorfuError) else e for e in results]

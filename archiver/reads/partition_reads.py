"""Answers Kafka gateways: the batches of a partition, its start, and searches by time."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing

from corfu.archiver.files.catalog import READ_BYTES, Catalog
from corfu.archiver.files.data_file import Contents, PartitionRange
from corfu.archiver.files.entries import OpenEntry
from corfu.archiver.files.manifest import DataFile, PartitionKey
from corfu.archiver.files.outline import Outline
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.store import BadFileError, OfflineFileError
from corfu.formats.archive_results import FoundOffset, PartitionPage
from corfu.formats.archived_entry import KafkaSpan, Row
from corfu.formats.batch_search import TIME_MAX
from corfu.formats.compression import EntryCodec
from corfu.formats.generations import stream_of
from corfu.messages import ReadPartition, SeekPartition
from corfu.types import OFFSET_MAX, Offset

from .partition_page import PageBuilder
from .reads import page_timer

Wanted = Callable[[KafkaSpan | PartitionRange], bool]


class PartitionReader:
    """Reads one partition in one view. Every call may raise StoreError and UnreadableError."""

    def __init__(
        self, catalog: Catalog, codec: EntryCodec, view: ArchiveView, key: PartitionKey
    ) -> None:
        self._catalog = catalog
        self._codec = codec
        self._view = view
        self._key = key
        self._ahead_bytes = READ_BYTES
        self._stream = stream_of(key[0])
        self._stream_start = view.cutoff_of(key)
        self._files = catalog.files_of(view.manifest, (self._stream,))

    async def start(self) -> int:
        """Return the Kafka offset after the partition's last deleted record; 0 if there is none."""
        start = self._view.manifest.partition_starts.get(self._key, 0)
        # Kafka offsets rise with log offsets, so only the last deleted block needs to be read.
        after = Offset(0)
        for file in self._files.starting_below(self._stream_start):
            if file.end > after and await self._range_in(file) is not None:
                for block in await self._catalog.blocks(file):
                    found = block.contents.partitions.get(self._key)
                    if found is not None and block.contents.last < self._stream_start:
                        start, after = max(start, found.end), max(after, block.contents.first)
        known = start
        spans = self._spans(self._files, lambda each: each.end > known, after, self._stream_start)
        async with aclosing(spans):
            async for _, span in spans:
                start = max(start, span.end)
        return start

    async def _range_in(self, file: DataFile) -> PartitionRange | None:
        if not (await self._catalog.outline(file)).has(self._stream):
            return None
        return (await self._catalog.summary(file)).partitions.get(self._key)

    async def _files_from(self, offset: int) -> list[DataFile]:
        """Return the files that may have Kafka offsets from `offset` on, by a binary search."""
        files = [file for file in self._files if file.end > self._stream_start]
        low, high, after = 0, len(files), Offset(0)
        while low < high:
            at = middle = (low + high) // 2
            while at < high and (found := await self._probe(files[at])) is None:
                at += 1
            if found is not None and found.offset <= offset:
                low, after = at + 1, files[at].start
            else:
                high = middle
        return [file for file in files if file.end > after]

    async def _probe(self, file: DataFile) -> PartitionRange | None:
        try:
            return await self._range_in(file)
        except (BadFileError, OfflineFileError):
            # The search uses the next file. If the read needs this one, it fails there.
            return None

    def _newest_ms(self, file: DataFile) -> float:
        outline = self._catalog.known_outline(file)
        return math.inf if outline is None else outline.newest_ms

    async def read(self, query: ReadPartition, bytes_max: int) -> PartitionPage:
        """Return whole batches, from the one that has the query's start on."""
        self._ahead_bytes = 2 * bytes_max
        start, page = await self.start(), PageBuilder(query.start, bytes_max)
        is_late = page_timer()
        if not bytes_max or query.start < start:
            return page.finish(start)
        files = await self._files_from(query.start)
        async with aclosing(self._kept_spans(files, lambda each: each.end > query.start)) as spans:
            async for row, span in spans:
                if span.end > query.end or (page.size and is_late()):
                    break
                if not page.add(OpenEntry(row, self._codec).group_of(span)):
                    break
        return page.finish(start)

    async def seek(self, query: SeekPartition) -> FoundOffset:
        """Return the first record with at least a timestamp, or with the highest one."""
        found = FoundOffset(None, -1 if query.time_ms is None else query.time_ms - 1)

        def may_improve(each: KafkaSpan | PartitionRange) -> bool:
            return each.end > query.start and each.newest_ms > found.time

        if query.time_ms is None:
            found = await self._newest_of_best_block(query.start)
            if found.offset is None:
                found = FoundOffset(None, -1)
            else:
                # An earlier record may have the same timestamp, or a higher one.
                found = FoundOffset(None, found.time - 1)
        files = [file for file in self._files if self._newest_ms(file) > found.time]
        async with aclosing(self._kept_spans(files, may_improve)) as spans:
            async for row, span in spans:
                best = self._search(row, span, query.start, query.time_ms)
                if best is not None and best.time > found.time:
                    found = best
                    if query.time_ms is not None:
                        break
        return found

    async def _newest_of_best_block(self, start: int) -> FoundOffset:
        """Return a record with a high timestamp, so that a search can skip nearly all blocks."""
        bound = -1
        for file in sorted(self._files, key=self._newest_ms, reverse=True):
            if self._newest_ms(file) > bound and (found := await self._range_in(file)) is not None:
                bound = max(bound, found.newest_ms)
        files = [file for file in self._files if self._newest_ms(file) >= bound]
        spans = self._kept_spans(files, lambda each: each.end > start and each.newest_ms >= bound)
        async with aclosing(spans):
            async for row, span in spans:
                if (best := self._search(row, span, start, None)) is not None:
                    return best
        return FoundOffset(None)

    def _search(
        self, row: Row, span: KafkaSpan, start: int, time_ms: int | None
    ) -> FoundOffset | None:
        """Like `seek`, within a span. Returns None if the span has no such record."""
        group = OpenEntry(row, self._codec).group_of(span)
        deltas = group.deltas
        if (first := bisect_left(deltas, start - span.offset)) == len(deltas):
            return None
        number, found_ms = group.find_time(first, TIME_MAX if time_ms is None else time_ms)
        if time_ms is not None and found_ms < time_ms:
            return None
        return FoundOffset(span.offset + deltas[number], found_ms)

    def _kept_spans(
        self, files: Sequence[DataFile], is_wanted: Wanted
    ) -> AsyncGenerator[tuple[Row, KafkaSpan], None]:
        return self._spans(files, is_wanted, self._stream_start, OFFSET_MAX)

    async def _spans(
        self, files: Sequence[DataFile], is_wanted: Wanted, start: Offset, end: Offset
    ) -> AsyncGenerator[tuple[Row, KafkaSpan], None]:
        def wants(contents: Contents) -> bool:
            found = contents.partitions.get(self._key)
            return found is not None and is_wanted(found)

        def needs(_: DataFile, outline: Outline) -> bool:
            return outline.has(self._stream)

        runs = self._catalog.runs(
            files, wants, start, end, needs=needs, ahead_bytes=self._ahead_bytes
        )
        async with aclosing(runs):
            async for run in runs:
                for row in run.rows():
                    for span in row.details.spans:
                        if (span.generation, span.partition) == self._key and is_wanted(span):
                            yield row, span

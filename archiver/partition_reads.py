"""Answers Kafka gateways: the batches of a partition, its start, and searches by time."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from corfu.formats.archive_results import FoundOffset, PartitionPage
from corfu.formats.archived_entry import KafkaSpan, Row
from corfu.formats.batches import at_offset
from corfu.formats.compression import EntryCodec
from corfu.messages import ReadPartition, SeekPartition
from corfu.types import OFFSET_MAX, Offset

from .catalog import READ_BYTES, Catalog
from .data_file import Contents, PartitionRange
from .entries import OpenEntry
from .manifest import PartitionKey
from .reads import page_timer
from .view import ArchiveView

_BATCHES_MAX = 4096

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
        self._stream_start = view.cutoff_of(key)

    async def start(self) -> int:
        """Return the Kafka offset after the partition's last deleted record; 0 if there is none."""
        view, start = self._view, self._view.manifest.partition_starts.get(self._key, 0)
        # Only the last deleted block with the partition needs to be read.
        for file in view.manifest.files:
            if file.start >= self._stream_start:
                break
            if self._key in (await self._catalog.summary(file)).partitions:
                for block in await self._catalog.blocks(file):
                    found = block.contents.partitions.get(self._key)
                    if found is not None and block.contents.last < self._stream_start:
                        start = max(start, found.end)
        known = start
        spans = self._spans(lambda each: each.end > known, Offset(0), self._stream_start)
        async with aclosing(spans):
            async for _, span in spans:
                start = max(start, span.end)
        return start

    async def read(self, query: ReadPartition, bytes_max: int) -> PartitionPage:
        """Return whole batches, from the one that has the query's start on."""
        self._ahead_bytes = 2 * bytes_max
        start, reached, size = await self.start(), 0, 0
        parts: list[bytes | memoryview] = []
        is_late = page_timer()
        if not bytes_max or query.start < start:
            return PartitionPage(start, 0, memoryview(b""))
        async with aclosing(self._kept_spans(lambda each: each.end > query.start)) as spans:
            async for row, span in spans:
                if span.end > query.end or size >= bytes_max or len(parts) >= 2 * _BATCHES_MAX:
                    break
                if parts and is_late():
                    break
                batch = OpenEntry(row, self._codec).group_of(span).kafka_batch()
                if parts and size + len(batch) > bytes_max:
                    break
                parts += at_offset(batch, span.offset)
                size, reached = size + len(batch), span.end
        return PartitionPage(start, reached, memoryview(b"".join(parts)))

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
        async with aclosing(self._kept_spans(may_improve)) as spans:
            async for row, span in spans:
                for offset, time_ms in self._times(row, span, query.start):
                    if time_ms > found.time:
                        found = FoundOffset(offset, time_ms)
                        if query.time_ms is not None:
                            return found
        return found

    async def _newest_of_best_block(self, start: int) -> FoundOffset:
        """Return a record with a high timestamp, so that a search can skip nearly all blocks."""
        bound = -1
        for file in self._view.manifest.files:
            if (found := (await self._catalog.summary(file)).partitions.get(self._key)) is not None:
                bound = max(bound, found.newest_ms)
        spans = self._kept_spans(lambda each: each.end > start and each.newest_ms >= bound)
        async with aclosing(spans):
            async for row, span in spans:
                if times := self._times(row, span, start):
                    return FoundOffset(*max(times, key=lambda each: each[1]))
        return FoundOffset(None)

    def _times(self, row: Row, span: KafkaSpan, start: int) -> list[tuple[int, int]]:
        """Return the Kafka offset and timestamp of a span's records from `start` on."""
        group = OpenEntry(row, self._codec).group_of(span)
        pairs = zip(group.deltas, group.kafka_records(), strict=True)
        return [(span.offset + d, record[3]) for d, record in pairs if span.offset + d >= start]

    def _kept_spans(self, is_wanted: Wanted) -> AsyncGenerator[tuple[Row, KafkaSpan], None]:
        return self._spans(is_wanted, self._stream_start, OFFSET_MAX)

    async def _spans(
        self, is_wanted: Wanted, start: Offset, end: Offset
    ) -> AsyncGenerator[tuple[Row, KafkaSpan], None]:
        def wants(contents: Contents) -> bool:
            found = contents.partitions.get(self._key)
            return found is not None and is_wanted(found)

        files = self._view.manifest.files
        runs = self._catalog.runs(files, wants, start, end, ahead_bytes=self._ahead_bytes)
        async with aclosing(runs):
            async for run in runs:
                for row in run.rows():
                    for span in row.details.spans:
                        if (span.generation, span.partition) == self._key and is_wanted(span):
                            yield row, span

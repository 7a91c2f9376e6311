"""Removes the records of Kafka's DeleteRecords that no cutoff covers, by rewriting their files.

These are the first records of a batch that is partly kept, and the copies of transactions that
follow a partition's first kept batch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress

from corfu.archiver.files.catalog import Catalog
from corfu.archiver.files.data_file import Contents
from corfu.archiver.files.entries import (
    BatchGroup,
    OpenEntry,
    RecordGroup,
    UnreadableError,
    expanded_size,
    head_of_row,
)
from corfu.archiver.files.manifest import DataFile, PartitionKey
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.pacer import Pacer
from corfu.core.steps import Steps
from corfu.formats.archived_entry import Row
from corfu.formats.compression import EntryCodec
from corfu.formats.generations import stream_of
from corfu.formats.labels import BATCH_COPY, has_batch_column
from corfu.gateway.kafka.state.topics import Topic
from corfu.runtime.loggers import LOG
from corfu.types import Offset, StreamId

from .inventory import Inventory


async def with_remainders(inventory: Inventory, topics: Sequence[Topic]) -> list[Topic]:
    """Return the topics that may have remainders. One search of the index serves all of them."""
    if not inventory.has_partition_sizes:
        return list(topics)
    starts = {key: start for topic in topics for key, start in _starts_of(topic).items()}
    found: set[StreamId] = set()

    def visit(contents: Contents, key: PartitionKey) -> bool:
        stream = stream_of(key[0])
        if stream in found or not _may_remain(inventory.view, contents, key, starts[key]):
            return False
        if contents.first == contents.last:
            found.add(stream)
        return True

    await inventory.search_partitions(set(starts), visit)
    return [topic for topic in topics if topic.stream in found]


def _starts_of(topic: Topic) -> dict[PartitionKey, int]:
    starts = enumerate(each.start for each in topic.partitions)
    return {(topic.generation, number): start for number, start in starts if start}


def _may_remain(view: ArchiveView, contents: Contents, key: PartitionKey, start: int) -> bool:
    """Return True if a start divides a partition's offsets, or it has copies above its cutoff."""
    offsets, size = contents.partitions.get(key), (contents.partition_bytes or {}).get(key)
    if offsets is not None and offsets.offset < start < offsets.end:
        return True
    return size is not None and size.copied > 0 and size.last >= view.cutoff_of(key)


class DeletedRemainders:
    """The remainders of one topic in one view.

    Attributes:
        offsets: The log offsets of the rows that `remove_from` changes. `find` sets them.
    """

    def __init__(self, view: ArchiveView, codec: EntryCodec, topic: Topic) -> None:
        self._view, self._codec, self._stream = view, codec, topic.stream
        self._starts = _starts_of(topic)
        self._split: dict[tuple[PartitionKey, int], int] = {}
        """The end of each batch that a start divides, by its partition and first offset."""
        self.offsets: set[Offset] = set()

    async def find(self, catalog: Catalog) -> None:
        """Search the evicted rows. May raise StoreError."""
        view, pacer = self._view, Pacer()
        files = catalog.files_of(view.manifest, (self._stream,))
        offsets = view.start_of(self._stream), view.status.trim_mark
        async with aclosing(catalog.runs(files, self._may_have, *offsets)) as runs:
            async for run in runs:
                for row in run.rows():
                    # An entry that cannot be decoded is never changed.
                    with suppress(UnreadableError):
                        self._examine(row)
                    if pacer.is_due(expanded_size(row), 1):
                        await asyncio.sleep(0)

    def files(self, catalog: Catalog) -> list[DataFile]:
        """Return the files that may have the rows of `offsets`, in log order."""
        files = catalog.files_of(self._view.manifest, (self._stream,))
        found = (file for at in sorted(self.offsets) for file in files.overlapping(at, at + 1))
        return list(dict.fromkeys(found))

    def remove_from(self, row: Row) -> Steps[Row | None]:
        """Return what stays of a row: the same object if it is unchanged."""
        if row.offset not in self.offsets:
            return row
        try:
            return (yield from OpenEntry(row, self._codec).with_only_steps(self._kept, ()))
        except UnreadableError as error:
            LOG.warning("DeleteRecords keeps a whole batch: %s", error)
            return row

    def _may_have(self, contents: Contents) -> bool:
        if self._stream not in contents.streams:
            return False
        return contents.partition_bytes is None or any(
            _may_remain(self._view, contents, *each) for each in self._starts.items()
        )

    def _examine(self, row: Row) -> None:
        is_split = False
        for span in row.details.spans:
            key = span.generation, span.partition
            if span.offset < self._starts.get(key, 0) < span.end:
                self._split[key, span.offset], is_split = span.end, True
        # The entries of copies have no Kafka offsets.
        if is_split or (not row.details.spans and has_batch_column(head_of_row(row)[1] or b"")):
            groups = OpenEntry(row, self._codec).groups()
            if any(len(self._kept(each)) < len(each.indexes) for each in groups):
                self.offsets.add(row.offset)

    def _kept(self, group: RecordGroup) -> Sequence[int]:
        numbers, key, span = range(len(group.indexes)), group.partition, group.span
        if key is None or not group.is_native or self._view.is_deleted(group):
            return numbers
        start = self._starts.get(key, 0)
        if span is not None:
            if not span.offset < start < span.end:
                return numbers
            return [n for n, delta in enumerate(group.deltas) if span.offset + delta >= start]
        assert isinstance(group, BatchGroup)
        assert group.label.flags & BATCH_COPY
        if (origin := group.label.origin) >= start:
            return numbers
        # A copy stores no offsets of its records, and may have lost some. The kept ones are last.
        kept = self._split.get((key, origin), origin + len(numbers)) - start
        return numbers[max(0, len(numbers) - kept) :]

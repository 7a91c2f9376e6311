"""The progress of one Kafka partition's query during a scan of the archive. No I/O.

A scan reads whole blocks, whose rows may interleave, so a cursor accepts its spans in any order.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_left, insort
from operator import itemgetter

from corfu.archiver.files.data_file import Contents, PartitionRange
from corfu.archiver.files.entries import KafkaEntry
from corfu.archiver.files.manifest import PartitionKey
from corfu.errors import CorfuError
from corfu.formats.archive_results import FoundOffset, PartitionPage
from corfu.formats.archived_entry import KafkaSpan
from corfu.formats.batch_search import TIME_MAX
from corfu.formats.batches import copy_at_offset
from corfu.messages import PartitionRead, PartitionSeek
from corfu.types import OFFSET_MAX

from .partition_page import PageBatch, build_page

_BATCHES_MAX = 4096

_END = itemgetter(0)


class PartitionCursor(ABC):
    """A query that needs only rows at the log offsets `[low, high)`. That range only shrinks.

    `error` is set if a file or an entry that it needs cannot be read.
    """

    def __init__(self, key: PartitionKey, low: int, high: int = OFFSET_MAX) -> None:
        self.key = key
        self.low, self.high = low, high
        self.error: CorfuError | None = None
        self.is_postponed = False

    def postpone(self) -> None:
        """End the query without a result, so that the gateway repeats it."""
        self.is_postponed, self.high = True, 0

    def fail(self, error: CorfuError) -> None:
        """End the query with an error."""
        self.error, self.high = error, 0

    def needs(self, contents: Contents) -> bool:
        """Return True if a file or block that has the partition must be read."""
        overlaps = self.low <= contents.last and contents.first < self.high
        return overlaps and self.wants(contents.partitions[self.key])

    def wants_time(self, newest_ms: int) -> bool:
        """Return False if no record up to this timestamp can change the result."""
        return True

    @abstractmethod
    def wants(self, offsets: KafkaSpan | PartitionRange) -> bool:
        """Return True if these Kafka offsets may change the result."""

    @abstractmethod
    def add(self, entry: KafkaEntry, span: KafkaSpan) -> int:
        """Apply a wanted span, and return the result's growth in bytes. Raises UnreadableError."""


class StartCursor(PartitionCursor):
    """Finds `start`, the Kafka offset after the last record below a cutoff."""

    def __init__(self, key: PartitionKey, cutoff: int, start: int) -> None:
        super().__init__(key, 0, cutoff)
        self.start = start

    def needs(self, contents: Contents) -> bool:
        """See `PartitionCursor`. Contents below the cutoff are applied without their rows."""
        if contents.last < self.high:
            self.start = max(self.start, contents.partitions[self.key].end)
            self.low = max(self.low, contents.first)
        return super().needs(contents)

    def wants(self, offsets: KafkaSpan | PartitionRange) -> bool:
        """See `PartitionCursor`."""
        return offsets.end > self.start

    def add(self, entry: KafkaEntry, span: KafkaSpan) -> int:
        """See `PartitionCursor`."""
        self.start, self.low = span.end, entry.row.offset
        return 0


class PageCursor(PartitionCursor):
    """Collects the first batches from the Kafka offset `offset` on: one, or as many as fit."""

    def __init__(self, read: PartitionRead, cutoff: int, bytes_max: int) -> None:
        super().__init__((read.generation, read.partition), cutoff)
        self.offset, self._end = read.start, read.end
        self._bytes_left = min(read.bytes_max, bytes_max)
        self._batches: list[PageBatch] = []

    def wants(self, offsets: KafkaSpan | PartitionRange) -> bool:
        """See `PartitionCursor`."""
        return self.offset < offsets.end and offsets.offset < self._end

    def add(self, entry: KafkaEntry, span: KafkaSpan) -> int:
        """See `PartitionCursor`."""
        batches, at, bytes_left = self._batches, entry.row.offset, self._bytes_left
        if span.end >= self._end:
            self.high = at + 1
        if span.end > self._end:
            return 0
        offset, end, batch = entry.batch_of(span)
        if end <= self.offset:
            return 0
        found = end, at, copy_at_offset(batch, offset), span
        if batches and end < batches[-1][0]:
            insort(batches, found, key=_END)
        else:
            batches.append(found)
        self._bytes_left -= len(batch)
        if self._bytes_left <= 0 or len(batches) >= _BATCHES_MAX:
            while len(batches) > (1 if self._bytes_left < 0 else _BATCHES_MAX):
                self._bytes_left += len(batches.pop()[2])
            self._end_at_last_batch()
        return bytes_left - self._bytes_left

    def close(self) -> None:
        """Stop growing. Batches that are missing before the last one replace the later ones."""
        if self._batches and self.error is None:
            self._bytes_left = min(self._bytes_left, 0)
            self._end_at_last_batch()
        else:
            self.postpone()

    def _end_at_last_batch(self) -> None:
        _, at, _, span = self._batches[-1]
        self._end, self.high = span.end, at + 1

    def page(self, start: int) -> PartitionPage | None:
        """Return the result; None if it is postponed."""
        assert self.error is None
        return None if self.is_postponed else build_page(start, self._batches)


class SeekCursor(PartitionCursor):
    """Finds the first record with at least a timestamp, or with the highest one.

    Spans whose timestamps are all below `time_ms_min` are skipped.
    """

    def __init__(self, seek: PartitionSeek, cutoff: int) -> None:
        super().__init__((seek.generation, seek.partition), cutoff)
        self._offset = seek.start
        self._time_ms = TIME_MAX if seek.time_ms is None else seek.time_ms
        self.time_ms_min = seek.time_ms or 0
        self.found = FoundOffset(None, self.time_ms_min - 1)
        self._best: tuple[int, int] = self.time_ms_min, -OFFSET_MAX

    def _rank(self, time_ms: int, offset: int) -> tuple[int, int]:
        return min(time_ms, self._time_ms), -offset

    def wants_time(self, newest_ms: int) -> bool:
        """See `PartitionCursor`."""
        return newest_ms >= max(self.time_ms_min, self._best[0])

    def wants(self, offsets: KafkaSpan | PartitionRange) -> bool:
        """See `PartitionCursor`."""
        is_candidate = offsets.newest_ms >= self.time_ms_min and offsets.end > self._offset
        return is_candidate and self._rank(offsets.newest_ms, offsets.offset) > self._best

    def add(self, entry: KafkaEntry, span: KafkaSpan) -> int:
        """See `PartitionCursor`."""
        group = entry.group_of(span)
        deltas = group.deltas
        if (first := bisect_left(deltas, self._offset - span.offset)) < len(deltas):
            number, time_ms = group.find_time(first, self._time_ms)
            offset = span.offset + deltas[number]
            if (rank := self._rank(time_ms, offset)) > self._best:
                self._best, self.found = rank, FoundOffset(offset, time_ms)
                if time_ms >= self._time_ms:
                    self.high = entry.row.offset + 1
        return 0

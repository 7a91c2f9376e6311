"""The state of one partition: its offsets, its producers, and the index of its records.

A partition's offsets are divided into contiguous *extents*, each of which maps a range of Kafka
offsets to a log entry. Only the newest extents stay in the state. A `CreateIndexPage` command lists
older ones in the log and replaces them with one `IndexPage`; pages are collapsed in the same way.
The command follows everything that it lists in the log, so a trim never removes an index page that
is still needed.

This module does no I/O.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import cache
from itertools import accumulate, pairwise
from typing import NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from corfu.formats.labels import BATCH_TRANSACTIONAL, SLOTS, BatchLabel, Columns, partition_of
from corfu.formats.value import Value
from corfu.types import Offset, Position, StreamId

from .errors import Code

PartitionKey = tuple[int, int]
"""Identifies a partition: the topic's generation and the partition number."""

ALL_PRODUCERS = NEVER = 2**63 - 1
NO_TIME = -1

PAGE_EXTENTS_MAX = 1024

PRODUCER_IDLE_MS = 24 * 3600 * 1000
"""Kafka's `producer.id.expiration.ms`."""

PRODUCERS_MAX = 4096
"""Limit on the producers tracked per partition. Beyond it, the longest idle one is forgotten."""

_RECENT_BATCHES_MAX = 5
"""Batches kept per producer to detect duplicates. Clients have no more than this in flight."""

_SEQUENCES = 2**31


class ApplyContext(NamedTuple):
    """The log position of the command or batch being applied, and its entry's timestamp."""

    position: Position
    time_ms: int


class _Extent(Struct, frozen=True, array_like=True, gc=False):
    """The Kafka offsets `[offset, end)`. The last one was assigned by the log entry `at`."""

    offset: int
    end: int
    at: Offset
    newest_ms: int


class BatchExtent(_Extent, frozen=True, tag=1):
    """A producer's batch of `size` bytes, stored as record number `index` of its entry."""

    index: int
    size: int


class NativeExtent(_Extent, frozen=True, tag=2):
    """All records of one native entry that belong to the partition; about `size` bytes."""

    size: int


class MarkerExtent(_Extent, frozen=True, tag=3):
    """A transaction marker. `aborted_from` is the first offset that it aborts, or `NEVER`."""

    producer: int
    epoch: int
    commits: bool
    aborted_from: int


class GapExtent(_Extent, frozen=True, tag=4):
    """A range of offsets that has no records."""


class IndexPage(_Extent, frozen=True, tag=5):
    """A summary of consecutive extents that were moved out of the state.

    Attributes:
        first_at: The log offset of the first extent.
        size: The total size of the extents, in bytes.
        aborted_from: The lowest `aborted_from` of the markers among them.
        note: The position of the `CreateIndexPage` command that lists the extents. None if they are
            not listed anywhere: they are then all native, and can be reconstructed by scanning the
            log.
    """

    first_at: Offset
    size: int
    aborted_from: int
    note: Position | None


LeafExtent = BatchExtent | NativeExtent | MarkerExtent | GapExtent
Extent = LeafExtent | IndexPage

STORED_EXTENTS = BatchExtent, NativeExtent
SIZED_EXTENTS = BatchExtent, NativeExtent, IndexPage


def make_page(extents: Sequence[Extent], location: Position | None) -> IndexPage:
    """Return the page that summarizes consecutive extents, which are listed at `location`."""
    first, last = extents[0], extents[-1]
    aborted = [each.aborted_from for each in extents if isinstance(each, MarkerExtent | IndexPage)]
    return IndexPage(
        first.offset,
        last.end,
        last.at,
        max([each.newest_ms for each in extents]),
        first.first_at if isinstance(first, IndexPage) else first.at,
        sum([each.size for each in extents if isinstance(each, SIZED_EXTENTS)]),
        min(aborted, default=NEVER),
        location,
    )


def reconstruct_page(page: IndexPage, found: Sequence[LeafExtent]) -> list[LeafExtent]:
    """Reconstruct the extents of a page whose listing is lost or was never written.

    Offsets that cannot be assigned with certainty become a gap.

    Args:
        page: The page to reconstruct.
        found: The partition's extents found in the log from `page.first_at` to `page.at`. Each
            starts at offset 0, and a gap stands for each unreadable entry.
    """
    single_gap: list[LeafExtent] = [GapExtent(page.offset, page.end, page.at, NO_TIME)]
    if page.note is None:
        found = [each for each in found if not isinstance(each, BatchExtent)]
    missing = [n for n, each in enumerate(found) if isinstance(each, GapExtent)]
    present = _assign_offsets(
        [each for each in found if not isinstance(each, GapExtent)], page.offset
    )
    if page.note is not None or not missing:
        # The log may contain rejected batches, and contains no markers; either makes the sums
        # differ. If an entry is missing too, the sums could agree by chance.
        return (
            present
            if present and not missing and make_page(present, page.note) == page
            else single_gap
        )
    before, after = present[: missing[0]], found[missing[-1] + 1 :]
    offset = before[-1].end if before else page.offset
    end = page.end - sum([each.end for each in after])
    if present and present[-1].end >= page.end:
        return present if present[-1].end == page.end else single_gap
    return [
        *before,
        GapExtent(offset, end, found[missing[-1]].at, NO_TIME),
        *_assign_offsets(after, end),
    ]


def _assign_offsets(extents: Sequence[LeafExtent], offset: int) -> list[LeafExtent]:
    ends = pairwise(accumulate([each.end for each in extents], initial=offset))
    return [replace(each, offset=a, end=b) for each, (a, b) in zip(extents, ends, strict=True)]


class NativeSlice(NamedTuple):
    """The records of a native entry that belong to one partition: indexes, newest time, size."""

    indexes: list[int]
    newest_ms: int
    size: int

    def extent(self, offset: int, at: Offset) -> NativeExtent:
        """Return the extent of these records, starting at the Kafka offset `offset`."""
        return NativeExtent(offset, offset + len(self.indexes), at, self.newest_ms, self.size)


def native_slices(
    value: Value, columns: Columns, stream: StreamId, partitions: int
) -> dict[int, NativeSlice]:
    """Split a native entry's records of one stream by partition. Needs only the entry's headers."""
    found: defaultdict[int, list[int]] = defaultdict(list)
    end = 0
    for each, count in columns.runs:
        start, end = end, end + count
        if each != stream:
            continue
        slots = columns.slots[start:end]
        if slots.count(slots[0]) == count:
            found[partition_of(slots[0], partitions)] += range(start, end)
        else:
            numbers = _partitions_by_slot(partitions)
            for index, slot in enumerate(slots, start):
                found[numbers[slot]].append(index)
    slices, times = {}, columns.times
    for number, indexes in found.items():
        time_us = value.timestamp_us if times is None else max(map(times.__getitem__, indexes))
        size = value.entry_bytes * len(indexes) // end
        slices[number] = NativeSlice(indexes, time_ms_of(time_us), size)
    return slices


@cache
def _partitions_by_slot(partitions: int) -> list[int]:
    return [partition_of(slot, partitions) for slot in range(SLOTS)]


def time_ms_of(time_us: int) -> int:
    """Convert a native timestamp for Kafka clients, which do not support times before 1970."""
    return max(NO_TIME, time_us // 1000)


def sequence_after(sequence: int, count: int) -> int:
    """Return the producer sequence number `count` records later. Sequences wrap around to 0."""
    return (sequence + count) % _SEQUENCES


class ProducerState(Struct, array_like=True):
    """The state that a partition keeps for one idempotent producer.

    Attributes:
        epoch: The producer's newest epoch.
        seen_ms: The time of its last batch or marker.
        expected: The sequence number expected in its next batch. None accepts any number, because
            batches may have been missed.
        batches: Sequence, record count, first offset and newest timestamp of its recent batches.
        after_refused: The sequence number that follows its refused first batches. Its first
            accepted batch may start there instead of at 0.
    """

    epoch: int
    seen_ms: int
    expected: int | None = 0
    batches: list[tuple[int, int, int, int]] = field(default_factory=list)
    after_refused: int = 0

    @property
    def last_sequence(self) -> int:
        """The sequence number of the last record in this epoch, or -1 if there is none."""
        if not self.batches:
            return -1
        sequence, count, *_ = self.batches[-1]
        return sequence_after(sequence, count - 1)


class Partition(Struct, array_like=True):
    """One partition of a topic.

    Attributes:
        start: Offsets below this were deleted by DeleteRecords. A trim may have removed more.
        end: The next offset to assign.
        producers: Producer states by producer id, the longest idle first.
        forgotten: An unknown producer with an id up to this one may have written here before.
        open: The first offset of each open transaction, by producer id.
        levels: The index: the newest extents, then pages of older extents, then pages of pages, and
            so on.
    """

    start: int = 0
    end: int = 0
    producers: dict[int, ProducerState] = field(default_factory=dict)
    forgotten: int = -1
    open: dict[int, int] = field(default_factory=dict)
    levels: list[list[Extent]] = field(default_factory=lambda: [[]])

    @property
    def last_stable_offset(self) -> int:
        """The offset below which no transaction is open."""
        return max(self.start, min(self.open.values())) if self.open else self.end

    def extents(self) -> list[Extent]:
        """Return the extents and pages that cover all offsets, in offset order."""
        return [extent for level in reversed(self.levels) for extent in level]

    def validate(self, label: BatchLabel) -> int | Code | None:
        """Return None for a new batch, the first offset of a duplicate, or an error code."""
        if label.producer < 0:
            return None
        producer = self.producers.get(label.producer)
        if producer is None:
            # A new producer must start at sequence 0. Otherwise its second batch could overtake a
            # first one that found no leader.
            expected = None if label.producer <= self.forgotten else 0
        elif label.epoch < producer.epoch:
            return Code.INVALID_PRODUCER_EPOCH
        elif label.epoch > producer.epoch:
            expected = None if producer.expected is None else 0
        else:
            for sequence, count, offset, _ in producer.batches:
                if sequence == label.sequence and count == label.count:
                    return offset
            follows_refused = not producer.batches and label.sequence == producer.after_refused
            expected = None if follows_refused else producer.expected
        if expected is not None and label.sequence != expected:
            return Code.OUT_OF_ORDER_SEQUENCE_NUMBER
        if label.producer in self.open and not label.flags & BATCH_TRANSACTIONAL:
            return Code.INVALID_TXN_STATE
        return None

    def append_batch(self, label: BatchLabel, at: Position, now_ms: int) -> int | Code:
        """Assign offsets to a batch unless it is a duplicate; return the first, or an error."""
        if (result := self.validate(label)) is not None:
            return result
        offset = self.end
        end = offset + label.count
        self._add(BatchExtent(offset, end, at.offset, label.newest_ms, at.index, label.size))
        if label.producer >= 0:
            producer = self._touch_producer(label.producer, label.epoch, now_ms)
            producer.expected = sequence_after(label.sequence, label.count)
            producer.batches.append((label.sequence, label.count, offset, label.newest_ms))
            del producer.batches[:-_RECENT_BATCHES_MAX]
            if label.flags & BATCH_TRANSACTIONAL:
                self.open.setdefault(label.producer, offset)
        return offset

    def awaits_first_batch(self, id_: int, epoch: int) -> bool:
        """Return True if a producer is unknown, or has this epoch and no batch in it."""
        producer = self.producers.get(id_)
        return producer is None or (producer.epoch == epoch and not producer.batches)

    def skip_refused(self, id_: int, epoch: int, sequence: int, count: int, now_ms: int) -> None:
        """Let a producer continue after a refused batch, if all its earlier ones were refused."""
        known = self.producers.get(id_)
        is_next = sequence in (0, 0 if known is None else known.after_refused)
        if is_next and self.awaits_first_batch(id_, epoch):
            self._touch_producer(id_, epoch, now_ms).after_refused = sequence_after(sequence, count)

    def append_native(self, slice_: NativeSlice, at: Offset) -> None:
        """Assign offsets to a native entry's records for this partition."""
        self._add(slice_.extent(self.end, at))
        # No index pages are written while no gateway runs, which can be arbitrarily long. Collapse
        # native extents here to bound memory.
        newest = self.levels[0]
        if len(newest) >= PAGE_EXTENTS_MAX and type(newest[-PAGE_EXTENTS_MAX]) is NativeExtent:
            last = newest[-PAGE_EXTENTS_MAX:]
            if all(type(extent) is NativeExtent for extent in last):
                newest[-PAGE_EXTENTS_MAX:] = [make_page(last, None)]

    def append_marker(
        self, producer: int, epoch: int, commit: bool, at: Offset, now_ms: int
    ) -> None:
        """End a producer's transaction with a marker. A higher epoch fences the older ones."""
        first = self.open.pop(producer, NEVER)
        aborted_from = NEVER if commit else first
        self._add(
            MarkerExtent(self.end, self.end + 1, at, now_ms, producer, epoch, commit, aborted_from)
        )
        self._touch_producer(producer, epoch, now_ms)

    def append_archived(self, end: int, at: Offset) -> None:
        """Continue at `end`, after records up to the log offset `at` that only the archive has."""
        self._add(GapExtent(self.end, end, at, NO_TIME))

    def skip_to_floor(self, floor: int) -> None:
        """Continue at the offset `floor`, after log entries that could not be replayed."""
        if floor > self.end:
            # Reuse the previous extent's log offset, so that the gap is trimmed together with it.
            at = next((level[-1].at for level in self.levels if level), Offset(0))
            self._add(GapExtent(self.end, floor, at, NO_TIME))
        self.forgotten = ALL_PRODUCERS
        for producer in self.producers.values():
            producer.expected = None

    def _add(self, extent: LeafExtent) -> None:
        self.levels[0].append(extent)
        self.end = extent.end

    def _touch_producer(self, id_: int, epoch: int, now_ms: int) -> ProducerState:
        producer = self.producers.pop(id_, None)
        if producer is None:
            self._expire_producers(now_ms)
            producer = ProducerState(epoch, now_ms, None if id_ <= self.forgotten else 0)
        elif epoch > producer.epoch:
            producer = ProducerState(epoch, now_ms)
        producer.seen_ms = now_ms
        self.producers[id_] = producer
        return producer

    def _expire_producers(self, now_ms: int) -> None:
        idle: list[int] = []
        for id_, producer in self.producers.items():
            has_room = len(self.producers) - len(idle) < PRODUCERS_MAX
            if has_room and now_ms - producer.seen_ms < PRODUCER_IDLE_MS:
                break
            if id_ not in self.open:
                idle.append(id_)
        for id_ in idle:
            del self.producers[id_]
            self.forgotten = max(self.forgotten, id_)

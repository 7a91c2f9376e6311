"""The ledger's account of one partition: its offsets, its producers, and where its records stand.

Pure. The offsets of a partition are cut into *pieces*, without gaps. The ledger holds only the
newest: an index note takes older ones over and leaves one `IndexPage` in their place, and pages are
taken over in the same way. A note stands behind all that it lists, so no trim removes one that is
still needed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import cache
from itertools import accumulate, pairwise
from typing import NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from corfu.client.chain_reader import Value
from corfu.labels import BATCH_TRANSACTIONAL, SLOTS, BatchLabel, Columns, partition_of
from corfu.types import Offset, Position, StreamId

from .errors import Code

PartitionKey = tuple[int, int]
"""Names a partition: its topic's generation, and its number."""

ALL_PRODUCERS = NEVER = 2**63 - 1
NO_TIME = -1

PAGE_EXTENTS_MAX = 1024

PRODUCER_IDLE_MS = 24 * 3600 * 1000
"""Kafka's `producer.id.expiration.ms`."""

PRODUCERS_MAX = 4096
"""Of one partition. Beyond that, who has been silent for longest is forgotten."""

_RECENT_BATCHES_MAX = 5
"""Batches of a producer: clients have no more in flight."""

_SEQUENCES = 2**31


class ApplyContext(NamedTuple):
    """Where a note stands, and the time that its writer gave the entry."""

    position: Position
    time_ms: int


class _Extent(Struct, frozen=True, array_like=True, gc=False):
    """The offsets `[offset, end)`, of which the last was counted `at` this offset of the log."""

    offset: int
    end: int
    at: Offset
    newest_ms: int


class BatchExtent(_Extent, frozen=True, tag=1):
    """A client's batch of `size` bytes: the record `index` of its entry."""

    index: int
    size: int


class NativeExtent(_Extent, frozen=True, tag=2):
    """All the records that a native entry has for the partition; about `size` bytes."""

    size: int


class MarkerExtent(_Extent, frozen=True, tag=3):
    """The end of a transaction. `aborted_from` is the first offset that it aborts, or NEVER."""

    producer: int
    epoch: int
    commits: bool
    aborted_from: int


class GapExtent(_Extent, frozen=True, tag=4):
    """Offsets without records."""


class IndexPage(_Extent, frozen=True, tag=5):
    """Many pieces, which the ledger no longer holds.

    Attributes:
        first_at: Where the first of them was counted.
        size: The sum of their sizes.
        aborted_from: The lowest of their markers'.
        command: Where they are listed. None: nowhere; all are native, and can be counted again.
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
    """Return what stands for neighbouring pieces."""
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
    """Return the pieces of a page without its note; a gap where their offsets are not certain.

    `found` is what the log has for the partition from `first_at` to `at`, each piece at offset 0,
    with a gap for every entry that is gone.
    """
    single_gap: list[LeafExtent] = [GapExtent(page.offset, page.end, page.at, NO_TIME)]
    if page.note is None:
        found = [each for each in found if not isinstance(each, BatchExtent)]
    missing = [n for n, each in enumerate(found) if isinstance(each, GapExtent)]
    present = _assign_offsets(
        [each for each in found if not isinstance(each, GapExtent)], page.offset
    )
    if page.note is not None or not missing:
        # A batch may have been refused, and markers stand nowhere: then the sums differ. With an
        # entry gone as well they could agree by chance.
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
    """Which records of a native entry belong to one partition, their newest time and their size."""

    indexes: list[int]
    newest_ms: int
    size: int

    def extent(self, offset: int, at: Offset) -> NativeExtent:
        """Return what they are in the partition, from `offset` on."""
        return NativeExtent(offset, offset + len(self.indexes), at, self.newest_ms, self.size)


def native_slices(
    value: Value, columns: Columns, stream: StreamId, partitions: int
) -> dict[int, NativeSlice]:
    """Return what a native entry has for the partitions of a stream; its head is enough."""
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
    """Return a native record's time for Kafka's clients, which know none before 1970."""
    return max(NO_TIME, time_us // 1000)


def sequence_after(sequence: int, count: int) -> int:
    """Return a producer's number for the record so many later; the numbers wrap to 0."""
    return (sequence + count) % _SEQUENCES


class ProducerState(Struct, array_like=True):
    """What a partition remembers of an idempotent producer.

    Attributes:
        epoch: The newest.
        seen_ms: When it was last heard of.
        expected: The sequence of its next batch. None: any, for some may have been missed.
        batches: Sequence, count, offset and newest time of its last ones.
    """

    epoch: int
    seen_ms: int
    expected: int | None = 0
    batches: list[tuple[int, int, int, int]] = field(default_factory=list)

    @property
    def last_sequence(self) -> int:
        """Its number for its last record in this epoch; -1 if there is none."""
        if not self.batches:
            return -1
        sequence, count, *_ = self.batches[-1]
        return sequence_after(sequence, count - 1)


class Partition(Struct, array_like=True):
    """One partition of one topic.

    Attributes:
        start: What lies below was deleted by DeleteRecords. A trim may have taken more.
        end: The next offset.
        producers: By id; who has been silent for longest comes first.
        forgotten: Unknown producers up to this id may have written here before.
        open: The first offset of each open transaction, by its producer.
        levels: The newest pieces, then pages of older ones, then pages of pages, and so on.
    """

    start: int = 0
    end: int = 0
    producers: dict[int, ProducerState] = field(default_factory=dict)
    forgotten: int = -1
    open: dict[int, int] = field(default_factory=dict)
    levels: list[list[Extent]] = field(default_factory=lambda: [[]])

    @property
    def last_stable_offset(self) -> int:
        """The last stable offset: no transaction below it is open."""
        return max(self.start, min(self.open.values())) if self.open else self.end

    def extents(self) -> list[Extent]:
        """Return the pieces of all offsets, in their order."""
        return [extent for level in reversed(self.levels) for extent in level]

    def validate(self, label: BatchLabel) -> int | Code | None:
        """Return None for a new batch, the first offset of a repeated one, or why it is refused."""
        if label.producer < 0:
            return None
        producer = self.producers.get(label.producer)
        if producer is None:
            # Else a first batch that met no leader would be overtaken by the second.
            expected = None if label.producer <= self.forgotten else 0
        elif label.epoch < producer.epoch:
            return Code.INVALID_PRODUCER_EPOCH
        elif label.epoch > producer.epoch:
            expected = None if producer.expected is None else 0
        else:
            for sequence, count, offset, _ in producer.batches:
                if sequence == label.sequence and count == label.count:
                    return offset
            expected = producer.expected
        if expected is not None and label.sequence != expected:
            return Code.OUT_OF_ORDER_SEQUENCE_NUMBER
        if label.producer in self.open and not label.flags & BATCH_TRANSACTIONAL:
            return Code.INVALID_TXN_STATE
        return None

    def append_batch(self, label: BatchLabel, at: Position, now_ms: int) -> int | Code:
        """Give a batch its offsets if it is new; return the first one, or why it is refused."""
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

    def append_native(self, slice_: NativeSlice, at: Offset) -> None:
        """Give offsets to the records that a native entry has for this partition."""
        self._add(slice_.extent(self.end, at))
        # No index notes were written while no gateway ran, however long that was.
        newest = self.levels[0]
        if len(newest) >= PAGE_EXTENTS_MAX and type(newest[-PAGE_EXTENTS_MAX]) is NativeExtent:
            last = newest[-PAGE_EXTENTS_MAX:]
            if all(type(extent) is NativeExtent for extent in last):
                newest[-PAGE_EXTENTS_MAX:] = [make_page(last, None)]

    def append_marker(
        self, producer: int, epoch: int, commit: bool, at: Offset, now_ms: int
    ) -> None:
        """End a producer's transaction with a marker. A higher epoch shuts out the older ones."""
        first = self.open.pop(producer, NEVER)
        aborted_from = NEVER if commit else first
        self._add(
            MarkerExtent(self.end, self.end + 1, at, now_ms, producer, epoch, commit, aborted_from)
        )
        self._touch_producer(producer, epoch, now_ms)

    def skip_to_floor(self, floor: int) -> None:
        """Go on at `floor`, after entries that could not be counted."""
        if floor > self.end:
            # It is trimmed together with the records before it.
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

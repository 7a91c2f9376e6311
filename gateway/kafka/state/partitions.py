"""The state of one partition: its offsets, its producers, and the index of its records.

A partition's offsets are divided into contiguous *extents*, each of which maps a range of Kafka
offsets to a log entry. Only the newest extents stay in the state. A `CreateIndexPage` command lists
older ones in the log and replaces them with one `IndexPage`; pages are collapsed in the same way.
The command follows everything that it lists in the log, so a trim never removes an index page that
is still needed.

This module does no I/O.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from itertools import accumulate, pairwise, takewhile
from typing import NamedTuple

from msgspec import DecodeError, Raw, Struct, field, msgpack
from msgspec.structs import replace

from corfu.formats.labels import BATCH_TRANSACTIONAL, SLOTS, BatchLabel, Columns, partition_of
from corfu.formats.value import Value
from corfu.messages import EXTENDED_LEVEL
from corfu.types import Offset, Position, StreamId

from .errors import Code
from .extents import (
    SIZED_EXTENTS,
    STORED_EXTENTS,
    BatchExtent,
    Extent,
    ExtentList,
    GapExtent,
    IndexPage,
    LeafExtent,
    MarkerExtent,
    NativeExtent,
)
from .producers import ProducerState, ProducerTable, sequence_after

# Users of a partition get the types of its contents from here too.
__all__ = [
    "SIZED_EXTENTS", "STORED_EXTENTS", "BatchExtent", "Extent", "GapExtent", "IndexPage",
    "LeafExtent", "MarkerExtent", "NativeExtent", "Partition", "sequence_after",
]  # fmt: skip

PartitionKey = tuple[int, int]
"""Identifies a partition: the topic's generation and the partition number."""

ALL_PRODUCERS = NEVER = 2**63 - 1
NO_TIME = -1

PAGE_EXTENTS_MAX = 1024

PRODUCER_IDLE_MS = 24 * 3600 * 1000
"""Kafka's `producer.id.expiration.ms`."""

_PAUSE_MS_MAX = 3600 * 1000
"""A longer time between the last batches of two producers may be a step of the sequencer time.

Replay has no other clock, so the excess does not count as idle time.
"""

PRODUCERS_MAX = 4096
"""Limit on the producers tracked per partition. Beyond it, the longest idle one is forgotten."""

_RECENT_BATCHES_MAX = 5
"""Batches kept per producer to detect duplicates. Clients have no more than this in flight."""


def producer_limits() -> tuple[int, int, int]:
    """Return the three limits above, for the fast path."""
    return PRODUCER_IDLE_MS, PRODUCERS_MAX, _RECENT_BATCHES_MAX


class ApplyContext(NamedTuple):
    """The log position of the command or batch being applied, and its entry's timestamp."""

    position: Position
    time_ms: int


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


class StoredPartition(Struct, array_like=True, gc=False):
    """A `Partition` as a checkpoint has it."""

    start: int
    end: int
    producers: dict[int, ProducerState]
    forgotten: int
    open: dict[int, int]
    levels: list[list[Extent]]


_decode_stored = msgpack.Decoder(StoredPartition).decode


_NO_PRODUCERS = ProducerTable()


class Partition(Struct, gc=False):
    """One partition of a topic.

    The values of its fields are replaced and never modified, so a shallow copy is a snapshot.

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
    producers: ProducerTable = _NO_PRODUCERS
    forgotten: int = -1
    open: Mapping[int, int] = field(default_factory=dict)
    levels: tuple[ExtentList, ...] = (ExtentList(),)

    def pack(self) -> bytes:
        """Serialize the partition as a `StoredPartition`."""
        producers = Raw(self.producers.pack()) if self.producers.rows else {}
        levels = [Raw(level.pack()) if level.count else () for level in self.levels]
        return msgpack.encode((self.start, self.end, producers, self.forgotten, self.open, levels))

    @staticmethod
    def unpack(packed: bytes | Raw, *, with_producers: bool = True) -> Partition:
        """Deserialize a `StoredPartition`. Raises DecodeError."""
        stored = _decode_stored(packed)
        try:
            has_producers = with_producers and stored.producers
            producers = ProducerTable.of(stored.producers) if has_producers else _NO_PRODUCERS
            levels = tuple(map(ExtentList.of, stored.levels))
        except (ValueError, struct.error) as error:
            raise DecodeError(f"a partition has a value that is out of range: {error}") from error
        return Partition(stored.start, stored.end, producers, stored.forgotten, stored.open, levels)

    def check_invariants(self) -> None:
        """Assert that the extents cover all offsets, and that the packed forms are canonical."""
        extents = self.extents()
        assert [0, *[each.end for each in extents]] == [*[e.offset for e in extents], self.end]
        assert Partition.unpack(self.pack()) == self

    @property
    def last_stable_offset(self) -> int:
        """The offset below which no transaction is open."""
        return max(self.start, min(self.open.values())) if self.open else self.end

    def extents(self) -> list[Extent]:
        """Return the extents and pages that cover all offsets, in offset order."""
        return [extent for level in reversed(self.levels) for extent in level]

    def extents_from(self, offset: int) -> Iterator[Extent]:
        """Yield the extents and pages that end after a Kafka offset, decoding few others."""
        for level in reversed(self.levels):
            yield from level.from_offset(offset)

    def extents_from_entry(self, at: int) -> Iterator[Extent]:
        """Yield the extents and pages whose last entry is at or after a log offset."""
        for level in reversed(self.levels):
            yield from level.from_entry(at)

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

    def append_batch(self, label: BatchLabel, at: Position, now_ms: int, level: int) -> int | Code:
        """Assign offsets to a batch unless it is a duplicate; return the first, or an error."""
        if (result := self.validate(label)) is not None:
            return result
        offset = self.end
        end = offset + label.count
        self._add(BatchExtent(offset, end, at.offset, label.newest_ms, at.index, label.size))
        if label.producer >= 0:
            producer = self._touch_producer(label.producer, label.epoch, now_ms, level)
            producer.expected = sequence_after(label.sequence, label.count)
            producer.batches.append((label.sequence, label.count, offset, label.newest_ms))
            del producer.batches[:-_RECENT_BATCHES_MAX]
            self.producers = self.producers.with_newest(label.producer, producer)
            if label.flags & BATCH_TRANSACTIONAL and label.producer not in self.open:
                self.open = {**self.open, label.producer: offset}
        return offset

    def awaits_first_batch(self, id_: int, epoch: int) -> bool:
        """Return True if a producer is unknown, or has this epoch and no batch in it."""
        producer = self.producers.get(id_)
        return producer is None or (producer.epoch == epoch and not producer.batches)

    def skip_refused(
        self, id_: int, epoch: int, sequence: int, count: int, now_ms: int, level: int
    ) -> None:
        """Let a producer continue after a refused batch, if all its earlier ones were refused."""
        known = self.producers.get(id_)
        is_next = sequence in (0, 0 if known is None else known.after_refused)
        if is_next and self.awaits_first_batch(id_, epoch):
            producer = self._touch_producer(id_, epoch, now_ms, level)
            producer.after_refused = sequence_after(sequence, count)
            self.producers = self.producers.with_newest(id_, producer)

    def append_native(self, slice_: NativeSlice, at: Offset) -> None:
        """Assign offsets to a native entry's records for this partition."""
        self._add(slice_.extent(self.end, at))
        # No index pages are written while no gateway runs, which can be arbitrarily long. Collapse
        # native extents here to bound memory.
        newest = self.levels[0]
        if newest.count >= PAGE_EXTENTS_MAX:
            last = newest.from_index(newest.count - PAGE_EXTENTS_MAX)
            natives = list(takewhile(lambda extent: type(extent) is NativeExtent, last))
            if len(natives) == PAGE_EXTENTS_MAX:
                older = newest.without_newest(PAGE_EXTENTS_MAX)
                self.levels = (older.with_newest(make_page(natives, None)), *self.levels[1:])

    def replace_oldest(self, level: int, count: int, page: IndexPage) -> None:
        """Replace the first `count` extents of a level with their page, one level higher."""
        levels = list(self.levels)
        if level + 1 == len(levels):
            levels.append(ExtentList())
        levels[level] = levels[level].without_oldest(count)
        levels[level + 1] = levels[level + 1].with_newest(page)
        self.levels = tuple(levels)

    def append_marker(
        self, producer: int, epoch: int, commit: bool, at: Offset, now_ms: int, level: int
    ) -> None:
        """End a producer's transaction with a marker. A higher epoch fences the older ones."""
        self.open = still_open = dict(self.open)
        first = still_open.pop(producer, NEVER)
        aborted_from = NEVER if commit else first
        self._add(
            MarkerExtent(self.end, self.end + 1, at, now_ms, producer, epoch, commit, aborted_from)
        )
        touched = self._touch_producer(producer, epoch, now_ms, level)
        self.producers = self.producers.with_newest(producer, touched)

    def append_archived(self, end: int, at: Offset) -> None:
        """Continue at `end`, after records up to the log offset `at` that only the archive has."""
        self._add(GapExtent(self.end, end, at, NO_TIME))

    def append_gap(self, end: int) -> None:
        """Continue at the offset `end`, if that is higher."""
        if end > self.end:
            # Reuse the previous extent's log offset, so that the gap is trimmed together with it.
            newest = (next(each.from_index(each.count - 1)).at for each in self.levels if each)
            self._add(GapExtent(self.end, end, next(newest, Offset(0)), NO_TIME))

    def skip_to_floor(self, floor: int) -> None:
        """Continue at the offset `floor`, after log entries that could not be replayed."""
        self.append_gap(floor)
        self.forgotten = ALL_PRODUCERS
        self.producers = ProducerTable.of(
            {id_: replace(producer, expected=None) for id_, producer in self.producers.items()}
        )

    def _add(self, extent: LeafExtent) -> None:
        self.levels = (self.levels[0].with_newest(extent), *self.levels[1:])
        self.end = extent.end

    def _touch_producer(self, id_: int, epoch: int, now_ms: int, level: int) -> ProducerState:
        """Return a producer's state for a batch or marker at this time. The caller stores it."""
        producer = self.producers.get(id_)
        if producer is None:
            self._expire_producers(now_ms, level)
            producer = ProducerState(epoch, now_ms, None if id_ <= self.forgotten else 0)
        elif epoch > producer.epoch:
            producer = ProducerState(epoch, now_ms)
        producer.seen_ms = now_ms
        return producer

    def _expire_producers(self, now_ms: int, level: int) -> None:
        idle: list[int] = []
        counted_ms = None
        for id_, producer in self.producers.items():
            has_room = len(self.producers) - len(idle) < PRODUCERS_MAX
            if has_room and now_ms - producer.seen_ms < PRODUCER_IDLE_MS:
                break
            if has_room and level >= EXTENDED_LEVEL:
                counted_ms = counted_ms or self._counted_idle_ms(now_ms)
                if counted_ms[id_] < PRODUCER_IDLE_MS:
                    break
            if id_ not in self.open:
                idle.append(id_)
        if idle:
            self.producers = self.producers.without_oldest(idle)
            self.forgotten = max(self.forgotten, *idle)

    def _counted_idle_ms(self, now_ms: int) -> dict[int, int]:
        """Return each producer's idle time, with `_PAUSE_MS_MAX` as the longest pause."""
        found, total_ms = {}, 0
        for id_, producer in reversed([*self.producers.items()]):
            total_ms += min(max(0, now_ms - producer.seen_ms), _PAUSE_MS_MAX)
            found[id_], now_ms = total_ms, producer.seen_ms
        return found

"""The ledger's account of one partition: its offsets, its producers, and where its records stand.

Pure. The offsets of a partition are cut into *pieces*, without gaps. The ledger holds only the
newest: an index note takes older ones over and leaves one `Page` in their place, and pages are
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

Key = tuple[int, int]
"""Names a partition: its topic's generation, and its number."""

ALL_PRODUCERS = NEVER = 2**63 - 1
NO_TIME = -1

PAGE_PIECES_MAX = 1024

PRODUCER_IDLE_MS = 24 * 3600 * 1000
"""Kafka's `producer.id.expiration.ms`."""

PRODUCERS_MAX = 4096
"""Of one partition. Beyond that, who has been silent for longest is forgotten."""

_REMEMBERED = 5
"""Batches of a producer: clients have no more in flight."""

_SEQUENCES = 2**31


class At(NamedTuple):
    """Where a note stands, and the time that its writer gave the entry."""

    position: Position
    time_ms: int


class _Piece(Struct, frozen=True, array_like=True, gc=False):
    """The offsets `[offset, end)`, of which the last was counted `at` this offset of the log."""

    offset: int
    end: int
    at: Offset
    newest_ms: int


class Produced(_Piece, frozen=True, tag=1):
    """A client's batch of `size` bytes: the record `index` of its entry."""

    index: int
    size: int


class Native(_Piece, frozen=True, tag=2):
    """All the records that a native entry has for the partition; about `size` bytes."""

    size: int


class Marker(_Piece, frozen=True, tag=3):
    """The end of a transaction. `aborted_from` is the first offset that it aborts, or NEVER."""

    producer: int
    epoch: int
    commits: bool
    aborted_from: int


class Gap(_Piece, frozen=True, tag=4):
    """Offsets without records."""


class Page(_Piece, frozen=True, tag=5):
    """Many pieces, which the ledger no longer holds.

    Attributes:
        first_at: Where the first of them was counted.
        size: The sum of their sizes.
        aborted_from: The lowest of their markers'.
        note: Where they are listed. None: nowhere; all are native, and can be counted again.
    """

    first_at: Offset
    size: int
    aborted_from: int
    note: Position | None


Leaf = Produced | Native | Marker | Gap
Piece = Leaf | Page

STORED = Produced, Native
SIZED = Produced, Native, Page


def page_of(pieces: Sequence[Piece], note: Position | None) -> Page:
    """Return what stands for neighbouring pieces."""
    first, last = pieces[0], pieces[-1]
    aborted = [each.aborted_from for each in pieces if isinstance(each, Marker | Page)]
    return Page(
        first.offset,
        last.end,
        last.at,
        max([each.newest_ms for each in pieces]),
        first.first_at if isinstance(first, Page) else first.at,
        sum([each.size for each in pieces if isinstance(each, SIZED)]),
        min(aborted, default=NEVER),
        note,
    )


def recounted(page: Page, found: Sequence[Leaf]) -> list[Leaf]:
    """Return the pieces of a page without its note; a gap where their offsets are not certain.

    `found` is what the log has for the partition from `first_at` to `at`, each piece at offset 0,
    with a gap for every entry that is gone.
    """
    whole: list[Leaf] = [Gap(page.offset, page.end, page.at, NO_TIME)]
    if page.note is None:
        found = [each for each in found if not isinstance(each, Produced)]
    gone = [n for n, each in enumerate(found) if isinstance(each, Gap)]
    there = _numbered([each for each in found if not isinstance(each, Gap)], page.offset)
    if page.note is not None or not gone:
        # A batch may have been refused, and markers stand nowhere: then the sums differ. With an
        # entry gone as well they could agree by chance.
        return there if there and not gone and page_of(there, page.note) == page else whole
    before, behind = there[: gone[0]], found[gone[-1] + 1 :]
    offset = before[-1].end if before else page.offset
    end = page.end - sum([each.end for each in behind])
    if there and there[-1].end >= page.end:
        return there if there[-1].end == page.end else whole
    return [*before, Gap(offset, end, found[gone[-1]].at, NO_TIME), *_numbered(behind, end)]


def _numbered(pieces: Sequence[Leaf], offset: int) -> list[Leaf]:
    ends = pairwise(accumulate([each.end for each in pieces], initial=offset))
    return [replace(each, offset=a, end=b) for each, (a, b) in zip(pieces, ends, strict=True)]


class Share(NamedTuple):
    """Which records of a native entry belong to one partition, their newest time and their size."""

    indexes: list[int]
    newest_ms: int
    size: int

    def piece(self, offset: int, at: Offset) -> Native:
        """Return what they are in the partition, from `offset` on."""
        return Native(offset, offset + len(self.indexes), at, self.newest_ms, self.size)


def native_shares(
    value: Value, columns: Columns, stream: StreamId, partitions: int
) -> dict[int, Share]:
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
    shares, times = {}, columns.times
    for number, indexes in found.items():
        time_us = value.timestamp_us if times is None else max(map(times.__getitem__, indexes))
        size = value.entry_bytes * len(indexes) // end
        shares[number] = Share(indexes, time_ms_of(time_us), size)
    return shares


@cache
def _partitions_by_slot(partitions: int) -> list[int]:
    return [partition_of(slot, partitions) for slot in range(SLOTS)]


def time_ms_of(time_us: int) -> int:
    """Return a native record's time for Kafka's clients, which know none before 1970."""
    return max(NO_TIME, time_us // 1000)


def sequence_after(sequence: int, count: int) -> int:
    """Return a producer's number for the record so many later; the numbers wrap to 0."""
    return (sequence + count) % _SEQUENCES


class Producer(Struct, array_like=True):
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
    producers: dict[int, Producer] = field(default_factory=dict)
    forgotten: int = -1
    open: dict[int, int] = field(default_factory=dict)
    levels: list[list[Piece]] = field(default_factory=lambda: [[]])

    @property
    def stable(self) -> int:
        """The last stable offset: no transaction below it is open."""
        return max(self.start, min(self.open.values())) if self.open else self.end

    def pieces(self) -> list[Piece]:
        """Return the pieces of all offsets, in their order."""
        return [piece for level in reversed(self.levels) for piece in level]

    def judge(self, label: BatchLabel) -> int | Code | None:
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

    def count(self, label: BatchLabel, at: Position, now_ms: int) -> int | Code:
        """Give a batch its offsets if it is new; return the first one, or why it is refused."""
        if (verdict := self.judge(label)) is not None:
            return verdict
        offset = self.end
        end = offset + label.count
        self._add(Produced(offset, end, at.offset, label.newest_ms, at.index, label.size))
        if label.producer >= 0:
            producer = self._hear(label.producer, label.epoch, now_ms)
            producer.expected = sequence_after(label.sequence, label.count)
            producer.batches.append((label.sequence, label.count, offset, label.newest_ms))
            del producer.batches[:-_REMEMBERED]
            if label.flags & BATCH_TRANSACTIONAL:
                self.open.setdefault(label.producer, offset)
        return offset

    def count_native(self, share: Share, at: Offset) -> None:
        """Give offsets to the records that a native entry has for this partition."""
        self._add(share.piece(self.end, at))
        # No index notes were written while no gateway ran, however long that was.
        newest = self.levels[0]
        if len(newest) >= PAGE_PIECES_MAX and type(newest[-PAGE_PIECES_MAX]) is Native:
            last = newest[-PAGE_PIECES_MAX:]
            if all(type(piece) is Native for piece in last):
                newest[-PAGE_PIECES_MAX:] = [page_of(last, None)]

    def mark(self, producer: int, epoch: int, commit: bool, at: Offset, now_ms: int) -> None:
        """End a producer's transaction with a marker. A higher epoch shuts out the older ones."""
        first = self.open.pop(producer, NEVER)
        aborted_from = NEVER if commit else first
        self._add(Marker(self.end, self.end + 1, at, now_ms, producer, epoch, commit, aborted_from))
        self._hear(producer, epoch, now_ms)

    def jump(self, floor: int) -> None:
        """Go on at `floor`, after entries that could not be counted."""
        if floor > self.end:
            # It is trimmed together with the records before it.
            at = next((level[-1].at for level in self.levels if level), Offset(0))
            self._add(Gap(self.end, floor, at, NO_TIME))
        self.forgotten = ALL_PRODUCERS
        for producer in self.producers.values():
            producer.expected = None

    def _add(self, piece: Leaf) -> None:
        self.levels[0].append(piece)
        self.end = piece.end

    def _hear(self, id_: int, epoch: int, now_ms: int) -> Producer:
        producer = self.producers.pop(id_, None)
        if producer is None:
            self._forget_idle(now_ms)
            producer = Producer(epoch, now_ms, None if id_ <= self.forgotten else 0)
        elif epoch > producer.epoch:
            producer = Producer(epoch, now_ms)
        producer.seen_ms = now_ms
        self.producers[id_] = producer
        return producer

    def _forget_idle(self, now_ms: int) -> None:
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

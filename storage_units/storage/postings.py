"""Buffering and sorting of the stream index's postings.

A posting states that the entry at an offset has a term. It is a u64: the term, and then 24 bits for
the offset, relative to the first one of its file. Encoded postings are little-endian.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import pairwise

from corfu.formats.stream_totals import EntryCount, count_entry, encode_totals
from corfu.types import Offset, State

from .index import STATE_MASK, OffsetIndex
from .terms import entry_terms

POSTING_BYTES = 8
POSTING_MAX = 2**64 - 1
OFFSET_BITS = 24

SPAN_MAX = 1 << OFFSET_BITS
"""The offsets of one buffer or file are less than this far apart."""

_OFFSET_MASK = SPAN_MAX - 1

_COUNTS_MAX = 1 << 20
"""The most pairs of entry and stream that a buffer counts."""

_EVICT_DIVISOR = 8
"""A full buffer drops one in this many of its offsets."""

_SAMPLES_PER_RANGE = 8

Section = tuple[int, int]
"""The lowest and highest first byte of some postings; see `sections_of`."""

_ALL = 0, 255
_UNDIVIDED = frozenset([(0, 127), *((low, low + 3) for low in range(128, 256, 4))])
"""The smallest sections that the fast path keeps apart: one for streams, and 32 for keys."""


def _distance(base: int, posting: int) -> int:
    """Return the distance from `base` to the offset of a buffered posting."""
    return posting - base & _OFFSET_MASK


def _partition_of(term: int) -> int:
    return term >> 32


class PostingBuffer:
    """The postings of the entries from `start` on, up to `count_max` of them.

    Postings stay when their entry is replaced, so a match may be a false positive.
    """

    def __init__(self, start: int, count_max: int) -> None:
        self.start = start
        """Entries below this offset are ignored."""
        self._end = start
        self._free = count_max
        self._partitions: dict[int, array[int]] = {}
        """The postings by their first byte, so that a lookup scans few of them. Each array is in
        offset order, and has only the low bits of the offsets."""
        self._counts: dict[int, Sequence[EntryCount]] = {}
        self._counts_free = _COUNTS_MAX

    def put(self, offset: int, entry: bytes) -> None:
        """Add the postings of an entry, and drop the lowest offsets if necessary."""
        if offset < self.start:
            return
        if offset - self.start >= SPAN_MAX:
            self.drop_below(offset - SPAN_MAX // 2)
        counts = count_entry(entry)
        self._counts_free += len(self._counts.get(offset, ())) - len(counts)
        self._counts[offset] = counts
        for term in entry_terms(entry):
            posting = term << OFFSET_BITS | offset & _OFFSET_MASK
            partition = self._partitions.get(_partition_of(term))
            if partition is None:
                self._partitions[_partition_of(term)] = array("Q", [posting])
            elif offset >= self._end:
                partition.append(posting)
            else:
                insort(partition, posting, key=partial(_distance, self.start))
            self._free -= 1
        self._end = max(self._end, offset + 1)
        while self._free < 0 or self._counts_free < 0:
            self.drop_below(self.start + 1 + (self._end - 1 - self.start) // _EVICT_DIVISOR)

    def drop_below(self, offset: int) -> None:
        """Drop the postings below an offset, and raise `start` to it."""
        if offset > self.start:
            for partition in self._partitions.values():
                count = self._place(partition, offset)
                del partition[:count]
                self._free += count
            for at in [at for at in self._counts if at < offset]:
                self._counts_free += len(self._counts.pop(at))
            self.start = offset

    def matching(self, terms: Sequence[int], start: int, end: int, most: int) -> list[Offset]:
        """Return the first `most` offsets in `[start, end)` with one of the ascending terms."""
        return sorted(self._offsets(terms, start, end))[:most]

    def last(self, terms: Sequence[int], start: int, end: int) -> Offset | None:
        """Return the last offset in `[start, end)` that has one of the ascending terms."""
        return max(self._offsets(terms, start, end), default=None)

    def count(self, start: int, end: int, section: Section = _ALL) -> int:
        """Return an upper bound on the number of a section's postings in `[start, end)`."""
        return sum(len(self._within(each, start, end)) for each in self._section(*section))

    def encode(self, start: int, end: int, section: Section = _ALL) -> bytes:
        """Return a section's sorted postings in `[start, end)`, with offsets from `start`."""
        postings = {
            posting & ~_OFFSET_MASK | _distance(start, posting)
            for partition in self._section(*section)
            for posting in self._within(partition, start, end)
        }
        return array("Q", sorted(postings)).tobytes()

    def totals(self, index: OffsetIndex, start: int, end: int, step: int) -> bytes:
        """Return the encoded totals of every `step`-th offset in a range that holds an entry."""
        offsets = range(start, min(end, self._end), step)
        candidates = offsets if len(offsets) < len(self._counts) else self._counts
        return encode_totals(
            (*count, at, at)
            for at in candidates
            if at in offsets and at in self._counts
            if index.is_paged_out(at) or index.get(at) & STATE_MASK in (State.DATA, State.DAMAGED)
            for count in self._counts[at]
        )

    def _offsets(self, terms: Sequence[int], start: int, end: int) -> set[Offset]:
        wanted = set(terms)
        return {
            Offset(self.start + _distance(self.start, posting))
            for number in self._partitions.keys() & map(_partition_of, terms)
            for posting in self._within(self._partitions[number], start, end)
            if posting >> OFFSET_BITS in wanted
        }

    def _section(self, low: int, high: int) -> list[array[int]]:
        return [each for first, each in self._partitions.items() if low <= first <= high]

    def _within(self, partition: array[int], start: int, end: int) -> array[int]:
        return partition[self._place(partition, start) : self._place(partition, end)]

    def _place(self, partition: array[int], offset: int) -> int:
        return bisect_left(partition, offset - self.start, key=partial(_distance, self.start))


def sections_of(
    buffer: PostingBuffer, offsets: range, count_max: int, section: Section = _ALL
) -> Iterator[Section]:
    """Yield ascending sections, each with up to `count_max` postings if it could be divided."""
    if section in _UNDIVIDED or buffer.count(offsets.start, offsets.stop, section) <= count_max:
        yield section
    else:
        middle = sum(section) // 2
        yield from sections_of(buffer, offsets, count_max, (section[0], middle))
        yield from sections_of(buffer, offsets, count_max, (middle + 1, section[1]))


def first_offsets(
    buffer: PostingBuffer, offsets: range, count_max: int, section: Section = _ALL
) -> range:
    """Return the first offsets that have up to `count_max` postings, and at least one offset."""
    first = offsets
    while len(first) > 1 and (count := buffer.count(first.start, first.stop, section)) > count_max:
        first = first[: max(1, len(first) // -(-count // count_max))]
    return first


def merge_postings(parts: Sequence[tuple[bytes, int]], low: int, high: int) -> bytes:
    """Add each part's number to its sorted postings; return those from `low` to `high`, sorted."""
    shifted: list[int] = []
    for data, shift in parts:
        postings = memoryview(data).cast("Q")
        within = postings[bisect_left(postings, low - shift) : bisect_right(postings, high - shift)]
        shifted += map(shift.__add__, within)
    return array("Q", dict.fromkeys(sorted(shifted))).tobytes()


def merge_ranges(
    columns: Sequence[tuple[Sequence[int], int]], count: int, low: int, end: int
) -> Iterator[tuple[int, int]]:
    """Split `[low, end)` into consecutive ranges, each with about `count` values of the columns.

    A column has ascending values, and a number that is added to each. Only a sample is read.
    """
    spacing = max(1, count // _SAMPLES_PER_RANGE)
    # Columns of hashes have similar values at the same place, so each is sampled at other places.
    samples = sorted(
        value + shift
        for number, (values, shift) in enumerate(columns)
        for value in values[number * spacing // len(columns) :: spacing]
    )
    step = count // spacing
    return pairwise([low, *sorted({each for each in samples[step::step] if low < each < end}), end])

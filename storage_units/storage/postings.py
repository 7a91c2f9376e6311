"""Buffering and sorting of the stream index's postings.

A posting states that the entry at an offset has a term. It is a u64: the term, and then 24 bits for
the offset, relative to the first one of its file. Encoded postings are little-endian.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections.abc import Sequence
from functools import partial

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

    def count(self, start: int, end: int) -> int:
        """Return an upper bound on the number of postings in `[start, end)`."""
        return sum(len(self._within(each, start, end)) for each in self._partitions.values())

    def encode(self, start: int, end: int) -> bytes:
        """Return the sorted postings in `[start, end)`, with offsets relative to `start`."""
        postings = {
            posting & ~_OFFSET_MASK | _distance(start, posting)
            for partition in self._partitions.values()
            for posting in self._within(partition, start, end)
        }
        return array("Q", sorted(postings)).tobytes()

    def totals(self, index: OffsetIndex, start: int, end: int, step: int) -> bytes:
        """Return the encoded totals of every `step`-th offset in a range that holds an entry."""
        return encode_totals(
            (*count, at, at)
            for at in filter(range(start, end, step).__contains__, self._counts)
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

    def _within(self, partition: array[int], start: int, end: int) -> array[int]:
        return partition[self._place(partition, start) : self._place(partition, end)]

    def _place(self, partition: array[int], offset: int) -> int:
        return bisect_left(partition, offset - self.start, key=partial(_distance, self.start))


def merge_postings(parts: Sequence[tuple[bytes, int]], low: int, high: int) -> bytes:
    """Add each part's number to its sorted postings; return those from `low` to `high`, sorted."""
    shifted = {posting + shift for data, shift in parts for posting in array("Q", data)}
    return array("Q", sorted(each for each in shifted if low <= each <= high)).tobytes()

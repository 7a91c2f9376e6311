"""Per-stream counts of a sample of the log, and the totals estimated from them. No I/O.

The sample is a set of disjoint offset ranges whose entries were counted. A gap between two ranges
is assumed to have their density. Once no gap is left, the totals are exact.
"""

from __future__ import annotations

from bisect import insort
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice, pairwise
from typing import NamedTuple

from corfu.errors import ConflictError, MissingCodecError, WireError
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.entry import ENTRY_HEAD_BYTES, RECORD_LENGTH_BYTES
from corfu.formats.labels import NO_STREAM, batch_labels, decode_columns, summary_of
from corfu.formats.value import Value
from corfu.stream_records import batches_in, expand_fields
from corfu.types import StreamId

RANGES_MAX = 1024
_COUNTERS_MAX = 200_000
"""Limit on the (range, stream) pairs of a sample, which bounds its memory with many streams."""


class StreamCount(NamedTuple):
    """Records of one stream in one entry. `size` is the uncompressed size of their values."""

    stream: StreamId
    records: int
    size: int
    is_exact: bool = True


def stream_runs(value: Value, codec: EntryCodec) -> tuple[tuple[StreamId, int], ...]:
    """Return an entry's (stream, number of stored records) pairs, in order.

    Raises:
        WireError: The labels are malformed.
        MissingCodecError: The pairs are compressed, and this process lacks the codec.
    """
    if not value.headers:
        return ((NO_STREAM, value.record_count),)
    summary = summary_of(value.headers)
    if summary.runs is not None:
        return summary.runs
    columns = codec.columns(value.headers)
    if isinstance(columns, MissingCodec):
        raise MissingCodecError(value.offset, columns.library, columns.dictionary)
    return decode_columns(summary, columns, value.record_count).runs


def count_entry(value: Value, codec: EntryCodec) -> Iterator[StreamCount]:
    """Count the records that stream readers receive from an entry. Raises as `stream_runs` does.

    The size is approximate if it takes a codec that this process lacks.
    """
    if labels := batch_labels(value.headers):
        if value.missing is not None:
            yield from (StreamCount(each.stream, each.count, each.size, False) for each in labels)
            return
        for batch, label, _ in batches_in(value, labels):
            try:
                (_, values, _, _), _ = expand_fields(value, batch, label.count)
            except (MissingCodecError, ConflictError):
                yield StreamCount(label.stream, label.count, label.size, False)
            else:
                yield StreamCount(label.stream, label.count, sum(map(len, filter(None, values))))
        return
    runs, total = stream_runs(value, codec), value.record_count
    if sum(count for _, count in runs) != total:
        raise WireError(f"the labels do not match the entry's {total} records")
    size = value.entry_bytes - ENTRY_HEAD_BYTES - len(value.headers) - RECORD_LENGTH_BYTES * total
    if len(runs) == 1:
        yield StreamCount(runs[0][0], total, size)
    elif value.missing is not None:
        yield from (StreamCount(stream, n, size * n // total, False) for stream, n in runs)
    else:
        lengths = map(len, value.records)
        yield from (StreamCount(stream, n, sum(islice(lengths, n))) for stream, n in runs)


class StreamTotals:
    """Records and bytes by stream. Estimates are fractional."""

    def __init__(self) -> None:
        self.records: defaultdict[StreamId, float] = defaultdict(float)
        self.sizes: defaultdict[StreamId, float] = defaultdict(float)

    def add(self, other: StreamTotals, factor: float = 1.0) -> None:
        """Add other totals, multiplied by `factor`."""
        for stream, records in other.records.items():
            self.records[stream] += records * factor
            self.sizes[stream] += other.sizes[stream] * factor


@dataclass(slots=True)
class CountedRange:
    """The counts of the offsets `[start, end)`.

    Large appends are kept apart. A sample rarely contains their main entries but often their parts,
    so their size is estimated from the parts, and their streams from the main entries.

    Attributes:
        ordinary: The records of ordinary entries.
        large: The records of the large appends whose main entries were read.
        payload_bytes: The size of those large appends.
        part_bytes: The size of the parts in the range.
        unreadable: The number of lost or malformed entries.
        approximate: The streams whose size is approximate.
        is_sampled: Whether some offsets of the range were estimated and not read.
        oldest_us: The timestamp of the first entry, if there is one.
    """

    start: int
    end: int
    ordinary: StreamTotals = field(default_factory=StreamTotals)
    large: StreamTotals = field(default_factory=StreamTotals)
    payload_bytes: int = 0
    part_bytes: float = 0.0
    unreadable: int = 0
    approximate: set[StreamId] = field(default_factory=set)
    is_sampled: bool = False
    oldest_us: int | None = None

    def add(self, count: StreamCount, *, is_large: bool = False) -> None:
        """Add the records of one stream in one entry."""
        totals = self.large if is_large else self.ordinary
        totals.records[count.stream] += count.records
        totals.sizes[count.stream] += count.size
        if not count.is_exact:
            self.approximate.add(count.stream)


def _combine(ranges: list[CountedRange], start: int, end: int) -> CountedRange:
    """Return one range for `[start, end)`, with each gap interpolated from its neighbours."""
    factors = [1.0] * len(ranges)
    combined = CountedRange(start, end)
    edges = [start, *(edge for each in ranges for edge in (each.start, each.end)), end]
    for index in range(len(ranges) + 1):
        if gap := edges[2 * index + 1] - edges[2 * index]:
            combined.is_sampled = True
            neighbours = [n for n in (index - 1, index) if 0 <= n < len(ranges)]
            for n in neighbours:
                factors[n] += gap / len(neighbours) / (ranges[n].end - ranges[n].start)
    for each, factor in zip(ranges, factors, strict=True):
        combined.ordinary.add(each.ordinary, factor)
        combined.part_bytes += each.part_bytes * factor
        combined.large.add(each.large)
        combined.payload_bytes += each.payload_bytes
        combined.unreadable += each.unreadable
        combined.approximate |= each.approximate
        combined.is_sampled |= each.is_sampled
        if combined.oldest_us is None:
            combined.oldest_us = each.oldest_us
    return combined


class LogSample:
    """Disjoint counted ranges of one log, in offset order."""

    def __init__(self) -> None:
        self.ranges: list[CountedRange] = []

    @property
    def has_large(self) -> bool:
        """Whether the main entry of a large append was counted."""
        return any(each.payload_bytes for each in self.ranges)

    def add(self, counted: CountedRange) -> None:
        """Add a range that lies in a gap and is not empty."""
        insort(self.ranges, counted, key=lambda each: each.start)

    def discard_below(self, offset: int) -> None:
        """Drop the ranges that start below a trim mark. Their remainder becomes a gap."""
        self.ranges = [each for each in self.ranges if each.start >= offset]

    def discard_streams(self, ends: Mapping[StreamId, int]) -> None:
        """Drop the ranges that have counted records of a stream below its offset in `ends`."""

        def is_stale(each: CountedRange) -> bool:
            counts = (*each.ordinary.records.items(), *each.large.records.items())
            return any(count and each.start < ends.get(stream, 0) for stream, count in counts)

        if ends:
            self.ranges = [each for each in self.ranges if not is_stale(each)]

    def discard_across(self, offset: int) -> None:
        """Drop the range that has offsets on both sides of `offset`, if there is one."""
        self.ranges = [each for each in self.ranges if not each.start < offset < each.end]

    def gaps(self, start: int, end: int) -> list[range]:
        """Return the uncounted ranges in `[start, end)`. No counted range may cross its ends."""
        inside = self._inside(start, end)
        starts, ends = [start, *(each.end for each in inside)], [*(x.start for x in inside), end]
        return [range(a, b) for a, b in zip(starts, ends, strict=True) if a < b]

    def estimate(self, start: int, end: int) -> tuple[StreamTotals, CountedRange] | None:
        """Return the totals of `[start, end)` and its combined range; None if nothing is known."""
        inside = self._inside(start, end)
        if start < end and not inside:
            return None
        combined, totals = _combine(inside, start, end), StreamTotals()
        totals.add(combined.ordinary)
        totals.add(combined.large)
        unassigned = combined.part_bytes - combined.payload_bytes
        if combined.is_sampled and unassigned > 0 and self.has_large:
            payload_bytes = sum(each.payload_bytes for each in self.ranges)
            for each in self.ranges:
                totals.add(each.large, unassigned / payload_bytes)
        return totals, combined

    def compact(self, start: int, end: int) -> None:
        """Merge neighbouring ranges in `[start, end)` while the sample is too large.

        The shortest merged range is preferred, because a trim discards whole ranges. Pairs without
        a gap come first, because a merged gap is never counted.
        """
        while self._is_too_large():
            pairs = [
                (a.end < b.start, b.end - a.start, index)
                for index, (a, b) in enumerate(pairwise(self.ranges))
                if start <= a.start and b.end <= end
            ]
            if not pairs:
                return
            index = min(pairs)[2]
            pair = self.ranges[index : index + 2]
            self.ranges[index : index + 2] = [_combine(pair, pair[0].start, pair[1].end)]

    def _is_too_large(self) -> bool:
        counters = sum(len(each.ordinary.records) for each in self.ranges)
        return len(self.ranges) > RANGES_MAX or counters > _COUNTERS_MAX

    def _inside(self, start: int, end: int) -> list[CountedRange]:
        return [each for each in self.ranges if start <= each.start and each.end <= end]

"""Latency histogram with buckets of fixed relative width.

It gives percentiles without storing every value. The layout is that of HDR histograms: each power
of two is divided into 256 equal buckets, so values from a nanosecond to an hour are accurate to
0.4 % and fit in a few kilobytes. The `hdrhistogram` library takes 1.1 us per value and this one
takes 0.15 us. At several 100,000 records per second the library would dominate the measurement.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from msgspec import Struct, field

SUB_BITS = 8
"""log2 of the buckets per power of two. A bucket is narrower than 1/256 of its values."""

EXACT_BELOW = 2 << SUB_BITS
"""Each value below this one has its own bucket."""


def bucket_of(value: int) -> int:
    """Return the index of the bucket for `value`, which must not be negative."""
    if value < EXACT_BELOW:
        return value
    shift = value.bit_length() - (SUB_BITS + 1)
    return (shift << SUB_BITS) + (value >> shift)


def highest_of(bucket: int) -> int:
    """Return the highest value that falls into `bucket`."""
    if bucket < EXACT_BELOW:
        return bucket
    shift = (bucket >> SUB_BITS) - 1
    return ((bucket - (shift << SUB_BITS) + 1) << shift) - 1


class Histogram(Struct):
    """A histogram of non-negative integers, in any unit.

    Attributes:
        counts: The number of values in each non-empty bucket.
        count: The number of values.
        total: The sum of the values.
        lowest: The exact minimum, or 0 if the histogram is empty.
        highest: The exact maximum, or 0 if the histogram is empty.
    """

    counts: dict[int, int] = field(default_factory=dict)
    count: int = 0
    total: int = 0
    lowest: int = 0
    highest: int = 0

    def record(self, value: int, times: int = 1) -> None:
        """Record a value `times` times. A negative value counts as 0."""
        value = max(value, 0)
        bucket = bucket_of(value)
        self.counts[bucket] = self.counts.get(bucket, 0) + times
        self._add_summary(value, value, times, value * times)

    def record_all(self, values: Iterable[int]) -> None:
        """Record many values. This is faster than calling `record` for each."""
        known = [max(value, 0) for value in values]
        if not known:
            return
        counts, sub_bits, exact = self.counts, SUB_BITS, EXACT_BELOW
        for value in known:
            # `bucket_of`, inlined: the call would be half of the cost.
            if value < exact:
                bucket = value
            else:
                shift = value.bit_length() - (sub_bits + 1)
                bucket = (shift << sub_bits) + (value >> shift)
            counts[bucket] = counts.get(bucket, 0) + 1
        self._add_summary(min(known), max(known), len(known), sum(known))

    def merge(self, other: Histogram) -> None:
        """Add all values of `other` to this histogram."""
        if not other.count:
            return
        for bucket, times in other.counts.items():
            self.counts[bucket] = self.counts.get(bucket, 0) + times
        self._add_summary(other.lowest, other.highest, other.count, other.total)

    def percentile(self, percent: float) -> int:
        """Return the given percentile, overestimated by at most one bucket.

        The 100th percentile is the exact maximum. An empty histogram returns 0.
        """
        assert 0 < percent <= 100
        if percent == 100:
            return self.highest
        # Round first: 99.9 % of 1,000 must be 999, not the floating-point 999.0000000000001.
        wanted = math.ceil(round(self.count * percent / 100, 6))
        seen = 0
        for bucket in sorted(self.counts):
            seen += self.counts[bucket]
            if seen >= wanted:
                return min(highest_of(bucket), self.highest)
        return self.highest

    @property
    def mean(self) -> float:
        """The exact mean, or 0 if the histogram is empty."""
        return self.total / self.count if self.count else 0.0

    def _add_summary(self, lowest: int, highest: int, count: int, total: int) -> None:
        self.lowest = min(self.lowest, lowest) if self.count else lowest
        self.highest = max(self.highest, highest)
        self.count += count
        self.total += total

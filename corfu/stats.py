"""What an opened log counts of its own work: totals, and what the last minute was like.

Counted once for each entry, never for each record, so that nobody pays for numbers that nobody
asks for. What the compiled path appends it counts itself (`corfu/fastpath/src/client/stats.rs`); both are put
together when somebody looks, on whatever thread: so what may grow meanwhile is copied first. Pure.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping

from msgspec import Struct, field

SPAN_S = 5.0
"""A rate is that of the last one to two such spans."""

_SPANS = 12
"""So many are looked back for latencies: the last minute."""

_DIGITS = 6
"""So many binary digits of a time are kept: a minute has some thousand different ones then, all of
which are looked at when somebody asks."""


class Span(Struct):
    """What was done in one span of `SPAN_S` seconds, of which it is the `number`-th."""

    number: int
    records: int = 0
    bytes: int = 0
    times: dict[int, int] = field(default_factory=dict)
    """How long entries took, in microseconds, and how often each time came."""


SpanFields = tuple[int, int, int, list[tuple[int, int]]]
"""The same of the compiled path."""


class Tally:
    """Entries of one kind: appended, or read."""

    def __init__(self) -> None:
        self.entries = 0
        self.records = 0
        self.bytes = 0
        self._spans: deque[Span] = deque(maxlen=_SPANS)

    def add(self, now: float, entries: int, records: int, size: int) -> Span:
        """Count entries that are done, and how many bytes their records have."""
        self.entries += entries
        self.records += records
        self.bytes += size
        number = int(now // SPAN_S)
        if not self._spans or self._spans[-1].number != number:
            self._spans.append(Span(number))
        span = self._spans[-1]
        span.records += records
        span.bytes += size
        return span

    def add_append(self, now: float, began: float, records: int, size: int) -> None:
        """Count an entry that was appended; the first of its calls began at `began`."""
        times, took_us = self.add(now, 1, records, size).times, _rounded(int((now - began) * 1e6))
        times[took_us] = times.get(took_us, 0) + 1

    def rates(self, now: float, opened: float) -> tuple[float, float]:
        """Return records and bytes a second, lately; the log was opened at `opened`."""
        first = int(now // SPAN_S) - 1
        spans = [span for span in list(self._spans) if span.number >= first]
        seconds = now - max(first * SPAN_S, opened)
        if seconds <= 0:
            return 0.0, 0.0
        records, size = sum(span.records for span in spans), sum(span.bytes for span in spans)
        return records / seconds, size / seconds

    def times(self, now: float) -> Histogram:
        """Return how long the appends of the last minute took, in microseconds."""
        first, times = int(now // SPAN_S) - _SPANS + 1, dict[int, int]()
        for span in list(self._spans):
            if span.number >= first:
                for took_us, count in list(span.times.items()):
                    times[took_us] = times.get(took_us, 0) + count
        found = Histogram()
        for took_us, count in times.items():
            found.record(took_us, count)
        return found

    def plus(self, entries: int, records: int, size: int, spans: Iterable[SpanFields]) -> Tally:
        """Return this together with what the compiled path has counted."""
        both = Tally()
        both.entries, both.records = self.entries + entries, self.records + records
        both.bytes = self.bytes + size
        others = [Span(each[0], each[1], each[2], dict(each[3])) for each in spans]
        both._spans = deque([*self._spans, *others])
        return both


def _rounded(time_us: int) -> int:
    """Return a time to within 3 %, never a shorter one."""
    return time_us | ((1 << max(0, time_us.bit_length() - _DIGITS)) - 1)


class Appends(Struct, frozen=True, kw_only=True):
    """What a log knows of its appends, and of what went wrong with them and with reads."""

    done: Tally = field(default_factory=Tally)
    entries_under_way: int = 0
    bytes_under_way: int = 0
    retries: int = 0
    retransmissions: int = 0
    failovers: int = 0


class LogStats(Struct, frozen=True, kw_only=True):
    """What one opened log has done. Totals only rise; all else is of now or of lately.

    Bytes are those of records, as the program has them. A rate is that of the last 5 to 10 seconds,
    and a latency that of the appends that ended in the last minute, from the call to its position:
    each entry counts once, with the call in it that waited longest. Latencies are told to within
    3 %; both are 0 where there was nothing.

    Attributes:
        cache_hits: Offsets that were read out of this process's memory.
        cache_misses: Offsets that were looked for there and had to be read elsewhere.
        cache_bytes: What is kept there now.
        records_appended: Records that were appended.
        entries_appended: Entries in which they are.
        bytes_appended: Their bytes.
        records_read: Records that were read, scanned or followed.
        entries_read: Entries of which they are.
        bytes_read: Their bytes.
        records_appended_per_s: The rate.
        bytes_appended_per_s: The rate.
        records_read_per_s: The rate.
        bytes_read_per_s: The rate.
        append_p50_s: Half of the appends took no longer.
        append_p99_s: 99 % of the appends took no longer.
        append_max_s: The longest append.
        entries_under_way: Entries that are on their way into the log.
        bytes_under_way: Bytes of records that have no verdict yet, queued ones among them: what
            `drain` bounds.
        retries: How often an entry had to be written at another offset, or a read begun anew.
        retransmissions: Requests, and parts of them, that were sent again for want of an answer.
        failovers: How often another epoch took over: after a change of leader or of units.
    """

    cache_hits: int = 0
    cache_misses: int = 0
    cache_bytes: int = 0
    records_appended: int = 0
    entries_appended: int = 0
    bytes_appended: int = 0
    records_read: int = 0
    entries_read: int = 0
    bytes_read: int = 0
    records_appended_per_s: float = 0.0
    bytes_appended_per_s: float = 0.0
    records_read_per_s: float = 0.0
    bytes_read_per_s: float = 0.0
    append_p50_s: float = 0.0
    append_p99_s: float = 0.0
    append_max_s: float = 0.0
    entries_under_way: int = 0
    bytes_under_way: int = 0
    retries: int = 0
    retransmissions: int = 0
    failovers: int = 0

    @property
    def cache_hit_ratio(self) -> float:
        """The share of offsets that were read out of memory; 0 before anything was read."""
        looked = self.cache_hits + self.cache_misses
        return self.cache_hits / looked if looked else 0.0


def stats_of(
    appends: Appends, read: Tally, cache: tuple[int, int, int], now: float, opened: float
) -> LogStats:
    """Return what a log tells that was opened at `opened`; `cache` is what it says of its cache."""
    done, times = appends.done, appends.done.times(now)
    appended_rates, read_rates = done.rates(now, opened), read.rates(now, opened)
    return LogStats(
        cache_hits=cache[0],
        cache_misses=cache[1],
        cache_bytes=cache[2],
        records_appended=done.records,
        entries_appended=done.entries,
        bytes_appended=done.bytes,
        records_read=read.records,
        entries_read=read.entries,
        bytes_read=read.bytes,
        records_appended_per_s=appended_rates[0],
        bytes_appended_per_s=appended_rates[1],
        records_read_per_s=read_rates[0],
        bytes_read_per_s=read_rates[1],
        append_p50_s=times.percentile(50) / 1e6,
        append_p99_s=times.percentile(99) / 1e6,
        append_max_s=times.percentile(100) / 1e6,
        entries_under_way=appends.entries_under_way,
        bytes_under_way=appends.bytes_under_way,
        retries=appends.retries,
        retransmissions=appends.retransmissions,
        failovers=appends.failovers,
    )


# Latencies in a histogram of fixed relative width: percentiles without keeping every value.
#
# The layout is that of HDR histograms: each power of two is cut into 256 equal buckets, so a value
# is told to within 0.4 %, from a nanosecond to an hour, in a few kilobytes. An own one, because the
# library `hdrhistogram` takes 1.1 us for a value where this takes 0.15: at several 100,000 records
# a second the measuring would be most of what is measured.

SUB_BITS = 8
"""Buckets in a power of two, as a power of two: a bucket's width is below 1/256 of its values."""

EXACT_BELOW = 2 << SUB_BITS
"""Every value below has a bucket of its own."""


def bucket_of(value: int) -> int:
    """Return the number of the bucket that holds `value`, which is not negative."""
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
    """How often each value came. Values are integers from 0 on, of whatever unit.

    Attributes:
        counts: How many values fell into each bucket that is not empty.
        count: How many values there were.
        total: Their sum.
        lowest: The lowest, exactly; 0 if there was none.
        highest: The highest, exactly; 0 if there was none.
    """

    counts: dict[int, int] = field(default_factory=dict)
    count: int = 0
    total: int = 0
    lowest: int = 0
    highest: int = 0

    def record(self, value: int, times: int = 1) -> None:
        """Count a value; one below 0 counts as 0."""
        value = max(value, 0)
        bucket = bucket_of(value)
        self.counts[bucket] = self.counts.get(bucket, 0) + times
        self._note(value, value, times, value * times)

    def record_all(self, values: Iterable[int]) -> None:
        """Count many values; cheaper than one by one."""
        known = [max(value, 0) for value in values]
        if not known:
            return
        counts, sub_bits, exact = self.counts, SUB_BITS, EXACT_BELOW
        for value in known:
            # `bucket_of`, written out: the call would be half of the cost.
            if value < exact:
                bucket = value
            else:
                shift = value.bit_length() - (sub_bits + 1)
                bucket = (shift << sub_bits) + (value >> shift)
            counts[bucket] = counts.get(bucket, 0) + 1
        self._note(min(known), max(known), len(known), sum(known))

    def merge(self, other: Histogram) -> None:
        """Count all that `other` has counted."""
        if not other.count:
            return
        for bucket, times in other.counts.items():
            self.counts[bucket] = self.counts.get(bucket, 0) + times
        self._note(other.lowest, other.highest, other.count, other.total)

    def percentile(self, percent: float) -> int:
        """Return a value that `percent` % of all do not exceed, at most one bucket too high.

        100 gives the highest value exactly. 0 if nothing was recorded.
        """
        assert 0 < percent <= 100
        if percent == 100:
            return self.highest
        # Rounded: 99.9 % of 1,000 is 999, and not the 999.0000000000001 that floats make of it.
        wanted = math.ceil(round(self.count * percent / 100, 6))
        seen = 0
        for bucket in sorted(self.counts):
            seen += self.counts[bucket]
            if seen >= wanted:
                return min(highest_of(bucket), self.highest)
        return self.highest

    @property
    def mean(self) -> float:
        """The mean, exactly; 0 if nothing was recorded."""
        return self.total / self.count if self.count else 0.0

    def as_json(self) -> dict[str, object]:
        """Return what `from_json` takes, for another process."""
        return {
            "counts": [[bucket, self.counts[bucket]] for bucket in sorted(self.counts)],
            "total": self.total,
            "lowest": self.lowest,
            "highest": self.highest,
        }

    @classmethod
    def from_json(cls, stored: Mapping[str, object]) -> Histogram:
        """Return the histogram that `as_json` wrote.

        Raises:
            ValueError: It is something else.
        """
        counts, total = stored.get("counts"), stored.get("total")
        lowest, highest = stored.get("lowest"), stored.get("highest")
        if not (isinstance(counts, list) and isinstance(total, int)):
            raise ValueError("no histogram: counts or total is missing")  # noqa: TRY004
        if not (isinstance(lowest, int) and isinstance(highest, int)):
            raise ValueError("no histogram: lowest or highest is missing")  # noqa: TRY004
        known = {int(bucket): int(times) for bucket, times in counts}
        return cls(known, sum(known.values()), total, lowest, highest)

    def _note(self, lowest: int, highest: int, count: int, total: int) -> None:
        self.lowest = min(self.lowest, lowest) if self.count else lowest
        self.highest = max(self.highest, highest)
        self.count += count
        self.total += total

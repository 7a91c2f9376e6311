"""Client statistics: totals, and the rates and latencies of the last minute.

Counters are updated once per entry, never per record, so that they cost almost nothing. The fast
path counts its own appends (`corfu/fastpath/src/client/stats.rs`), and the two are merged when the
statistics are read. That can happen on any thread, so collections that may grow meanwhile are
copied first, with `copy`, which is atomic even without the GIL.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from msgspec import Struct, field

from corfu.histogram import Histogram

INTERVAL_S = 5.0
"""The length of a counting interval. Rates cover the last one to two intervals."""

_INTERVALS = 12
"""The number of intervals that latencies cover: one minute."""

_PRECISION_BITS = 6
"""The significant bits kept of a latency.

This limits a minute to a few thousand distinct values, all of which are visited on each read.
"""


class Interval(Struct):
    """The counts of one interval of `INTERVAL_S` seconds. `number` is the interval's index."""

    number: int
    records: int = 0
    bytes: int = 0
    times: dict[int, int] = field(default_factory=dict)
    """The number of entries for each append latency, in microseconds."""


IntervalFields = tuple[int, int, int, list[tuple[int, int]]]
"""The fields of an `Interval`, as the fast path reports them."""


class ThroughputCounter:
    """Totals and recent rates of either appended or read entries."""

    def __init__(self) -> None:
        self.entries = 0
        self.records = 0
        self.bytes = 0
        self._intervals: deque[Interval] = deque(maxlen=_INTERVALS)

    def add(self, now: float, entries: int, records: int, size: int) -> Interval:
        """Count completed entries, whose records have `size` bytes in total."""
        self.entries += entries
        self.records += records
        self.bytes += size
        number = int(now // INTERVAL_S)
        if not self._intervals or self._intervals[-1].number != number:
            self._intervals.append(Interval(number))
        interval = self._intervals[-1]
        interval.records += records
        interval.bytes += size
        return interval

    def add_append(self, now: float, began: float, records: int, size: int) -> None:
        """Count an appended entry, whose earliest append call started at `began`."""
        times, took_us = self.add(now, 1, records, size).times, _rounded(int((now - began) * 1e6))
        times[took_us] = times.get(took_us, 0) + 1

    def rates(self, now: float, opened: float) -> tuple[float, float]:
        """Return the recent records/s and bytes/s of a log that was opened at `opened`."""
        first = int(now // INTERVAL_S) - 1
        intervals = [interval for interval in self._intervals.copy() if interval.number >= first]
        seconds = now - max(first * INTERVAL_S, opened)
        if seconds <= 0:
            return 0.0, 0.0
        records, size = (
            sum(interval.records for interval in intervals),
            sum(interval.bytes for interval in intervals),
        )
        return records / seconds, size / seconds

    def times(self, now: float) -> Histogram:
        """Return the append latencies of the last minute, in microseconds."""
        first, times = int(now // INTERVAL_S) - _INTERVALS + 1, dict[int, int]()
        for interval in self._intervals.copy():
            if interval.number >= first:
                for took_us, count in interval.times.copy().items():
                    times[took_us] = times.get(took_us, 0) + count
        found = Histogram()
        for took_us, count in times.items():
            found.record(took_us, count)
        return found

    def plus(
        self, entries: int, records: int, size: int, intervals: Iterable[IntervalFields]
    ) -> ThroughputCounter:
        """Return a new counter that adds the fast path's counts to these."""
        both = ThroughputCounter()
        both.entries, both.records = self.entries + entries, self.records + records
        both.bytes = self.bytes + size
        others = [Interval(each[0], each[1], each[2], dict(each[3])) for each in intervals]
        both._intervals = deque([*self._intervals.copy(), *others])
        return both


def _rounded(time_us: int) -> int:
    """Round a latency up by at most 3 %."""
    return time_us | ((1 << max(0, time_us.bit_length() - _PRECISION_BITS)) - 1)


class AppendStats(Struct, frozen=True, kw_only=True):
    """A backend's append counters, and its counts of retries and failovers."""

    done: ThroughputCounter = field(default_factory=ThroughputCounter)
    entries_slow_path: int = 0
    entries_in_flight: int = 0
    bytes_in_flight: int = 0
    retries: int = 0
    retransmissions: int = 0
    failovers: int = 0


class LogStats(Struct, frozen=True, kw_only=True):
    """Statistics of one opened log. Totals only increase. Other values are current or recent.

    Byte counts are of record data, as the program sees it. Rates cover the last 5 to 10 seconds.
    Latencies cover the appends that completed in the last minute, measured from the call to its
    result and accurate to 3 %. Each entry counts once, with the latency of its longest-waiting
    call. Rates and latencies are 0 if there was no activity.

    Attributes:
        cache_hits: Entries that were read from this process's cache. A cluster's client caches only
            the parts of large appends.
        cache_misses: Offsets that were not in the cache and had to be fetched.
        cache_bytes: The current size of the cache.
        records_appended: Records appended.
        entries_appended: Entries that hold the appended records.
        entries_slow_path: Appended entries that a cluster client wrote in Python instead of the
            fast path. These are retried entries, fan-out writes, entries above 64 KiB, and all
            entries if the compiled module is missing.
        bytes_appended: Bytes of the appended records.
        records_read: Records read, scanned or followed.
        entries_read: Entries that hold the records read.
        bytes_read: Bytes of the records read.
        records_appended_per_s: The recent rate of appended records.
        bytes_appended_per_s: The recent rate of appended bytes.
        records_read_per_s: The recent rate of records read.
        bytes_read_per_s: The recent rate of bytes read.
        append_p50_s: The median append latency.
        append_p99_s: The 99th percentile of append latency.
        append_max_s: The highest append latency.
        entries_under_way: Entries in flight.
        bytes_under_way: Bytes of queued and in-flight records. `drain` limits this value.
        retries: How often an entry was rewritten at another offset, or a read was restarted.
        retransmissions: Requests and fragments that were sent again because no reply arrived.
        failovers: Epoch changes seen, which follow a change of leader or of storage units.
    """

    cache_hits: int = 0
    cache_misses: int = 0
    cache_bytes: int = 0
    records_appended: int = 0
    entries_appended: int = 0
    entries_slow_path: int = 0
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
        """The fraction of offsets read from the cache, or 0 before the first read."""
        lookups = self.cache_hits + self.cache_misses
        return self.cache_hits / lookups if lookups else 0.0


def stats_of(
    appends: AppendStats,
    read: ThroughputCounter,
    cache: tuple[int, int, int],
    now: float,
    opened: float,
) -> LogStats:
    """Build the `LogStats` of a log opened at `opened`. `cache` is (hits, misses, bytes)."""
    done, times = appends.done, appends.done.times(now)
    appended_rates, read_rates = done.rates(now, opened), read.rates(now, opened)
    return LogStats(
        cache_hits=cache[0],
        cache_misses=cache[1],
        cache_bytes=cache[2],
        records_appended=done.records,
        entries_appended=done.entries,
        entries_slow_path=appends.entries_slow_path,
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
        entries_under_way=appends.entries_in_flight,
        bytes_under_way=appends.bytes_in_flight,
        retries=appends.retries,
        retransmissions=appends.retransmissions,
        failovers=appends.failovers,
    )

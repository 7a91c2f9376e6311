"""What an opened log counts of its own work: totals, and what the last minute was like.

Counted once for each entry, never for each record, so that nobody pays for numbers that nobody
asks for. What the compiled path appends it counts itself (`corfu/fastpath/src/client/stats.rs`); both are put
together when somebody looks, on whatever thread: so what may grow meanwhile is copied first. Pure.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from msgspec import Struct, field

from corfu.histogram import Histogram

INTERVAL_S = 5.0
"""A rate is that of the last one to two such spans."""

_INTERVALS = 12
"""So many are looked back for latencies: the last minute."""

_PRECISION_BITS = 6
"""So many binary digits of a time are kept: a minute has some thousand different ones then, all of
which are looked at when somebody asks."""


class Interval(Struct):
    """What was done in one span of `INTERVAL_S` seconds, of which it is the `number`-th."""

    number: int
    records: int = 0
    bytes: int = 0
    times: dict[int, int] = field(default_factory=dict)
    """How long entries took, in microseconds, and how often each time came."""


IntervalFields = tuple[int, int, int, list[tuple[int, int]]]
"""The same of the compiled path."""


class ThroughputCounter:
    """Entries of one kind: appended, or read."""

    def __init__(self) -> None:
        self.entries = 0
        self.records = 0
        self.bytes = 0
        self._intervals: deque[Interval] = deque(maxlen=_INTERVALS)

    def add(self, now: float, entries: int, records: int, size: int) -> Interval:
        """Count entries that are done, and how many bytes their records have."""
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
        """Count an entry that was appended; the first of its calls began at `began`."""
        times, took_us = self.add(now, 1, records, size).times, _rounded(int((now - began) * 1e6))
        times[took_us] = times.get(took_us, 0) + 1

    def rates(self, now: float, opened: float) -> tuple[float, float]:
        """Return records and bytes a second, lately; the log was opened at `opened`."""
        first = int(now // INTERVAL_S) - 1
        intervals = [interval for interval in list(self._intervals) if interval.number >= first]
        seconds = now - max(first * INTERVAL_S, opened)
        if seconds <= 0:
            return 0.0, 0.0
        records, size = (
            sum(interval.records for interval in intervals),
            sum(interval.bytes for interval in intervals),
        )
        return records / seconds, size / seconds

    def times(self, now: float) -> Histogram:
        """Return how long the appends of the last minute took, in microseconds."""
        first, times = int(now // INTERVAL_S) - _INTERVALS + 1, dict[int, int]()
        for interval in list(self._intervals):
            if interval.number >= first:
                for took_us, count in list(interval.times.items()):
                    times[took_us] = times.get(took_us, 0) + count
        found = Histogram()
        for took_us, count in times.items():
            found.record(took_us, count)
        return found

    def plus(
        self, entries: int, records: int, size: int, intervals: Iterable[IntervalFields]
    ) -> ThroughputCounter:
        """Return this together with what the compiled path has counted."""
        both = ThroughputCounter()
        both.entries, both.records = self.entries + entries, self.records + records
        both.bytes = self.bytes + size
        others = [Interval(each[0], each[1], each[2], dict(each[3])) for each in intervals]
        both._intervals = deque([*self._intervals, *others])
        return both


def _rounded(time_us: int) -> int:
    """Return a time to within 3 %, never a shorter one."""
    return time_us | ((1 << max(0, time_us.bit_length() - _PRECISION_BITS)) - 1)


class AppendStats(Struct, frozen=True, kw_only=True):
    """What a log knows of its appends, and of what went wrong with them and with reads."""

    done: ThroughputCounter = field(default_factory=ThroughputCounter)
    entries_in_flight: int = 0
    bytes_in_flight: int = 0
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
        lookups = self.cache_hits + self.cache_misses
        return self.cache_hits / lookups if lookups else 0.0


def stats_of(
    appends: AppendStats,
    read: ThroughputCounter,
    cache: tuple[int, int, int],
    now: float,
    opened: float,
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
        entries_under_way=appends.entries_in_flight,
        bytes_under_way=appends.bytes_in_flight,
        retries=appends.retries,
        retransmissions=appends.retransmissions,
        failovers=appends.failovers,
    )

"""Records and meters of the workloads. All contenders share them, and so have the same overhead."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import cycle, islice

from corfu.histogram import Histogram

EVENT_BYTES = 105
EVENT_HEADERS = {"source": b"shop"}
STAMP_BYTES = 8

Clock = Callable[[], int]


class RecordPool:
    """Cycle of records and keys, generated in advance so that generating them is not measured."""

    def __init__(self, records: Sequence[bytes]) -> None:
        self._records = cycle(records)
        self._keys = cycle([b"customer-%d" % number for number in range(5003)])
        self.taken = 0

    @classmethod
    def random(cls, size: int) -> RecordPool:
        """Return a pool of random records of `size` bytes each."""
        return cls([os.urandom(size) for _ in range(min(1024, (64 << 20) // size))])

    @classmethod
    def events(cls) -> RecordPool:
        """Return a pool of JSON events, large enough that no batch holds an event twice."""
        bits = random.Random(1).getrandbits  # noqa: S311 - only fills in sample data
        form = (
            b'{"customer": "%06x", "action": "add_to_cart", "product": "%04x", "session": "%024x"}'
        )
        return cls([form % (bits(20), bits(16), bits(96)) for _ in range(16_384)])

    def one(self) -> bytes:
        """Return the next record, wrapping around after the last one."""
        self.taken += 1
        return next(self._records)

    def many(self, count: int) -> list[bytes]:
        """Return the next `count` records."""
        self.taken += count
        return list(islice(self._records, count))

    def keyed(self, count: int) -> Iterator[tuple[bytes, bytes]]:
        """Return the next `count` pairs of a record and a key."""
        return zip(self.many(count), self._keys, strict=False)


class PeerMeter:
    """Counter of the records completed between the end of the warm-up and the end of the run.

    If a stall lasts for the whole window, the window is extended to the first completion.
    """

    def __init__(self, warm_s: float, seconds: float, now: Clock = time.monotonic_ns) -> None:
        self.now = now
        self.seconds = seconds
        self.records = self.total = 0
        self._latencies: list[int] = []
        self._begin = now() + round(warm_s * 1e9)
        self._end = self._begin + round(seconds * 1e9)

    def is_done(self) -> bool:
        """Return True if the measurement has ended."""
        return self.records > 0 and self.now() >= self._end

    def count(self, records: int, called: int | None = None) -> None:
        """Count records that have just completed. `called` is when their append call began."""
        now = self.now()
        self.total += records
        if self._begin <= now and (now < self._end or not self.records):
            self.records += records
            self.seconds = max(self.seconds, (now - self._begin) / 1e9)
            if called is not None:
                self._latencies.append(now - called)

    def latency(self) -> Histogram:
        """Return the histogram of latencies, in nanoseconds."""
        latency = Histogram()
        latency.record_all(self._latencies)
        return latency


class FillMeter(PeerMeter):
    """Meter that ends after `count` records were taken from a pool, or after `seconds`."""

    def __init__(self, records: RecordPool, count: int, seconds: float) -> None:
        super().__init__(0.0, seconds)
        self._pool, self._count = records, records.taken + count

    def is_done(self) -> bool:
        """Return True once either limit is reached."""
        return self._pool.taken >= self._count or super().is_done()


class ScanMeter(PeerMeter):
    """Meter of one pass over `count` records.

    The measurement begins after the first batch, so it excludes connecting and joining a group.
    """

    def __init__(self, count: int, now: Clock = time.monotonic_ns) -> None:
        super().__init__(0.0, 0.0, now)
        self.left = count

    def is_done(self) -> bool:
        """Return True after the last record."""
        return self.left <= 0

    def read(self, records: int) -> None:
        """Count a batch of records that was just read."""
        self.left -= records
        if not self.total and self.left > 0:
            self._begin = self.now()
        else:
            self.records += records
            self.seconds = (self.now() - self._begin) / 1e9
        self.total += records

    def batches(self, records_max: int) -> Iterator[int]:
        """Yield how many records to read next, beginning with one, and count them afterwards."""
        while not self.is_done():
            records = min(records_max, self.left) if self.total else 1
            yield records
            self.read(records)


class DeliveryMeter(PeerMeter):
    """Meter of the delay from each record's scheduled time to its delivery.

    It waits for all `count` records however late they are, so it has no coordinated omission.
    """

    def __init__(self, count: int, seconds: float, now: Clock = time.monotonic_ns) -> None:
        super().__init__(0.0, seconds, now)
        self._count = count

    def is_done(self) -> bool:
        """Return True once all records have been delivered."""
        return self.records >= self._count

    def deliver(self, record: bytes) -> None:
        """Count a record made by `stamped`. The time 0 marks a record of the warm-up."""
        self.total += 1
        if scheduled := int.from_bytes(record[:STAMP_BYTES]):
            self.records += 1
            self._latencies.append(self.now() - scheduled)


def stamped(record: bytes, scheduled_ns: int) -> bytes:
    """Return `record` with its first bytes replaced by a time of the monotonic clock."""
    return scheduled_ns.to_bytes(STAMP_BYTES) + record[STAMP_BYTES:]

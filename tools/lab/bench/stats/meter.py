"""Counting in a worker process. It must be cheap, because its cost is part of the result."""

from __future__ import annotations

from collections.abc import Callable

from corfu.histogram import Histogram

from .workload import WorkloadStats

TICK_S = 0.25
"""Interval at which throughput is sampled."""

ERROR_MESSAGES_MAX = 16
"""Maximum number of distinct error messages. They include offsets, so thousands can differ."""


class Meter:
    """Counts the records, latencies and errors of one worker between `begin` and `end`.

    The hot path is only `samples.append(nanoseconds)`. `fold` and `tick` aggregate the samples.
    """

    def __init__(self, records: int = 0, size: int = 0) -> None:
        """Create a meter.

        Args:
            records: Number of records per latency sample, or 0 if `add` counts the records.
            size: Size of each record in bytes.
        """
        self.samples: list[int] = []
        self.collect: Callable[[], list[int]] = list
        """Called by `fold` to fetch samples that are recorded elsewhere, such as in Rust."""

        self.latency = Histogram()
        self.records = 0
        self.bytes = 0
        self.errors: dict[str, int] = {}
        self._weight = (records, records * size)
        self._rates: list[tuple[float, float]] = []
        self._begin_ns = self._last_ns = self._end_ns = 0
        self._last_records = 0

    def add(self, records: int, size: int) -> None:
        """Count records, of `size` bytes in total, that no latency sample accounts for."""
        self.records += records
        self.bytes += size

    def error(self, error: Exception) -> None:
        """Count a failed call."""
        text = f"{type(error).__name__}: {error}"
        if text not in self.errors and len(self.errors) >= ERROR_MESSAGES_MAX:
            text = type(error).__name__
        self.errors[text] = self.errors.get(text, 0) + 1

    def begin(self, now_ns: int) -> None:
        """Start the measurement window, discarding everything counted during the warm-up."""
        self.fold()
        self.latency = Histogram()
        self.records = self.bytes = self._last_records = 0
        self.errors.clear()
        self._rates.clear()
        self._begin_ns = self._last_ns = now_ns

    def tick(self, now_ns: int) -> None:
        """Record the throughput since the previous tick."""
        self.fold()
        elapsed_ns = now_ns - self._last_ns
        if elapsed_ns > 0:
            # Round to the scheduled tick time, so that several workers' rates can be summed.
            at = round((now_ns - self._begin_ns) / 1e9 / TICK_S) * TICK_S
            self._rates.append((at, (self.records - self._last_records) / (elapsed_ns / 1e9)))
        self._last_records, self._last_ns = self.records, now_ns

    def end(self, now_ns: int) -> None:
        """End the window. Calls that finish later add to the latency but not to the counts."""
        # A rate over a few milliseconds would be meaningless.
        if now_ns - self._last_ns > TICK_S * 0.5e9 or not self._rates:
            self.tick(now_ns)
        else:
            self.fold()
        self._end_ns = now_ns
        self._weight = (0, 0)

    def stats(self, what: str) -> WorkloadStats:
        """Return the statistics. Call this after all calls have finished."""
        records, size = self.records, self.bytes
        self.fold()
        return WorkloadStats(
            what=what,
            records=records,
            bytes=size,
            seconds=(self._end_ns - self._begin_ns) / 1e9,
            latency=self.latency,
            errors=self.errors,
            rates=tuple(self._rates),
        )

    def fold(self) -> None:
        """Move the pending samples into the histogram and the record counts."""
        self.samples += self.collect()
        count = len(self.samples)
        self.latency.record_all(self.samples[:count])
        # Delete in place: the hot path holds this list's `append`, maybe on another thread.
        del self.samples[:count]
        records, size = self._weight
        self.records += records * count
        self.bytes += size * count

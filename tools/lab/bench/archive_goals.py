"""The goals of `corfu bench archive`, and the figures that are compared with them. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from corfu.histogram import Histogram

from .goals import MB, Figures, Goal, median_figures

GOALS = (
    Goal("latency", "p50_ratio", 1.05),
    Goal("latency", "p99_ratio", 1.25),
    Goal("worker", "32kb_mb_per_cpu_s", 150, is_minimum=True),
    Goal("worker", "1kb_entries_per_cpu_s", 40_000, is_minimum=True),
    Goal("retention", "stored_per_live_byte", 2),
    Goal("retention", "written_per_appended_byte", 2),
    Goal("lookup", "separate_s", 1),
    Goal("lookup", "separate_percent_read", 2),
    Goal("lookup", "mixed_s", 1),
    Goal("lookup", "mixed_percent_read", 2),
    Goal("scan", "mb_per_s", 200, is_minimum=True),
    Goal("compaction", "records_per_key", 2),
    Goal("compaction", "peak_memory_mb", 512),
    Goal("backup", "lag_s_max", 90),
)


def latency_figures(rounds: Sequence[tuple[Histogram, Histogram]]) -> Figures:
    """Return medians over rounds that each have the latencies without and with the archive."""

    def compare(without: Histogram, with_archive: Histogram, percent: int) -> Figures:
        off, on, name = without.percentile(percent), with_archive.percentile(percent), f"p{percent}"
        return {f"{name}_ms_off": off / 1e6, f"{name}_ms_on": on / 1e6, f"{name}_ratio": on / off}

    return median_figures([compare(*pair, 50) | compare(*pair, 99) for pair in rounds])


def longest_lag_s(tails: Sequence[tuple[float, int]], points: Sequence[tuple[float, int]]) -> float:
    """Return the longest time for which an appended offset was in no restore point.

    Args:
        tails: Samples of the log's tail, as ascending pairs of a time and an offset.
        points: For each restore point, the time at which it was complete, and its end. The last
            one must reach the last sample.
    """
    # An offset below a sampled tail may have been appended right after the previous sample.
    return max(
        (
            next(done_at for done_at, end in points if end >= tail) - earlier_at
            for (earlier_at, earlier_tail), (_, tail) in pairwise(tails)
            if tail > earlier_tail
        ),
        default=0.0,
    )


@dataclass(frozen=True, slots=True)
class ArchiverUsage:
    """What archivers have used: CPU time, and bytes of data files that they read and wrote."""

    cpu_s: float
    bytes_read: int
    bytes_written: int

    def since(self, earlier: ArchiverUsage) -> ArchiverUsage:
        """Return what was used after an earlier sample."""
        return ArchiverUsage(
            self.cpu_s - earlier.cpu_s,
            self.bytes_read - earlier.bytes_read,
            self.bytes_written - earlier.bytes_written,
        )


def retention_figures(*, appended: int, live: int, stored: int, written: int) -> Figures:
    """Return the archive's size and writes, relative to the bytes of the records."""
    return {
        "live_mb": live / MB,
        "stored_per_live_byte": stored / live,
        "written_per_appended_byte": written / appended,
    }

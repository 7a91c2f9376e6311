"""Detection of units whose fsyncs stay far slower than those of their peers. No I/O.

Rule `slow-among-peers`: the units of a chain store the same entries, so load slows them all. Only a
lasting difference between them points to a disk.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from statistics import median_low
from typing import NamedTuple

from corfu.cluster.placement import Chain
from corfu.types import UnitId

from .outliers import OutlierTracker

Counters = Mapping[str, int]

SAMPLES = 6
"""Consecutive slow samples after which a unit is degraded. Half as many normal ones clear it."""

_SLOW_TIMES, _SLOW_MARGIN_US = 5, 20_000
"""A sample is slow if it exceeds this multiple of the peers' time by this margin."""

_COMMITS, _TOTAL_US = "commit_within_us_inf", "commit_total_us"


class CommitTimes(NamedTuple):
    """The mean commit time of a unit in one sample, and the median of its peers' means."""

    own_us: int
    peers_us: int


class SlowDiskDetector:
    """Compares periodic samples of the counters of the units that take new entries."""

    def __init__(self) -> None:
        self.means_us: Mapping[UnitId, int] = {}
        """The latest mean commit time of each unit in the last sample; 0 if it is unknown."""
        self._before: Mapping[UnitId, Counters] = {}
        self._tracker: OutlierTracker[UnitId, CommitTimes] = OutlierTracker(SAMPLES)

    @property
    def degraded(self) -> Mapping[UnitId, CommitTimes]:
        """The degraded units, with their commit times."""
        return self._tracker.outliers

    def is_still_slow(self, id_: UnitId) -> bool:
        """Return True if all of a unit's last `SAMPLES` samples were slow."""
        return self._tracker.is_still_abnormal(id_)

    def add_sample(
        self,
        chains: Sequence[Chain],
        counters: Mapping[UnitId, Counters],
        copying: Container[UnitId] = (),
    ) -> None:
        """Update `degraded`. A unit without counters, commits or peers keeps its state.

        So do the `copying` units: a rebuild loads their disks, but not those of their peers.
        """
        before, self._before = self._before, counters
        members = [id_ for chain in chains for id_ in chain]
        self._tracker.retain(members.__contains__)
        means = {
            id_: mean
            for id_ in counters.keys() & before.keys()
            if (mean := _mean_us(before[id_], counters[id_])) is not None
        }
        self.means_us = {id_: means.get(id_, self.means_us.get(id_, 0)) for id_ in counters}
        means = {id_: mean for id_, mean in means.items() if id_ not in copying}
        for chain in chains:
            group = [id_ for id_ in (chain if len(chain) > 1 else members) if id_ in means]
            for id_ in chain:
                peers = [means[other] for other in group if other != id_]
                if peers and id_ in means:
                    is_busy = _is_busy(counters[id_], means[id_])
                    self._judge(id_, CommitTimes(means[id_], median_low(peers)), is_busy=is_busy)

    def _judge(self, id_: UnitId, times: CommitTimes, *, is_busy: bool) -> None:
        if times.own_us <= _SLOW_TIMES * times.peers_us + _SLOW_MARGIN_US:
            self._tracker.add_normal(id_, SAMPLES // 2)
        elif not is_busy:
            self._tracker.add_abnormal(id_, times)


def _mean_us(before: Counters, after: Counters) -> int | None:
    """Return the mean commit time between two samples; None without commits, or after a restart."""
    commits, total_us = (after.get(name, 0) - before.get(name, 0) for name in (_COMMITS, _TOTAL_US))
    return total_us // commits if commits > 0 and total_us >= 0 else None


def _is_busy(counters: Counters, mean_us: int) -> bool:
    """Return True if load that the peers lack may explain a slow sample.

    Only a tail unit serves reads, and a late event loop notices finished commits late.
    """
    return counters.get("reads_queued", 0) > 0 or counters.get("loop_delay_us", 0) >= mean_us

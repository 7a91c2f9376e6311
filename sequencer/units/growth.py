"""Estimation of the rate at which the chains use up their disks, net of trims. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from corfu.types import UnitId

_WINDOW_S = 3600.0
_WINDOW_S_MIN = 30.0
_SAMPLE_S = 10.0


class GrowthEstimator:
    """Averages the decrease of free space over the last hour."""

    def __init__(self) -> None:
        self._free: Mapping[UnitId, int] = {}
        self._grown = 0
        self._samples: deque[tuple[float, int]] = deque()

    def add_sample(self, free_bytes: Mapping[UnitId, int], now: float) -> None:
        """Record the free space of one unit of each chain. A change of units is no growth."""
        samples = self._samples
        if samples and now - samples[-1][0] < _SAMPLE_S:
            return
        self._grown += sum(self._free.get(id_, free) - free for id_, free in free_bytes.items())
        self._free = free_bytes
        samples.append((now, self._grown))
        while now - samples[0][0] > _WINDOW_S:
            samples.popleft()

    @property
    def bytes_per_hour(self) -> int | None:
        """The growth, which is 0 if trims free as much as appends use; None if it is unknown."""
        if not self._samples:
            return None
        (began, first), (ended, last) = self._samples[0], self._samples[-1]
        if ended - began < _WINDOW_S_MIN:
            return None
        return max(0, round(3600 * (last - first) / (ended - began)))

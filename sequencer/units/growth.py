"""Estimation of the rate at which the chains use up their disks, net of trims. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from corfu.types import UnitId

_WINDOW_S = 3600.0
_WINDOW_S_MIN = 30.0
_SAMPLE_S = 10.0


class GrowthEstimator:
    """Averages the growth of the journals over the last hour. Other files do not count."""

    def __init__(self) -> None:
        self._used: Mapping[UnitId, int] = {}
        self._grown = 0
        self._samples: deque[tuple[float, int]] = deque()

    def is_due(self, now: float) -> bool:
        """Return True if it is time for the next sample."""
        return not self._samples or now - self._samples[-1][0] >= _SAMPLE_S

    def add_sample(self, used_bytes: Mapping[UnitId, int], now: float) -> None:
        """Record the journal size of one unit of each chain. A change of units is no growth."""
        samples = self._samples
        self._grown += sum(used - self._used.get(id_, used) for id_, used in used_bytes.items())
        self._used = used_bytes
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

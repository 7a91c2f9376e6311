"""Hysteresis for the detection of slow disks, lossy machines and broken links. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

Key = TypeVar("Key")
Sample = TypeVar("Sample")


class OutlierTracker(Generic[Key, Sample]):
    """Declares an outlier after several consecutive abnormal samples, until it recovers.

    The caller omits inconclusive samples, which therefore interrupt no series.
    """

    def __init__(self, samples: int) -> None:
        self._samples = samples
        self._streaks: dict[Key, int] = {}
        """The number of consecutive abnormal samples, or minus that of an outlier's normal ones."""
        self.outliers: dict[Key, Sample] = {}
        """The outliers, each with the latest sample that confirmed it."""

    @property
    def suspects(self) -> list[Key]:
        """The outliers, and the others whose last sample was abnormal."""
        return list(self._streaks)

    def is_still_abnormal(self, key: Key) -> bool:
        """Return True if the latest samples alone would make this an outlier."""
        return self._streaks.get(key, 0) >= self._samples

    def add_abnormal(self, key: Key, sample: Sample) -> None:
        """Record an abnormal sample."""
        self._streaks[key] = max(0, self._streaks.get(key, 0)) + 1
        if self.is_still_abnormal(key):
            self.outliers[key] = sample

    def add_normal(self, key: Key, recovery_samples: int) -> None:
        """Record a normal sample. An outlier recovers after `recovery_samples` in a row."""
        self._streaks[key] = min(0, self._streaks.get(key, 0)) - 1
        if key not in self.outliers or -self._streaks[key] >= recovery_samples:
            self.outliers.pop(key, None)
            del self._streaks[key]

    def declare(self, key: Key, sample: Sample) -> None:
        """Add an outlier that was detected elsewhere."""
        self._streaks[key] = self._samples
        self.outliers[key] = sample

    def retain(self, is_kept: Callable[[Key], bool]) -> None:
        """Forget the keys that `is_kept` rejects."""
        self._streaks = {key: count for key, count in self._streaks.items() if is_kept(key)}
        self.outliers = {key: sample for key, sample in self.outliers.items() if is_kept(key)}

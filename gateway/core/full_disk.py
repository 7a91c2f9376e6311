"""Tracks whether the storage units refuse batches because their disks are full. No I/O.

Each refused append leaves junk in the units' reserve, which commands need so that consumers can go
on. A gateway therefore refuses batches itself, and tries only an occasional append.
"""

from __future__ import annotations

from corfu.client.write import reports_full_disk
from corfu.errors import AppendError, AppendUnknownError

from .tasks import LOG

FULL_DISK_TEXT = "the log's disk is full: run `corfu trim`, or make space on the storage units"

_PAUSE_S_MIN, _PAUSE_S_MAX = 1.0, 5.0

_TRIAL_S = 0.1
"""The timeout of a trial append. The client retries within it, and each retry leaves junk."""


class FullDiskDetector:
    """Decides which appends of batches are attempted."""

    def __init__(self) -> None:
        self._pause_s = 0.0
        self._next_trial = 0.0
        self.unsettled = 0
        """Refused appends that a chain may still complete. No other append may follow them until
        replay has passed them, or a producer's retry would be stored twice."""

    @property
    def is_full(self) -> bool:
        """Whether the last append was refused for lack of space."""
        return self._pause_s > 0

    def allowed_s(self, timeout_s: float, now: float) -> float:
        """Return how long an append may take, at most `timeout_s`; 0 if it must not be tried."""
        if not self.is_full:
            return timeout_s
        if now < self._next_trial:
            return 0.0
        self._next_trial = now + self._pause_s
        return min(timeout_s, _TRIAL_S)

    def record(self, error: AppendError | None, now: float) -> None:
        """Record the outcome of an append; None means success."""
        if error is None or not reports_full_disk(error):
            if not self.unsettled:
                self._pause_s = 0.0
            return
        self.unsettled += isinstance(error, AppendUnknownError)
        if not self.is_full:
            LOG.warning("refusing batches until there is space: %s", error)
        self._pause_s = min(max(2 * self._pause_s, _PAUSE_S_MIN), _PAUSE_S_MAX)
        self._next_trial = now + self._pause_s

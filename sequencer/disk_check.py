"""A replica's test write, which a status request triggers.

An idle replica writes nothing, so a hung disk would otherwise show only when its vote is needed.
"""

from __future__ import annotations

import errno
import math

from corfu.health.disks import CHECK_ERROR_COUNTER, CHECK_WAIT_COUNTER
from corfu.ports import Allocate, DiskOperation, Remove, Sync, WriteAt

_NAME = "disk-check.tmp"

CHECK_OPERATIONS: tuple[DiskOperation, ...] = (
    Allocate(_NAME, 0),
    WriteAt(_NAME, 0, b"check"),
    Sync(_NAME),
    Remove(_NAME),
)

_INTERVAL_S = 2.0
"""Minimum time between two test writes, however often the status is requested."""


class DiskCheck:
    """The state of a replica's latest test write. The process executes `CHECK_OPERATIONS`."""

    def __init__(self) -> None:
        self._began_at = -math.inf
        self._is_running = False
        self._ended_at = -math.inf
        self._errno = 0

    def begin(self, now: float) -> bool:
        """Return True if a test write must start now."""
        if self._is_running or now - self._ended_at < _INTERVAL_S:
            return False
        self._began_at, self._is_running = now, True
        return True

    def finish(self, error: OSError | None, now: float) -> None:
        """Record the result of the test write."""
        self._ended_at, self._is_running = now, False
        self._errno = 0 if error is None else error.errno or errno.EIO

    def counts(self, now: float) -> dict[str, int]:
        """Return the counters for `GetCounts`. There are none after a successful write."""
        if self._is_running:
            return {CHECK_WAIT_COUNTER: max(0, round(1e6 * (now - self._began_at)))}
        return {CHECK_ERROR_COUNTER: self._errno} if self._errno else {}

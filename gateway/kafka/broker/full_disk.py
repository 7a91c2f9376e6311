"""Tracks whether the storage units refuse batches because their disks are full.

Each refused append leaves junk in the units' reserve, which commands need so that consumers can go
on. A gateway therefore refuses batches itself, and tries only an occasional append.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from corfu.errors import AppendError, AppendUnknownError, UnavailableError
from corfu.gateway.core.tasks import LOG
from corfu.refusals import reports_full_disk

FULL_DISK_TEXT = "the log's disk is full: delete records, or make space on the storage units"

_PAUSE_S_MIN, _PAUSE_S_MAX = 1.0, 5.0

TRIAL_S = 0.1
"""The timeout of a trial append. The client retries within it, and each retry leaves junk."""

_CATCH_UP_S = 0.5


class FullDiskDetector:
    """Decides which appends of batches are attempted while the disk is full."""

    def __init__(self) -> None:
        self._pause_s = 0.0
        self._next_trial = 0.0
        self._unknown = self._settled = 0
        """How many refused appends had an unknown outcome, and how many replay has passed."""

    @property
    def is_full(self) -> bool:
        """Whether the last append was refused for lack of space."""
        return self._pause_s > 0

    async def may_try(self, now: float, catch_up: Callable[[], Awaitable[None]]) -> bool:
        """Return True, without waiting, if a trial append is due.

        A chain completes an entry that its head has accepted once there is space. A producer's
        retry must be validated after replay has passed that entry, or it would be stored twice.
        """
        if (unknown := self._unknown) > self._settled:
            with suppress(TimeoutError, UnavailableError):
                async with asyncio.timeout(_CATCH_UP_S):
                    await catch_up()
                self._settled = max(self._settled, unknown)
            return False
        if now < self._next_trial:
            return False
        self._next_trial = now + self._pause_s
        return True

    def record_failure(self, error: AppendError, now: float) -> bool:
        """Record a failed append, and return True if the cause is a full disk."""
        if not reports_full_disk(error):
            self.clear()
            return False
        if not self.is_full:
            LOG.warning("refusing batches until there is space: %s", error)
        self._unknown += isinstance(error, AppendUnknownError)
        self._pause_s = min(max(2 * self._pause_s, _PAUSE_S_MIN), _PAUSE_S_MAX)
        self._next_trial = now + self._pause_s
        return True

    def clear(self) -> None:
        """Record an append that was not refused for lack of space."""
        if self._unknown == self._settled:
            self._pause_s = 0.0

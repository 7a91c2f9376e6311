"""Short waits that let a busy gateway put more batches into each entry and each Fetch response.

An entry or a Fetch costs several times as much CPU time as a batch in it. The waits count turns of
the event loop, so they are short while the gateway has spare CPU time, and grow with its load.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

WAIT_S_MAX = 0.02

_BUSY_PARTITIONS = 8
"""Nothing waits while fewer partitions have batches that are queued or in flight."""


class Coalescer:
    """Delays work while producers write to many partitions at once."""

    def __init__(self, now: Callable[[], float], active_partitions: Callable[[], int]) -> None:
        self._now = now
        self._active_partitions = active_partitions

    @property
    def is_busy(self) -> bool:
        """Whether further batches are likely to arrive soon."""
        return self._active_partitions() >= _BUSY_PARTITIONS

    async def wait(self, turns: int, wait_s: float = WAIT_S_MAX) -> None:
        """Let the event loop run for at most these turns and seconds, while `is_busy`."""
        until = self._now() + min(wait_s, WAIT_S_MAX)
        for _ in range(turns):
            if not self.is_busy or self._now() >= until:
                return
            await asyncio.sleep(0)

"""`EarlierCalls`: lets a conditional append, which bypasses the queue, follow the queued calls."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from corfu.errors import NotAppendedError
from corfu.runtime.event_loop import wait_until_done


class EarlierCalls:
    """The callers that wait for the end of all calls that began before them."""

    def __init__(self, now: Callable[[], float], oldest_began: Callable[[], float]) -> None:
        """`oldest_began` returns when the oldest unfinished call began, or infinity."""
        self._now = now
        self._oldest_began = oldest_began
        self.waiting: deque[tuple[float, asyncio.Future[None]]] = deque()
        """When each caller began to wait, and its future."""

    async def wait(self, deadline: float) -> None:
        """Wait for the calls that are unfinished now. Raises NotAppendedError at the deadline."""
        now = self._now()
        if self._oldest_began() > now:
            return
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.waiting.append((now, ended))
        if not await wait_until_done(ended, deadline - now):
            raise NotAppendedError("not appended in time: earlier appends were still in progress")

    def notify(self) -> None:
        """Wake the callers whose earlier calls have ended."""
        oldest = self._oldest_began()
        while self.waiting and self.waiting[0][0] < oldest:
            self.waiting.popleft()[1].set_result(None)

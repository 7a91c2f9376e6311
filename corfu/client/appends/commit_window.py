"""The limit on a client's conditional appends in flight, which bypass the queue of appends.

Without it, thousands of concurrent commits would all take their tokens at once. Their offsets would
be filled before the client has written them, and each retry would meet the same delay.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from corfu.errors import NotAppendedError

COMMITS_IN_FLIGHT_MAX = 512


class CommitWindow:
    """Admits conditional appends in the order of their calls."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._places = asyncio.BoundedSemaphore(COMMITS_IN_FLIGHT_MAX)
        self._refusal: str | None = None

    async def enter(self, deadline: float) -> None:
        """Take a place, which `leave` returns. Raises NotAppendedError."""
        if not self._places.locked():
            await self._places.acquire()
            return
        try:
            async with asyncio.timeout(deadline - self._now()):
                await self._places.acquire()
        except TimeoutError:
            raise NotAppendedError(
                "not appended in time: earlier commits were still in flight"
            ) from None
        if self._refusal is not None:
            self.leave()
            raise NotAppendedError(self._refusal)

    def leave(self) -> None:
        """Return a place."""
        self._places.release()

    async def finish(self, deadline: float) -> None:
        """Admit the waiting calls until a deadline, and refuse the rest."""
        with suppress(NotAppendedError):
            await self.enter(deadline)
            self.leave()
        self.refuse("the log was closed")

    def refuse(self, reason: str) -> None:
        """Let the waiting calls fail, as the appends in flight end."""
        self._refusal = self._refusal or reason

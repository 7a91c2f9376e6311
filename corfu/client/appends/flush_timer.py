"""`FlushTimer`: decides when the queued calls are packed into entries."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class FlushTimer:
    """Calls a function once, at the earliest of the times that were requested."""

    def __init__(self, flush: Callable[[], None]) -> None:
        """`flush` must begin by calling `cancel` if the timer has a `handle`."""
        self._flush = flush
        self.handle: asyncio.Handle | None = None
        """The scheduled call, if there is one. The other fields describe it."""
        self.is_immediate = False
        """Whether a call in the next loop iteration was requested."""
        self._at = 0.0

    def schedule(self, delay_s: float) -> None:
        """Request a call within `delay_s` seconds."""
        loop = asyncio.get_running_loop()
        at = loop.time() + delay_s
        if self.handle is not None:
            if self._at <= at:
                self.is_immediate |= delay_s <= 0
                return
            self.handle.cancel()
        self._at = at
        self.is_immediate = delay_s <= 0
        # Even with no delay, wait one loop iteration to batch the records queued in it.
        self.handle = loop.call_at(at, self._flush) if delay_s > 0 else loop.call_soon(self._flush)

    def cancel(self) -> None:
        """Cancel the scheduled call, if there is one."""
        if self.handle is not None:
            self.handle.cancel()
            self.handle = None

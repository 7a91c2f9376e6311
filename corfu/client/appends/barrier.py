"""`WriteBarrier`: orders a client's later writes after cancelled ones that cannot be withdrawn."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from corfu.runtime.event_loop import retrieve_error, wait_until_done

EARLIER_WRITE_UNFINISHED = "an earlier write that was cancelled or timed out was still in progress"


class WriteBarrier:
    """The unfinished writes that new writes must wait for (rule `later-write-waits`)."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        """`on_change` is called after `is_closed` has changed."""
        self.is_closed = False
        self._on_change = on_change
        self._writes: dict[asyncio.Future[Any], None] = {}

    def close_until(self, write: asyncio.Future[Any]) -> None:
        """Delay new writes until `write` is done. It must not wait for the barrier itself."""
        if write not in self._writes:
            self._writes[write] = None
            write.add_done_callback(self._remove)
            self._update()

    async def wait(self) -> None:
        """Wait until the barrier is open."""
        while write := next((each for each in self._writes if not each.done()), None):
            await wait_until_done(write)

    def _remove(self, write: asyncio.Future[Any]) -> None:
        retrieve_error(write)
        del self._writes[write]
        self._update()

    def _update(self) -> None:
        if self.is_closed != bool(self._writes):
            self.is_closed = not self.is_closed
            self._on_change()

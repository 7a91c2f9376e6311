"""`RowOrder`: keeps a log object's puts and deletes of each row in the order of their calls.

Each of them is a conditional append with a token of its own, so a retry could otherwise move it
behind a later one, and the row would keep an old value (rule `row-writes-in-order`).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from corfu.errors import NotAppendedError
from corfu.runtime.event_loop import wait_until_done


class RowOrder:
    """The unfinished writes, by table and key. Only the first of a row is in flight."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._writes: dict[tuple[str, bytes], deque[asyncio.Future[None]]] = {}

    @asynccontextmanager
    async def turn(self, table: str, key: bytes, deadline: float) -> AsyncIterator[None]:
        """Enclose a write, after the earlier ones. Raises NotAppendedError at the deadline."""
        writes = self._writes.setdefault((table, key), deque())
        own: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        writes.append(own)
        try:
            if len(writes) > 1 and not await wait_until_done(own, deadline - self._now()):
                raise NotAppendedError(
                    "not written in time: the row had earlier writes in progress"
                )
            assert writes[0] is own
            yield
        finally:
            was_first = writes[0] is own
            writes.remove(own)
            if not writes:
                del self._writes[table, key]
            elif was_first:
                writes[0].set_result(None)

    async def finish(self, deadline: float) -> None:
        """Wait until the present writes have ended, or until the deadline."""
        with suppress(NotAppendedError):
            for table, key in list(self._writes):
                async with self.turn(table, key, deadline):
                    pass

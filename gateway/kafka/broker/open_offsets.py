"""Reads the final values of the open offsets that a scan has listed."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import aclosing

from corfu.client.log_client import LogClient
from corfu.formats.value import Value
from corfu.gateway.core.tasks import retry_until_available
from corfu.runtime.event_loop import cancel_and_wait
from corfu.types import Offset, StreamId


async def read_final(log: LogClient, offset: Offset, whole: StreamId) -> Value:
    """Wait for an offset's writer, or fill the offset. Return its value as `heads` yields it."""

    async def read() -> Value:
        async with aclosing(log.heads(offset, Offset(offset + 1), whole=[whole])) as heads:
            found = [value async for values in heads for value in values]
        return found[0]

    return await retry_until_available(log, read)


class OpenOffsetReader:
    """Reads open offsets concurrently, so that no writer delays the entries of another."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._reads: dict[asyncio.Task[Value], None] = {}
        self._finished: deque[asyncio.Task[Value]] = deque()
        self._has_finished = asyncio.Event()

    def start(self, offset: Offset, whole: StreamId) -> None:
        """Start `read_final` for an offset."""
        read = asyncio.create_task(read_final(self._log, offset, whole))
        self._reads[read] = None
        read.add_done_callback(self._on_done)

    async def next(self) -> Value:
        """Return the value of the next read that finishes, or raise its error."""
        while not self._finished:
            self._has_finished.clear()
            await self._has_finished.wait()
        read = self._finished.popleft()
        del self._reads[read]
        return read.result()

    async def cancel_all(self) -> None:
        """Cancel all reads, and drop the values that `next` has not returned."""
        reads, self._reads = self._reads, {}
        self._finished.clear()
        await cancel_and_wait(*reads)

    def _on_done(self, read: asyncio.Task[Value]) -> None:
        if read in self._reads:
            self._finished.append(read)
            self._has_finished.set()

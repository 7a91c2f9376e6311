"""Buffered output for commands that print a lot to a reader that may be slow.

A thread does the writing, so a pager that stays open for an hour blocks neither the connection to
the cluster nor Ctrl-C.
"""

from __future__ import annotations

import asyncio
import os
import queue
import stat
import threading
from collections.abc import Iterable

from corfu.runtime.portability import sync_data
from corfu.runtime.standard_streams import write_fully

_CHUNK_BYTES = 256 << 10
"""Bytes per write: large enough for few system calls, small enough to use little memory."""

_Job = tuple[bytes, asyncio.Future[None]]


class Output:
    """Buffered writer that writes bytes to one descriptor in order, from its own thread."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._parts: list[bytes] = []
        self._bytes = 0
        self._lock = asyncio.Lock()
        self._loop = asyncio.get_running_loop()
        self._jobs: queue.SimpleQueue[_Job] = queue.SimpleQueue()
        # A daemon thread: a write to a stalled reader cannot be interrupted, and must not block
        # exit.
        threading.Thread(target=self._work, name="output", daemon=True).start()

    async def put(self, parts: Iterable[bytes]) -> None:
        """Buffer more bytes, and wait for a flush whenever the buffer is full.

        Raises:
            OSError: The write failed.
        """
        for part in parts:
            self._parts.append(part)
            self._bytes += len(part)
            if self._bytes >= _CHUNK_BYTES:
                await self.flush()

    async def flush(self) -> None:
        """Wait until all buffered bytes are written.

        Raises:
            OSError: The write failed.
        """
        async with self._lock:
            if not self._parts:
                return
            data, self._parts, self._bytes = b"".join(self._parts), [], 0
            written = self._loop.create_future()
            self._jobs.put((data, written))
            await written

    async def sync(self) -> None:
        """Flush, and make the bytes durable if the descriptor is a regular file.

        Raises:
            OSError: The write or the sync failed.
        """
        await self.flush()
        if stat.S_ISREG(os.fstat(self._descriptor).st_mode):
            await asyncio.to_thread(sync_data, self._descriptor)

    def _work(self) -> None:
        while True:
            data, written = self._jobs.get()
            failure: OSError | None = None
            try:
                write_fully(self._descriptor, data)
            except OSError as error:
                failure = error
            try:
                self._loop.call_soon_threadsafe(_resolve, written, failure)
            except RuntimeError:
                # The command has finished and closed its event loop.
                return


def _resolve(written: asyncio.Future[None], failure: OSError | None) -> None:
    if written.done():
        return
    if failure is None:
        written.set_result(None)
    else:
        written.set_exception(failure)

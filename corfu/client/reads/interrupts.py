"""Interruption of the reads that wait when their log is closed.

Most calls run in tasks of their own, which the log cancels. For a delivery or a short read, a task
is too costly, so the reader's own task is cancelled, and gets an error, as with `asyncio.timeout`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Coroutine
from contextlib import aclosing
from copy import copy
from typing import TypeVar

T = TypeVar("T")


class ReadInterrupter:
    """Tracks the tasks that wait in a read."""

    def __init__(self) -> None:
        self._waiting: dict[asyncio.Task[object], asyncio.Future[None] | None] = {}
        """Each task that was interrupted has a future, which is set when its wait has ended."""
        self._error: Exception | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    async def iterate(self, lists: AsyncGenerator[list[T], None]) -> AsyncGenerator[list[T], None]:
        """Yield from `lists` until `interrupt` is called, and then raise its error."""
        async with aclosing(lists):
            while self._error is None:
                if (found := await self.run(anext(lists, None))) is None:
                    return
                yield found
            raise copy(self._error)

    async def run(self, read: Coroutine[object, object, T]) -> T:
        """Await `read` in the caller's task, or raise the error of `interrupt`. Do not nest it."""
        if self._error is not None:
            read.close()
            raise copy(self._error)
        # Up to Python 3.11, looking up the running loop is a system call.
        self._loop = self._loop or asyncio.get_running_loop()
        task = asyncio.current_task(self._loop)
        if task is None:
            # A coroutine's cleanup can get here after its event loop was closed.
            read.close()
            raise RuntimeError("a read must run in a task of its log's event loop")
        assert task not in self._waiting
        self._waiting[task], cancelling = None, task.cancelling()
        try:
            return await read
        except asyncio.CancelledError:
            if self._error is None or task.cancelling() > cancelling + 1:
                raise
            raise copy(self._error) from None
        finally:
            if (ended := self._waiting.pop(task)) is not None:
                task.uncancel()
                if not ended.done():
                    ended.set_result(None)

    def interrupt(self, error: Exception) -> list[asyncio.Future[None]]:
        """End all reads with an error. Return futures for the ends of the current waits.

        A read must not call this, because it could return before its cancellation arrives.
        """
        self._error = error
        for task, ended in self._waiting.items():
            if ended is None:
                self._waiting[task] = task.get_loop().create_future()
                task.cancel()
        return [ended for ended in self._waiting.values() if ended is not None]

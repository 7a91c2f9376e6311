"""Interruption of the followers that wait when their log is closed.

Other calls run in tasks of their own, which the log cancels. A task per delivery is too costly,
so the follower's own task is cancelled instead, and gets an error, as with `asyncio.timeout`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from copy import copy
from typing import TypeVar

T = TypeVar("T")


class FollowerInterrupter:
    """Tracks the tasks that wait for a follow's next values."""

    def __init__(self) -> None:
        self._waiting: dict[asyncio.Task[object], asyncio.Future[None] | None] = {}
        """Each task that was interrupted has a future, which is set when its wait has ended."""
        self._error: Exception | None = None

    async def follow(self, lists: AsyncGenerator[list[T], None]) -> AsyncGenerator[list[T], None]:
        """Yield from `lists` until `interrupt` is called, and then raise its error."""
        loop = asyncio.get_running_loop()
        async with aclosing(lists):
            while self._error is None:
                task = asyncio.current_task(loop)
                assert task is not None
                self._waiting[task], cancelling = None, task.cancelling()
                try:
                    found = await anext(lists, None)
                except asyncio.CancelledError:
                    if self._waiting[task] is None or task.cancelling() > cancelling + 1:
                        raise
                    continue
                finally:
                    if (ended := self._waiting.pop(task)) is not None:
                        task.uncancel()
                        if not ended.done():
                            ended.set_result(None)
                if found is None:
                    return
                yield found
            raise copy(self._error)

    def interrupt(self, error: Exception) -> list[asyncio.Future[None]]:
        """End all follows with an error. Return futures for the ends of the current waits.

        A follow must not call this, because it could return before its cancellation arrives.
        """
        self._error = error
        for task, ended in self._waiting.items():
            if ended is None:
                self._waiting[task] = task.get_loop().create_future()
                task.cancel()
        return [ended for ended in self._waiting.values() if ended is not None]

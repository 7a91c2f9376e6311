"""`WorkerTasks`: background tasks that end with their owner."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

from corfu.runtime.event_loop import background_task, cancel_and_wait


class WorkerTasks:
    """A set of tasks. Unlike in a task group, an error is reported and cancels nothing."""

    def __init__(self, on_error: Callable[[Exception], None]) -> None:
        self._on_error = on_error
        self._tasks: dict[asyncio.Task[None], None] = {}

    def start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Run a coroutine as a task of this set."""
        task = background_task(asyncio.get_running_loop(), work)
        self._tasks[task] = None
        task.add_done_callback(self._on_done)
        return task

    async def aclose(self) -> None:
        """Cancel all tasks, and wait until they have ended."""
        await cancel_and_wait(*self._tasks)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._on_error(error)

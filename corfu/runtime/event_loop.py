"""Which event loop a log belongs to, whether a call comes from there, and how the loop ends."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from typing import TypeVar

T = TypeVar("T")


class EventLoopCheck:
    """The event loop that runs when this is made."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()

    def __call__(self) -> bool:
        """Tell whether the caller runs in this loop.

        A thread runs one loop at a time. So the running loop is asked for only if the thread is
        another one: up to Python 3.11 that is a call of the system, too slow for each record.
        """
        thread = threading.get_ident()
        if thread == self._thread:
            return self._loop.is_running()
        if asyncio._get_running_loop() is not self._loop:
            return False
        self._thread = thread
        return True


def shut_down_loop(loop: asyncio.AbstractEventLoop) -> None:
    """End what a loop that has stopped was at, as `asyncio.run` does: tasks, then generators.

    With the generators its logs are closed: what was submitted is brought to its end.
    """
    tasks = asyncio.all_tasks(loop)
    for task in tasks:
        task.cancel()
    if tasks:
        loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
    loop.run_until_complete(loop.shutdown_asyncgens())


async def until_loop_ends(on_end: Callable[[], Awaitable[None]]) -> AsyncGenerator[None, None]:
    """Await `on_end` when the loop shuts its generators down, as `asyncio.run` does at its end.

    Begin it with `anext`, and keep it.
    """
    try:
        yield
    finally:
        await on_end()


def background_task(
    loop: asyncio.AbstractEventLoop, work: Coroutine[object, object, T]
) -> asyncio.Task[T]:
    """Begin what is to go on until its log closes.

    `asyncio.run` ends by cancelling every task that is registered, and lets logs close only then:
    they could not bring to its end what the program submitted last. What is lost where a loop is
    closed under an open log, that log says itself (`UnclosedLogGuard`).
    """
    task = loop.create_task(work)
    asyncio.tasks._unregister_task(task)
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    return task

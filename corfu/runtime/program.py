"""The program that a log is opened in: its event loop, its process, its end, its own logging."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import logging
import os
import socket
import sys
import threading
import time
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from typing import TypeVar

# Which event loop a log belongs to, whether a call comes from there, and how the loop ends.

T = TypeVar("T")


class OwnLoop:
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


def wind_up(loop: asyncio.AbstractEventLoop) -> None:
    """End what a loop that has stopped was at, as `asyncio.run` does: tasks, then generators.

    With the generators its logs are closed: what was submitted is brought to its end.
    """
    tasks = asyncio.all_tasks(loop)
    for task in tasks:
        task.cancel()
    if tasks:
        loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
    loop.run_until_complete(loop.shutdown_asyncgens())


async def until_loop_ends(ends: Callable[[], Awaitable[None]]) -> AsyncGenerator[None, None]:
    """Await `ends` when the loop shuts its generators down, as `asyncio.run` does at its end.

    Begin it with `anext`, and keep it.
    """
    try:
        yield
    finally:
        await ends()


def lasting_task(
    loop: asyncio.AbstractEventLoop, work: Coroutine[object, object, T]
) -> asyncio.Task[T]:
    """Begin what is to go on until its log closes.

    `asyncio.run` ends by cancelling every task that is registered, and lets logs close only then:
    they could not bring to its end what the program submitted last. What is lost where a loop is
    closed under an open log, that log says itself (`LeftOpen`).
    """
    task = loop.create_task(work)
    asyncio.tasks._unregister_task(task)
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    return task


# Which process this is, without asking the system each time: that is a tenth of a small append.

_own = os.getpid()


def process_id() -> int:
    """Return `os.getpid()`. Also right in a child that Python forked."""
    return _own


def _forked() -> None:
    global _own
    _own = os.getpid()


os.register_at_fork(after_in_child=_forked)


# Logs that nobody closes: they are when the program ends, or their loss is said.

_PATIENCE_S = 5.0
"""So long the end of a program waits for a loop in another thread, as `close` does by itself."""

_LOOK_S = 0.01


class LeftOpen:
    """Looks after a log whose event loop just stops. Keep it with the log.

    A loop that ends by `asyncio.run` closes its logs. Of another one nothing is called again,
    unless it is run once more: that is done at the end of the program, and one that still runs in
    another thread is waited for. If neither can be, or if nobody has the log any more before, it
    is said that records may be lost.
    """

    def __init__(self, appending: Callable[[], bool]) -> None:
        """Watch a log of the running loop; `appending`: a record of it has no verdict yet."""
        self._loop = asyncio.get_running_loop()
        self._appending = appending
        self._process = process_id()
        self._open = True
        _watched.add(self)

    def closed(self) -> None:
        """Say nothing: the log has been closed, and has told everybody what became of records."""
        self._open = False

    def end(self) -> None:
        """Let the log append what it has, since the program ends."""
        if self._is_left() and not self._loop.is_closed():
            if self._loop.is_running():
                # In another thread, which goes on until this function returns.
                until = time.monotonic() + _PATIENCE_S
                while self._appending() and time.monotonic() < until:
                    time.sleep(_LOOK_S)
            else:
                wind_up(self._loop)
        self._tell()

    def _is_left(self) -> bool:
        # A fork has no part in what its parent does.
        return self._open and self._process == process_id()

    def _tell(self) -> None:
        if self._is_left() and self._appending():
            say(
                "corfu: a log was not closed, and records on their way to it may be lost: use"
                " `async with`, or `await log.close()`"
            )
        self._open = False

    def __del__(self) -> None:
        self._tell()


_watched: weakref.WeakSet[LeftOpen] = weakref.WeakSet()


def say(line: str) -> None:
    """Write a line on the standard error, if there is one."""
    with contextlib.suppress(OSError, ValueError, AttributeError):
        sys.stderr.write(line + "\n")


def _program_ends() -> None:
    for each in list(_watched):
        each.end()


atexit.register(_program_ends)


# What clients tell the program's own log.

LOG = logging.getLogger("corfu.client")
"""Nobody hears it before the program has logging set up."""
LOG.addHandler(logging.NullHandler())

GATEWAY_LOG = logging.getLogger("corfu.gateway")
GATEWAY_LOG.addHandler(logging.NullHandler())


def say_opened(client_id: str, log: str) -> None:
    """Say which client of which log this process is from now on."""
    if LOG.isEnabledFor(logging.INFO):
        host = socket.gethostname()
        LOG.info("client %s on host %s, process %d: opened %s", client_id, host, os.getpid(), log)

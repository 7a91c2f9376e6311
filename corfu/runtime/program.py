"""The program that a log is opened in: its event loop, its process, its end, its own logging."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import sys
import time
import weakref
from collections.abc import Callable

from corfu.runtime.event_loop import shut_down_loop

_pid = os.getpid()
"""Cached process id."""


def process_id() -> int:
    """Return `os.getpid()`. Also right in a child that Python forked."""
    return _pid


def _forked() -> None:
    global _pid
    _pid = os.getpid()


os.register_at_fork(after_in_child=_forked)


_EXIT_WAIT_S = 5.0
"""So long the end of a program waits for a loop in another thread, as `close` does by itself."""

_POLL_S = 0.01


class UnclosedLogGuard:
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
        if self._is_unclosed() and not self._loop.is_closed():
            if self._loop.is_running():
                # In another thread, which goes on until this function returns.
                until = time.monotonic() + _EXIT_WAIT_S
                while self._appending() and time.monotonic() < until:
                    time.sleep(_POLL_S)
            else:
                shut_down_loop(self._loop)
        self._warn()

    def _is_unclosed(self) -> bool:
        # A fork has no part in what its parent does.
        return self._open and self._process == process_id()

    def _warn(self) -> None:
        if self._is_unclosed() and self._appending():
            print_error(
                "corfu: a log was not closed, and records on their way to it may be lost: use"
                " `async with`, or `await log.close()`"
            )
        self._open = False

    def __del__(self) -> None:
        self._warn()


_watched: weakref.WeakSet[UnclosedLogGuard] = weakref.WeakSet()


def print_error(line: str) -> None:
    """Write a line on the standard error, if there is one."""
    with contextlib.suppress(OSError, ValueError, AttributeError):
        sys.stderr.write(line + "\n")


def _at_exit() -> None:
    for each in list(_watched):
        each.end()


atexit.register(_at_exit)

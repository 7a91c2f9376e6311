"""Process-level support for open logs: fork detection and cleanup at exit."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time
import weakref
from collections.abc import Callable

from corfu.runtime.event_loop import shut_down_loop
from corfu.runtime.exit_handlers import at_exit, prepare_child_exit

_pid = os.getpid()
"""Cached because `os.getpid()` costs a tenth of a small append."""


def process_id() -> int:
    """Return the cached `os.getpid()`, which is updated in a child that Python forks."""
    return _pid


_after_fork: set[weakref.WeakMethod[Callable[[], None]]] = set()


def call_after_fork(method: Callable[[], None]) -> None:
    """Call a bound method in each child that Python forks, for as long as its object exists."""
    _after_fork.add(weakref.WeakMethod(method, _after_fork.discard))


def _forked() -> None:
    global _pid
    _pid = os.getpid()
    for reference in list(_after_fork):
        if (method := reference()) is not None:
            method()


os.register_at_fork(after_in_child=_forked)


_EXIT_WAIT_S = 5.0
"""Time to wait at exit for a loop in another thread; the default timeout of `close`."""

_POLL_S = 0.01


class UnclosedLogGuard:
    """Flushes a log that is still open at exit, or warns of lost records. Keep it with the log.

    A loop run by `asyncio.run` closes its logs itself. Any other stopped loop is run once more at
    exit, and a loop that is still running in another thread is waited for. If neither is possible,
    or the log is garbage-collected first, a warning says that records may be lost.
    """

    def __init__(self, appending: Callable[[], bool]) -> None:
        """Watch a log of the running loop. `appending` returns True while records are pending."""
        self._loop = asyncio.get_running_loop()
        self._appending = appending
        self._process = process_id()
        self._open = True
        _watched.add(self)
        prepare_child_exit(self._process)

    def closed(self) -> None:
        """Disable the warning, because the log was closed and has completed all appends."""
        self._open = False

    def end(self) -> None:
        """Let the log finish its pending appends at exit, and warn if it cannot."""
        if self._is_unclosed() and not self._loop.is_closed():
            if self._loop.is_running():
                # The loop runs in another thread, which lives until this function returns.
                until = time.monotonic() + _EXIT_WAIT_S
                while self._appending() and time.monotonic() < until:
                    time.sleep(_POLL_S)
            else:
                shut_down_loop(self._loop)
        self._warn()

    def _is_unclosed(self) -> bool:
        # A forked child is not responsible for its parent's log.
        return self._open and self._process == process_id()

    def _warn(self) -> None:
        if self._is_unclosed() and self._appending():
            print_error(
                "corfu: a log was not closed, and records that were still in flight may be lost:"
                " use `async with`, or `await log.close()`"
            )
        self._open = False

    def __del__(self) -> None:
        self._warn()


_watched: weakref.WeakSet[UnclosedLogGuard] = weakref.WeakSet()


def print_error(line: str) -> None:
    """Write a line to standard error, ignoring any failure."""
    with contextlib.suppress(OSError, ValueError, AttributeError):
        sys.stderr.write(line + "\n")


def _end_logs() -> None:
    for each in list(_watched):
        each.end()


at_exit(_end_logs)

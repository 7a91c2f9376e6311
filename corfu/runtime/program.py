"""Process-level support for open logs: fork detection and cleanup at exit."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

from corfu.runtime.event_loop import call_soon_if_open, shut_down_loop
from corfu.runtime.exit_handlers import at_exit, fail_exit, prepare_child_exit
from corfu.runtime.interrupts import delay_interrupt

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


_BLOCKED_LOOP_S = 30.0
"""A loop in another thread is given up at exit if it runs no callback for this long."""

_POLL_S = 0.01


class Failures(Protocol):
    """See `corfu.client.appends.unobserved.UnobservedFailures`."""

    on_change: Callable[[bool], None]

    def report(self) -> None:
        """Warn of the unobserved failures."""


_unobserved: dict[Failures, int] = {}
"""The logs that have unobserved failures, with the ids of their processes."""

_closing: set[asyncio.Task[object]] = set()
"""The tasks in `UnclosedLogGuard.close_log`."""


class UnclosedLogGuard:
    """Closes a log that is still open at exit, and fails the exit if records may be lost.

    A loop run by `asyncio.run` closes its logs itself. Any other stopped loop is run once more at
    exit, and a loop that is still running in another thread is waited for. If neither is possible,
    or the log is garbage-collected first, a warning says that records may be lost. Keep this object
    with the log.
    """

    def __init__(
        self,
        appending: Callable[[], bool],
        failures: Failures,
        close: Callable[[], Awaitable[None]],
    ) -> None:
        """Watch a log of the running loop. `appending` returns True while records are pending."""
        self._loop = asyncio.get_running_loop()
        self._appending = appending
        self._close = close
        self._process = process_id()
        self._open = True
        failures.on_change = partial(_track_failures, weakref.ref(failures), self._process)
        _watched.add(self)
        prepare_child_exit(self._process)

    def closed(self) -> None:
        """Disable the warning, because the log was closed and has completed all appends."""
        self._open = False

    async def close_log(self) -> None:
        """Close the log because its loop ends.

        Ctrl-C cancels the wait. A KeyboardInterrupt would stop the loop before the log has counted
        its unconfirmed records.
        """
        if not self._open:
            return
        task = asyncio.current_task()
        assert task is not None
        _closing.add(task)
        try:
            with delay_interrupt(_cancel_closing):
                await self._close()
        except (KeyboardInterrupt, SystemExit) as interruption:
            # Raised in this task, it would also be logged as never retrieved.
            self._loop.call_soon(_raise, interruption)
        finally:
            _closing.discard(task)

    def end(self) -> None:
        """Let the log finish its pending appends at exit, and warn if it cannot."""
        if self._is_unclosed() and not self._loop.is_closed():
            if not self._loop.is_running():
                shut_down_loop(self._loop)
            elif self._appending():
                self._close_in_other_thread()
        self._warn()

    def _close_in_other_thread(self) -> None:
        """Wait while the loop closes the log. Its thread lives until the exit handlers return."""
        ended, is_responsive = threading.Event(), threading.Event()

        async def close() -> None:
            try:
                await self.close_log()
            finally:
                ended.set()

        asyncio.run_coroutine_threadsafe(close(), self._loop)
        with delay_interrupt(_cancel_closing):
            while not ended.wait(_POLL_S) and self._loop.is_running():
                is_responsive.clear()
                call_soon_if_open(self._loop, is_responsive.set)
                if not is_responsive.wait(_BLOCKED_LOOP_S):
                    return

    def _is_unclosed(self) -> bool:
        # A forked child is not responsible for its parent's log.
        return self._open and self._process == process_id()

    def _warn(self) -> None:
        if self._is_unclosed() and self._appending():
            print_error(
                "corfu: a log was not closed, and records that were still in flight may be lost:"
                " use `async with`, or `await log.close()`"
            )
            _abandoned_in.add(self._process)
        self._open = False

    def __del__(self) -> None:
        self._warn()


_watched: weakref.WeakSet[UnclosedLogGuard] = weakref.WeakSet()

_abandoned_in: set[int] = set()
"""The ids of the processes in which a log has ended with records in flight."""


def _track_failures(reference: weakref.ref[Failures], process: int, is_unobserved: bool) -> None:
    failures = reference()
    assert failures is not None
    if is_unobserved:
        _unobserved[failures] = process
    else:
        _unobserved.pop(failures, None)


def _raise(error: BaseException) -> None:
    raise error


def _cancel_closing() -> None:
    for task in _closing.copy():
        call_soon_if_open(task.get_loop(), task.cancel)


def print_error(line: str) -> None:
    """Write a line to standard error, ignoring any failure."""
    with contextlib.suppress(OSError, ValueError, AttributeError):
        sys.stderr.write(line + "\n")


def _end_logs() -> None:
    # After Ctrl-C, the other logs are not waited for.
    with contextlib.suppress(KeyboardInterrupt):
        for each in list(_watched):
            each.end()
    for each in list(_watched):
        each._warn()
    failed = [failures for failures, process in _unobserved.copy().items() if process == _pid]
    for failures in failed:
        failures.report()
    if failed or _pid in _abandoned_in:
        fail_exit()


at_exit(_end_logs)

"""Observes the signals that stop a program, and interrupts calls in other threads."""

from __future__ import annotations

import _thread
import ctypes
import math
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from dataclasses import dataclass
from subprocess import CalledProcessError
from types import FrameType
from typing import TypeVar

from corfu.runtime.threads import new_reentrant_lock, uses_gevent

T = TypeVar("T")

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class DeferredExit:
    """The KeyboardInterrupt or SystemExit of a signal handler, kept until it is safe to raise.

    Python raises it between any two instructions. Inside the event loop, that can lose the callback
    that resumes a task, and inside `logging` it can leave a lock held. The program then never ends.
    """

    def __init__(self, schedule: Callable[[], bool]) -> None:
        """`schedule` arranges a call of `raise_pending`, or returns False to defer nothing."""
        self._schedule = schedule
        self._pending: BaseException | None = None

    def defer(self, error: BaseException, frame: FrameType | None) -> bool:
        """Keep an error, or return False if it must be raised in the interrupted frame.

        The thread may be blocked if it runs the program's code, or has not raised the last error.
        """
        is_deferred = self._schedule() and self._pending is None and not _is_in_program(frame)
        self._pending = error if is_deferred else None
        return is_deferred

    def raise_pending(self) -> None:
        """Raise the deferred error, if there is one."""
        if (error := self._pending) is not None:
            self._pending = None
            raise error


def _is_in_program(frame: FrameType | None) -> bool:
    """Return True for the program's code, and for standard functions that it has called."""
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package in ("asyncio", "corfu"):
            return False
        if package not in sys.stdlib_module_names:
            break
        frame = frame.f_back
    return True


@dataclass
class _ChainedHandler:
    """A signal handler that calls an observer, if it still has one, and then its predecessor."""

    observer: Callable[[], None] | None
    previous: Callable[[int, FrameType | None], object]
    deferred: DeferredExit | None

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self.observer is not None:
            self.observer()
        try:
            self.previous(number, frame)
        except (KeyboardInterrupt, SystemExit) as error:
            if self.deferred is None or not self.deferred.defer(error, frame):
                raise


@contextmanager
def observe_stop_signals(
    observer: Callable[[], None], deferred: DeferredExit | None = None
) -> Iterator[bool]:
    """Call `observer` before the program's handlers of SIGINT and SIGTERM.

    Yields False if that is impossible, because there are none or this is not the main thread.
    `deferred` gets the errors of those handlers, and raises them by the end of the block.
    """
    installed: dict[int, _ChainedHandler] = {}
    is_observing = False
    try:
        with suppress(ValueError):
            for stop_signal in _STOP_SIGNALS:
                if callable(previous := signal.getsignal(stop_signal)):
                    installed[stop_signal] = _ChainedHandler(observer, previous, deferred)
                    signal.signal(stop_signal, installed[stop_signal])
                    is_observing = True
        yield is_observing
    finally:
        for number, handler in installed.items():
            handler.observer = handler.deferred = None
            # Concurrent observers end in any order, and the program may have set a new handler.
            while is_observing and (
                isinstance(last := signal.getsignal(number), _ChainedHandler) and not last.observer
            ):
                signal.signal(number, last.previous)
        if deferred is not None:
            deferred.raise_pending()


def is_from_stop_signal(error: BaseException | None) -> bool:
    """Return True if an error reports that SIGINT or SIGTERM has ended a subprocess."""
    return isinstance(error, CalledProcessError) and -error.returncode in _STOP_SIGNALS


class CallInterrupted(BaseException):
    """Raised in a call that must end. Like a cancellation, it passes `except Exception`."""


class InterruptibleCaller:
    """Makes one call at a time, in which another thread can raise `CallInterrupted`, once.

    A thread gets the exception when it next runs Python code, and a greenlet while it waits.

    Attributes:
        deadline: The deadline of the call in progress. None if there is no call to interrupt.
    """

    def __init__(self) -> None:
        self.deadline: float | None = None
        self._is_aborted = False
        self._lock = new_reentrant_lock()
        self._caller: object = None
        self._current: Callable[[], object] = _thread.get_ident
        if uses_gevent():
            from corfu.runtime import greenlets

            self._current = greenlets.current

    def call(
        self, context: Context, function: Callable[[T], object], argument: T, deadline: float
    ) -> object:
        """Return the result of a function. `CallInterrupted` is never raised after this returns."""
        self._caller = self._current()
        try:
            self.deadline = deadline
            if self._is_aborted:
                raise CallInterrupted
            return context.run(function, argument)
        finally:
            try:
                with self._lock:
                    self.deadline = None
            except BaseException:
                # Python 3.14 can raise it after acquiring the lock, but before entering the block.
                # A reentrant lock refuses the release if this thread does not hold it.
                self.deadline = None
                with suppress(RuntimeError):
                    self._lock.__exit__(None, None, None)
                raise
            _raise_pending_exception()

    def abort(self) -> None:
        """Interrupt the call in progress and all later ones, since one may be about to begin."""
        self._is_aborted = True
        self.interrupt_if_due(math.inf)

    def interrupt_if_due(self, now: float) -> bool:
        """Interrupt the call if it has reached its deadline. Return True if it has."""
        with self._lock:
            if self.deadline is None or now < self.deadline:
                return False
            self.deadline = None
            if isinstance(self._caller, int):
                thread, error = ctypes.c_ulong(self._caller), ctypes.py_object(CallInterrupted)
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, error)
                return True
        from corfu.runtime import greenlets

        greenlets.throw_now(self._caller, CallInterrupted())
        return True


def _raise_pending_exception() -> None:
    """The interpreter raises an exception from another thread on entry to any function."""

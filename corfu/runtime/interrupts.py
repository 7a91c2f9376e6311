"""Observes the signals that stop a program, and interrupts calls in other threads."""

from __future__ import annotations

import _thread
import ctypes
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from dataclasses import dataclass
from subprocess import CalledProcessError
from types import FrameType
from typing import TypeVar

from corfu.runtime.threads import new_lock, uses_gevent

T = TypeVar("T")

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


@dataclass
class _ChainedHandler:
    """A signal handler that calls an observer, if it still has one, and then its predecessor."""

    observer: Callable[[], None] | None
    previous: Callable[[int, FrameType | None], object]

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self.observer is not None:
            self.observer()
        self.previous(number, frame)


@contextmanager
def observe_stop_signals(observer: Callable[[], None]) -> Iterator[bool]:
    """Call `observer` before the program's handlers of SIGINT and SIGTERM.

    Yields False if that is impossible, because there are none or this is not the main thread.
    """
    installed: dict[int, _ChainedHandler] = {}
    try:
        with suppress(ValueError):
            for stop_signal in _STOP_SIGNALS:
                if callable(previous := signal.getsignal(stop_signal)):
                    signal.signal(stop_signal, handler := _ChainedHandler(observer, previous))
                    installed[stop_signal] = handler
        yield bool(installed)
    finally:
        for number, handler in installed.items():
            handler.observer = None
            # Concurrent observers end in any order, and the program may have set a new handler.
            while (
                isinstance(last := signal.getsignal(number), _ChainedHandler) and not last.observer
            ):
                signal.signal(number, last.previous)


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
        self._lock = new_lock()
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
            return context.run(function, argument)
        finally:
            with self._lock:
                self.deadline = None
            _raise_pending_exception()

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

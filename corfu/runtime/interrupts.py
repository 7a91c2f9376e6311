"""Observes and delays the signals that stop a program."""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from subprocess import CalledProcessError
from types import FrameType

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)

_SignalHandler = Callable[[int, FrameType | None], object]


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
    previous: _SignalHandler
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
            if is_observing:
                _remove_ended_handlers(number)
        if deferred is not None:
            deferred.raise_pending()


class InterruptDelay:
    """A handler of SIGINT that delays the program's end until no `delay_interrupt` block is open.

    It calls its predecessor at once, and keeps the KeyboardInterrupt or SystemExit. Only the
    handler of `asyncio.run` is called later, because it cancels a task instead. A second signal
    does not wait.

    Attributes:
        blocks: The number of open blocks.
        is_interrupted: Whether it has delayed a signal.
    """

    def __init__(self, previous: _SignalHandler, on_delay: Callable[[], None]) -> None:
        self.previous = previous
        self.blocks = 0
        self.is_interrupted = False
        self._on_delay = on_delay
        self._error: BaseException | None = None
        self._has_cancellation = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        """Handle the signal."""
        if self.is_interrupted or not self.blocks:
            self._resume()
            self.previous(number, frame)
            return
        if _is_from_asyncio(self.previous):
            self._has_cancellation = True
        else:
            try:
                self.previous(number, frame)
            except (KeyboardInterrupt, SystemExit) as error:
                self._error = error
            else:
                return
        self.is_interrupted = True
        self._on_delay()

    def close_block(self) -> None:
        """End a block. The last one removes this handler, and lets a delayed signal take effect."""
        assert self.blocks > 0
        self.blocks -= 1
        if not self.blocks:
            _remove_ended_handlers(signal.SIGINT)
            self._resume()

    def _resume(self) -> None:
        error, self._error = self._error, None
        if error is not None:
            raise error
        if self._has_cancellation:
            self._has_cancellation = False
            self.previous(signal.SIGINT, None)


def _is_from_asyncio(handler: _SignalHandler) -> bool:
    """Return True if a chain of this module's handlers ends with that of `asyncio.run`."""
    while isinstance(handler, _ChainedHandler | InterruptDelay):
        handler = handler.previous
    method = handler.func if isinstance(handler, partial) else handler
    return isinstance(getattr(method, "__self__", None), asyncio.Runner)


def _remove_ended_handlers(number: int) -> None:
    """Concurrent users end in any order, and the program may have set a new handler."""
    while True:
        match signal.getsignal(number):
            case _ChainedHandler(observer=None) | InterruptDelay(blocks=0) as last:
                signal.signal(number, last.previous)
            case _:
                return


@contextmanager
def delay_interrupt(on_delay: Callable[[], None]) -> Iterator[InterruptDelay | None]:
    """Delay the first Ctrl-C until this block and all concurrent ones have ended.

    The signal handler calls the first block's `on_delay`. Yields None if the signal has no handler
    in Python, or if this is not the main thread.
    """
    current = signal.getsignal(signal.SIGINT)
    if not callable(current) or threading.current_thread() is not threading.main_thread():
        yield None
        return
    delay = current if isinstance(current, InterruptDelay) else InterruptDelay(current, on_delay)
    delay.blocks += 1
    try:
        signal.signal(signal.SIGINT, delay)
        yield delay
    finally:
        delay.close_block()


def is_from_stop_signal(error: BaseException | None) -> bool:
    """Return True if an error reports that SIGINT or SIGTERM has ended a subprocess."""
    return isinstance(error, CalledProcessError) and -error.returncode in _STOP_SIGNALS

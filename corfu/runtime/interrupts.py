"""Observes the signals that stop a program."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from subprocess import CalledProcessError
from types import FrameType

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

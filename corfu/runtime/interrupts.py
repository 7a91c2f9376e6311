"""Observes and delays the signals that stop a program."""

from __future__ import annotations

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


class InterruptDelay:
    """A handler of SIGINT that calls its predecessor once no `delay_interrupt` block is open.

    A second signal does not wait.

    Attributes:
        blocks: The number of open blocks.
        is_interrupted: Whether a signal has arrived while one was open.
    """

    def __init__(self, previous: Callable[[int, FrameType | None], object]) -> None:
        self.previous = previous
        self.blocks = 0
        self.is_interrupted = False
        self._delayed: Callable[[], object] | None = None

    def __call__(self, number: int, frame: FrameType | None) -> None:
        """Handle the signal."""
        if self.blocks and not self.is_interrupted:
            self.is_interrupted, self._delayed = True, partial(self.previous, number, frame)
        else:
            self._delayed = None
            self.previous(number, frame)

    def close_block(self) -> None:
        """End a block. The last one restores the predecessor, and passes on a delayed signal."""
        assert self.blocks > 0
        self.blocks -= 1
        if not self.blocks:
            previous = self.previous
            if signal.getsignal(signal.SIGINT) is self:
                signal.signal(signal.SIGINT, previous)
            if (delayed := self._delayed) is not None:
                self._delayed = None
                delayed()


@contextmanager
def delay_interrupt() -> Iterator[InterruptDelay | None]:
    """Delay the first Ctrl-C until this block and all concurrent ones have ended.

    Yields None if the signal has no handler in Python, or if this is not the main thread.
    """
    current = signal.getsignal(signal.SIGINT)
    if not callable(current) or threading.current_thread() is not threading.main_thread():
        yield None
        return
    if isinstance(current, InterruptDelay):
        # One without blocks was hidden by another handler when it should have been removed.
        handler = current if current.blocks else InterruptDelay(current.previous)
    else:
        handler = InterruptDelay(current)
    handler.blocks += 1
    try:
        signal.signal(signal.SIGINT, handler)
        yield handler
    finally:
        handler.close_block()


def is_from_stop_signal(error: BaseException | None) -> bool:
    """Return True if an error reports that SIGINT or SIGTERM has ended a subprocess."""
    return isinstance(error, CalledProcessError) and -error.returncode in _STOP_SIGNALS

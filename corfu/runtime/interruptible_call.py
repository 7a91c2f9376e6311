"""Interrupts a call that has passed its deadline, but only where that leaks no lock.

An exception at an arbitrary instruction can fall between the acquisition of a lock and its `try`,
or between a `finally` and the release. So a call raises `CallInterrupted` only at these points:

- At the start of an iteration of a long loop in the program's code, as if its iterator had failed.
- In the main thread, inside a C function that checks for signals, such as a wait. That then fails
  without having acquired anything.
- Under gevent, while its greenlet waits.

None of these applies during cleanup, such as a `finally` block, which may yet release a lock.
"""

from __future__ import annotations

import ctypes
import dis
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from types import FrameType
from typing import TYPE_CHECKING, TypeVar, TypeVarTuple

from corfu.runtime.bytecode import has_unprotected_jump, is_cleaning_up, line_mentions
from corfu.runtime.thread_hooks import ThreadHook, current_thread
from corfu.runtime.threads import new_lock, thread_id, uses_gevent

if TYPE_CHECKING:
    from corfu.runtime.greenlets import CallerGreenlet

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

LOOP_S_MIN = 0.1
"""How long a loop may run after the deadline. A short one may be cleanup, or hold a lock."""

_SIGNAL = signal.SIGVTALRM
_CPU_TIMER_S = 1.0
_NOP = dis.opmap["NOP"]

_MAY_ACQUIRE_AFTER_EINTR = sys.version_info >= (3, 13)
"""A releasing thread may hand a lock to a waiter whose system call was just interrupted."""

_lock = new_lock()
"""Keeps a call's thread inside the call while another thread prepares its interruption."""


class CallInterrupted(BaseException):
    """Raised in a call that must end. Like a cancellation, it passes `except Exception`."""


class InterruptibleCall:
    """A call that is interrupted at most once, so that its cleanup can finish.

    Attributes:
        deadline: The time from which it may be interrupted.
        is_interrupted: Whether it has been. Set this if it is ended in another way.
        awaited: The awaitable that it has returned, if any.
    """

    def __init__(self, context: Context, deadline: float, now: Callable[[], float]) -> None:
        self.deadline = deadline
        self.is_interrupted = False
        self.awaited: object = None
        self._context = context
        self._now = now
        self._entry: FrameType | None = None
        """The frame of `run`, while that is active."""
        self._thread_id = self._hook_thread = 0
        self._greenlet: CallerGreenlet | None = None
        self._is_traced = self._is_aborted = False
        self._loops: dict[FrameType, list[tuple[int, float]]] = {}
        """For each traced frame, the lines since which it has run no earlier one, by offset."""
        self._signalled_at: tuple[FrameType, int] | None = None
        """The frame and its instruction at the last signal, until it starts another line."""

    def run(self, function: Callable[[*Ts], T], /, *args: *Ts) -> T:
        """Like `Context.run`, for the call itself or a step of its coroutine."""
        self._thread_id, self._hook_thread = thread_id(), current_thread()
        if uses_gevent():
            from corfu.runtime.greenlets import CallerGreenlet

            self._greenlet = CallerGreenlet()
        usual_tracer = sys.gettrace()
        try:
            self._entry = sys._getframe()
            if self._is_aborted and self.awaited is None:
                self._raise_once()
            return self._context.run(function, *args)
        finally:
            self._entry = None
            if self._is_traced:
                self._stop_tracing()
                sys.settrace(None if usual_tracer is _trace_no_call else usual_tracer)

    @property
    def thread_id(self) -> int | None:
        """The operating system thread that it occupies. None while its task or greenlet waits."""
        is_waiting = self._entry is None or self._greenlet_frame() is not None
        return None if is_waiting else self._thread_id

    def frames(self) -> list[FrameType]:
        """Return its stack, with the innermost frame last. Any thread may call this."""
        if (entry := self._entry) is None:
            return list(_awaiting_frames(self.awaited))
        innermost = self._greenlet_frame() or sys._current_frames().get(self._thread_id)
        frames = list(_with_callers(innermost))
        return frames[: frames.index(entry)][::-1] if entry in frames else []

    def interrupt(self, *, by_signal: bool = False) -> None:
        """Have it end at a safe point, if it is due. Repeat this while the call continues.

        Any thread may call this. `by_signal` needs `handling_signals` in the call's thread.
        """
        with _lock:
            self._is_traced = True
            if self._entry is None or not self._is_due():
                return
            if self._greenlet is not None and self._greenlet_frame() is not None:
                self._greenlet.throw_soon(self._take_error)
            elif by_signal:
                signal.pthread_kill(self._thread_id, _SIGNAL)
            else:
                codes = [each.f_code for each in self.frames() if _is_of_program(each)]
                _HOOK.request(self._hook_thread, codes)

    def abort(self) -> None:
        """Like `interrupt`, whatever the deadline. A call that has not begun fails at once."""
        self._is_aborted = True
        self.interrupt()

    def _greenlet_frame(self) -> FrameType | None:
        return None if self._greenlet is None else self._greenlet.waiting_frame()

    def _is_due(self) -> bool:
        return not self.is_interrupted and (self._is_aborted or self._now() >= self.deadline)

    def _take_error(self) -> CallInterrupted | None:
        if self._entry is None or self.is_interrupted or any(map(is_cleaning_up, self.frames())):
            return None
        self.is_interrupted = True
        return CallInterrupted()

    def _raise_once(self) -> None:
        if (error := self._take_error()) is not None:
            raise error

    def _on_signal(self, frame: FrameType, *, was_waiting: bool) -> None:
        # The first signal may arrive at any instruction, but a second one finds the same only
        # inside a C function, or at its return. Only a lock has an effect that must be undone then.
        place = frame, frame.f_lasti
        if place == self._signalled_at and (was_waiting or not _acquires_lock(frame)):
            self._raise_once()
        self._signalled_at = place

    def _trace(self, frames: list[FrameType]) -> None:
        """Observe each line of some frames. Runs in the call's thread."""
        self._is_traced = True
        for frame in frames:
            self._loops.setdefault(frame, [])
            frame.f_trace = self._on_event
        sys.settrace(_trace_no_call)

    def _on_event(self, frame: FrameType, event: str, _: object) -> None:
        self._signalled_at = None
        if event != "line" or self.is_interrupted or not _is_of_program(frame):
            return
        # The NOP of a `try` lies outside the ranges of the enclosing `with` and `try` statements.
        if frame.f_code.co_exceptiontable and frame.f_code.co_code[frame.f_lasti] == _NOP:
            return
        # A loop starts at the line that recurs without an earlier one in between. Not every
        # backward jump will do: one leads from an `except` block to the end of a `with` block.
        visited, now = self._loops[frame], time.monotonic()
        while visited and visited[-1][0] > frame.f_lasti:
            visited.pop()
        if not visited or visited[-1][0] < frame.f_lasti:
            visited.append((frame.f_lasti, now))
        elif now >= visited[-1][1] + LOOP_S_MIN and not has_unprotected_jump(frame):
            self._raise_once()

    def _stop_tracing(self) -> None:
        with _lock:
            _HOOK.cancel()
            self._is_traced = False
        for frame in self._loops:
            frame.f_trace = None
        self._loops.clear()
        self._signalled_at = None


@contextmanager
def handling_signals() -> Iterator[bool]:
    """Let signals interrupt the calls in this thread. Yields False if that is impossible.

    The handler stays installed, since it ignores a late signal, which would otherwise be fatal.
    """
    is_possible = signal.getsignal(_SIGNAL) in (signal.SIG_DFL, _on_signal)
    if is_possible:
        try:
            signal.signal(_SIGNAL, _on_signal)
        except ValueError:
            is_possible = False
    try:
        yield is_possible
    finally:
        if is_possible:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)


def postpone_cpu_timer() -> None:
    """Have the kernel send the signals if a call holds the GIL, so that this is not repeated."""
    signal.setitimer(signal.ITIMER_VIRTUAL, _CPU_TIMER_S, _CPU_TIMER_S)


def _on_signal(_: int, frame: FrameType | None) -> None:
    was_waiting = _was_system_call_interrupted()
    if frame is not None and (call := _due_call(frame)) is not None:
        call._on_signal(frame, was_waiting=was_waiting)
        call._trace([frame, *filter(_is_of_program, call.frames())])
    # This failure resets `errno` for the next signal.
    with suppress(OSError):
        os.fstat(-1)


def _on_hook(frame: FrameType) -> None:
    if (call := _due_call(frame)) is not None:
        call._trace(list(filter(_is_of_program, call.frames())))


_HOOK = ThreadHook(_on_hook)


def _trace_no_call(*_: object) -> None:
    """The thread's trace function. Python calls those of frames only if there is one."""


def _due_call(frame: FrameType) -> InterruptibleCall | None:
    """Return the call that contains a frame of this thread, if it must be interrupted there."""
    for each in _with_callers(frame):
        if each.f_globals is globals():
            # Any other frame of this module is handling a signal or an event.
            if each is frame or each.f_code is not InterruptibleCall.run.__code__:
                return None
            call: InterruptibleCall = each.f_locals["self"]
            return call if call._entry is each and call._is_due() else None
    return None


def _was_system_call_interrupted() -> bool:
    """Return True if `errno` shows that a wait for a lock has ended without the lock."""
    if _MAY_ACQUIRE_AFTER_EINTR:
        return False
    try:
        ctypes.pythonapi.PyErr_SetFromErrno(ctypes.py_object(OSError))
    except OSError as error:
        return isinstance(error, InterruptedError)
    raise AssertionError("PyErr_SetFromErrno has set no error")


def _acquires_lock(frame: FrameType) -> bool:
    """Return True if a frame's present line may acquire a lock that others use."""
    if frame.f_code.co_qualname == "Condition.wait":
        return False
    return line_mentions(frame.f_code, frame.f_lineno, "acquire", "__enter__")


def _is_of_program(frame: FrameType) -> bool:
    package = frame.f_globals.get("__name__", "").partition(".")[0]
    return package != "corfu" and package not in sys.stdlib_module_names


def _with_callers(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _awaiting_frames(awaited: object) -> Iterator[FrameType]:
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        yield frame
        awaited = getattr(awaited, "cr_await", None)

"""The background thread that runs the event loop of a blocking log."""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any, Generic, TypeVar

from corfu.errors import UsageError
from corfu.runtime.event_loop import call_soon_if_open, new_precise_loop, shut_down_loop
from corfu.runtime.program import process_id
from corfu.runtime.threads import (
    BackgroundThread,
    Mailbox,
    new_event_loop,
    new_mailbox,
    uses_gevent,
)

T = TypeVar("T")


class LogThread:
    """Runs a log's event loop, and executes calls in it for any thread."""

    def __init__(self) -> None:
        self._pid = process_id()
        self.closed = False
        """Whether the log refuses new calls."""
        self.exiting_thread: threading.Thread | None = None
        """The thread that runs the exit handlers, once the program is exiting."""
        self.before_call: Callable[[], None] = lambda: None
        """Called in the event loop before each call starts."""
        self.after_call: Callable[[], None] = lambda: None
        """Called in the event loop after each call, before its caller continues."""
        self.interrupted: set[object] = set()
        """The calls whose callers have left, until their tasks have ended."""
        self._calls: set[_Call[Any]] = set()
        self._thread_id: int | None = None
        self.loop = new_event_loop(new_precise_loop)
        self._thread = BackgroundThread("corfu", self._serve)
        self._callbacks = None
        if uses_gevent():
            from corfu.runtime.greenlets import CallbackGreenlet

            self._callbacks = CallbackGreenlet()

    @property
    def is_forked(self) -> bool:
        """Whether this is a copy in a child process, in which the thread does not exist."""
        return process_id() != self._pid

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in this thread."""
        return threading.get_ident() == self._thread_id

    def check(self) -> None:
        """Raise UsageError if the log is closed or belongs to another process."""
        if self.is_forked:
            raise UsageError("this log was opened before a fork: open one in each process")
        if self.closed:
            self.block_if_exiting()
            raise UsageError("the log is closed")

    def block_if_exiting(self) -> None:
        """Block forever if the program is exiting and this is not the exiting thread.

        Python is about to stop this thread anyway. Raising an error would only print a traceback.
        """
        if self.exiting_thread not in (None, threading.current_thread()):
            threading.Event().wait()

    def call(self, work: Coroutine[object, object, T]) -> T:
        """Run `work` in the event loop of an open log, and return its result."""
        try:
            self.check()
        except UsageError:
            work.close()
            raise
        return self.wait(work)

    def wait(self, work: Coroutine[object, object, T]) -> T:
        """Like `call`, even if the log is closed."""
        call = _Call(work, self.after_call)
        self._calls.add(call)
        try:
            self.loop.call_soon_threadsafe(self._start, call)
            return call.result()
        except BaseException:
            if not call.is_done:
                # Usually Ctrl-C. A closed loop has nothing left to cancel.
                self.interrupted.add(call)
                call_soon_if_open(self.loop, partial(call.cancel, self.interrupted.discard))
            self.block_if_exiting()
            raise
        finally:
            self._calls.discard(call)

    def ask_loop(self, question: Callable[[], bool]) -> bool:
        """Call a function in the event loop, from any thread. Return False if the log is closed."""
        if self.is_current and not self.is_forked:
            return question()

        async def ask() -> bool:
            return question()

        try:
            return self.call(ask())
        except UsageError:
            return False

    def run_here(self, work: Coroutine[object, object, T]) -> T:
        """Like `run_blocking`, for a wait that closing the log at program exit would end."""
        try:
            return run_blocking(work)
        except UsageError:
            self.block_if_exiting()
            raise

    def run_callback(self, callback: Callable[[], None]) -> None:
        """Run code that resolves the program's futures: now, or under gevent in a greenlet.

        The patched locks of futures, and whatever their callbacks use, belong to the program's hub.
        """
        if self._callbacks is None:
            # The present context may be that of a transaction's function, whose read has begun
            # the append. The program's callbacks are no part of that function.
            Context().run(callback)
        else:
            self._callbacks.call_soon(callback)

    def _start(self, call: _Call[T]) -> None:
        self.before_call()
        call.start(self.loop)

    def _serve(self) -> None:
        self._thread_id = threading.get_ident()
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_forever()
            # Clean up unclosed generators and their tasks.
            shut_down_loop(self.loop)
            self.loop.run_until_complete(self.loop.shutdown_default_executor())
        finally:
            self.loop.close()
            for call in list(self._calls):
                call.abandon()

    def stop(self, budget_s: float | None = None) -> None:
        """Stop the event loop, and wait up to `budget_s` for the thread to end."""
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(budget_s)
        if self._callbacks is not None:
            self._callbacks.close(budget_s)


class _Call(Generic[T]):
    """A coroutine that runs in the event loop while another thread waits for its result.

    It wakes that thread through a mailbox, in the coroutine's last step. The two futures of
    `asyncio.run_coroutine_threadsafe` take several times as long.
    """

    __slots__ = ("_after", "_error", "_finished", "_result", "_task", "_work", "is_done")

    _result: T

    def __init__(self, work: Coroutine[object, object, T], after: Callable[[], None]) -> None:
        self.is_done = False
        self._after = after
        self._work = work
        self._task: asyncio.Task[None] | None = None
        self._error: BaseException | None = None
        self._finished: Mailbox[None] = new_mailbox()

    def result(self) -> T:
        self._finished.get()
        if self._error is None:
            return self._result
        try:
            raise self._error
        finally:
            # The traceback refers to this object.
            self._error = None

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self._task = loop.create_task(self._run())

    def cancel(self, on_ended: Callable[[object], None]) -> None:
        def end(_task: object = None) -> None:
            # A task that is cancelled before its first step never awaits the coroutine.
            self._work.close()
            self._task = None
            on_ended(self)

        if self._task is None:
            end()
        else:
            self._task.cancel()
            self._task.add_done_callback(end)

    def abandon(self) -> None:
        """Fail a call that the event loop has ended without running."""
        if not self.is_done:
            self._work.close()
            self._error = UsageError("the log is closed")
            self._finish()

    async def _run(self) -> None:
        try:
            self._result = await self._work
        except asyncio.CancelledError:
            self._error = concurrent.futures.CancelledError()
            if self._task is not None and self._task.cancelling():
                # The loop ends after all appends, so this call was waiting for a lock or a pause.
                self._error = UsageError("the log is closed")
        except BaseException as error:  # noqa: BLE001 - the waiting thread raises it
            self._error = error
        try:
            self._after()
        finally:
            self._finish()

    def _finish(self) -> None:
        # Freeing a task runs a weak reference's callback, in which the caller would ignore Ctrl-C.
        self._task = None
        self.is_done = True
        self._finished.put(None)


def run_blocking(work: Coroutine[object, object, T]) -> T:
    """Run a coroutine that never suspends."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a blocking worker has waited for an event loop")

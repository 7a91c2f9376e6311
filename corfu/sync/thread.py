"""The background thread that runs the event loop of a blocking log."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import (
    AsyncGenerator,
    Coroutine,
    Generator,
)
from typing import Generic, TypeVar

from corfu.errors import UsageError
from corfu.runtime.event_loop import shut_down_loop

T = TypeVar("T")


class LogThread:
    """Runs a log's event loop, and executes calls in it for any thread."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self.closed = False
        """Whether the log refuses new calls."""
        self.exiting_thread: threading.Thread | None = None
        """The thread that runs the exit handlers, once the program is exiting."""
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._serve, name="corfu", daemon=True)
        self._thread.start()

    @property
    def is_forked(self) -> bool:
        """Whether this is a copy in a child process, in which the thread does not exist."""
        return os.getpid() != self._pid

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
        future = asyncio.run_coroutine_threadsafe(work, self.loop)
        try:
            return future.result()
        except BaseException:
            # Usually Ctrl-C. Cancelling is harmless if the call itself failed.
            future.cancel()
            self.block_if_exiting()
            raise

    def iterate(self, batches: AsyncGenerator[T, None]) -> Generator[T, None, None]:
        """Iterate over an async generator that runs in the event loop."""
        cursor = _Cursor(batches)
        try:
            while (batch := self.call(cursor.next())) is not None:
                yield batch
        finally:
            if not self.closed and threading.current_thread() is not self._thread:
                self.call(cursor.close())

    def _serve(self) -> None:
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_forever()
            # Clean up unclosed generators and their tasks.
            shut_down_loop(self.loop)
            self.loop.run_until_complete(self.loop.shutdown_default_executor())
        finally:
            self.loop.close()

    def stop(self, budget_s: float | None = None) -> None:
        """Stop the event loop, and wait up to `budget_s` for the thread to end."""
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(budget_s)


class _Cursor(Generic[T]):
    """Serializes the calls on an async iterator that runs in the event loop's thread.

    A cancelled step may still be unwinding when the next step or the close arrives.
    """

    def __init__(self, batches: AsyncGenerator[T, None]) -> None:
        self._batches = batches
        self._lock = asyncio.Lock()

    async def next(self) -> T | None:
        async with self._lock:
            return await anext(self._batches, None)

    async def close(self) -> None:
        async with self._lock:
            await self._batches.aclose()

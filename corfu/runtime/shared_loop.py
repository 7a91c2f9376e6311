"""An event loop on a background thread, which runs for as long as it has tasks."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine

from corfu.runtime.event_loop import call_soon_if_open, shut_down_loop
from corfu.runtime.threads import BackgroundThread, new_event_loop, new_lock

Job = Callable[[], Coroutine[object, object, None]]
OnDone = Callable[[asyncio.Task[None]], None]


class SharedLoop:
    """Runs tasks for any thread on one daemon thread.

    The first task starts the thread, and the end of the last one stops it. A thread per task would
    make the main thread compete with all of them for the interpreter lock.
    """

    def __init__(self, thread_name: str) -> None:
        self._thread_name = thread_name
        self._reset()
        # Threads do not survive a fork.
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._lock = new_lock()
        self._thread: _LoopThread | None = None

    def start(self, job: Job, on_done: OnDone) -> Callable[[], None]:
        """Run `job` as a task, and return a function with which any thread can cancel it.

        `on_done` is called on the background thread. For the last task, the loop is closed first.
        """
        with self._lock:
            if self._thread is None:
                self._thread = _LoopThread(self._thread_name)
            thread = self._thread
            thread.tasks += 1
        started: list[asyncio.Task[None]] = []

        def create() -> None:
            started.append(thread.loop.create_task(job()))
            started[0].add_done_callback(lambda task: self._finish(thread, task, on_done))

        def cancel() -> None:
            call_soon_if_open(thread.loop, lambda: started[0].cancel())

        thread.loop.call_soon_threadsafe(create)
        return cancel

    def _finish(self, thread: _LoopThread, task: asyncio.Task[None], on_done: OnDone) -> None:
        with self._lock:
            thread.tasks -= 1
            if is_last := not thread.tasks:
                self._thread = None
        if is_last:
            thread.stop(lambda: on_done(task))
        else:
            on_done(task)


class _LoopThread:
    """A daemon thread with an event loop, and the number of its unfinished tasks."""

    def __init__(self, name: str) -> None:
        self.loop = new_event_loop()
        self.tasks = 0
        self._on_closed: Callable[[], None] = lambda: None
        BackgroundThread(name, self._run)

    def stop(self, on_closed: Callable[[], None]) -> None:
        """Close the loop, and then call `on_closed`. Must be called on the loop's thread."""
        self._on_closed = on_closed
        self.loop.stop()

    def _run(self) -> None:
        try:
            self.loop.run_forever()
            shut_down_loop(self.loop)
        finally:
            self.loop.close()
            self._on_closed()

"""The production `DiskWorker`, which runs disk operations in threads."""

from __future__ import annotations

import contextlib
import queue
from collections.abc import Callable, Sequence
from functools import partial

from corfu.journal.execute import execute
from corfu.ports import DirectDisk, Disk, DiskOperation, WriteAt
from corfu.runtime.portability import is_free_threaded
from corfu.runtime.threads import BackgroundThread, unpatched

_INLINE_BYTES_MAX = 1 << 20
"""Largest write that is executed in the caller's thread; it takes about 0.3 ms."""

_INLINE_READ_BYTES_MAX = 2 << 20
"""Largest read from the page cache in the caller's thread; it takes about as long."""

_IDLE_S_MAX = 1.0 if is_free_threaded() else None
"""The limit of a thread's wait for work.

Free-threaded Python frees an object only when the thread that created it runs. An idle thread would
keep the files that it has opened, and so the disk space of those that were deleted.
"""

CallSoon = Callable[[Callable[[], None]], object]
"""An event loop's `call_soon_threadsafe`."""


class ThreadDiskWorker:
    """A `DiskWorker` with one thread each for `run`, `background` and `fetch`.

    Commits and reads therefore never wait for the allocation of a spare journal file. A small
    commit without a sync is executed in the caller's thread, because a write to the page cache is
    faster than a round trip to another thread. So is a read whose bytes are all in the page cache.

    After an operation of `run` fails, no further operation of `run` is executed: the state of the
    disk is then unknown, and the process must exit.
    """

    def __init__(
        self, disk: Disk, call_soon: CallSoon, on_fatal: Callable[[OSError], None]
    ) -> None:
        """Start the threads.

        Args:
            disk: The disk to operate on; must be safe to use from three threads.
            call_soon: Schedules a callback on the event loop from any thread.
            on_fatal: Called once, on the event loop, when an operation of `run` has failed.
        """
        self._disk = disk
        self._direct_disk = disk if isinstance(disk, DirectDisk) else None
        self._call_soon = call_soon
        self._on_fatal = on_fatal
        self._failed = False
        self._closed = False
        # Each counter has a single writer thread. They are equal when the commit thread is idle.
        self._commits_submitted = 0
        self._commits_done = 0
        new_queue = unpatched(queue, "SimpleQueue")
        self._commits: queue.SimpleQueue[Callable[[], None] | None] = new_queue()
        self._backgrounds: queue.SimpleQueue[Callable[[], None] | None] = new_queue()
        self._fetches: queue.SimpleQueue[Callable[[], None] | None] = new_queue()
        self._queues = (self._commits, self._backgrounds, self._fetches)
        self._threads = [
            BackgroundThread(f"disk-{number}", partial(_run_jobs, jobs))
            for number, jobs in enumerate(self._queues, 1)
        ]

    def run(self, operations: Sequence[DiskOperation], done: Callable[[], None]) -> bool:
        """See `DiskWorker`."""
        assert not self._closed
        if self._commits_submitted == self._commits_done and _can_run_inline(operations):
            return self._run(operations)
        self._commits_submitted += 1

        def work() -> None:
            if self._run(operations):
                self._post(done)
            self._commits_done += 1

        self._commits.put(work)
        return False

    def background(
        self, operations: Sequence[DiskOperation], done: Callable[[OSError | None], None]
    ) -> None:
        """See `DiskWorker`."""
        assert not self._closed
        self._backgrounds.put(lambda: self._background(operations, done))

    def fetch(
        self,
        name: str,
        position: int,
        length: int,
        done: Callable[[bytes | None], None],
        *,
        fresh: bool = False,
    ) -> None:
        """See `DiskWorker`."""
        assert not self._closed
        disk = None if fresh or length > _INLINE_READ_BYTES_MAX else self._direct_disk
        if disk is not None and (data := disk.read_cached(name, position, length)) is not None:
            self._post(lambda: done(data))
        else:
            self._fetches.put(lambda: self._fetch(name, position, length, done, fresh=fresh))

    def close(self) -> None:
        """Finish all submitted work, then stop the threads and wait for them.

        The callbacks of that work are still scheduled on the event loop.
        """
        if self._closed:
            return
        self._closed = True
        for jobs in self._queues:
            jobs.put(None)
        for thread in self._threads:
            thread.join()

    def _post(self, callback: Callable[[], None]) -> None:
        """Schedule a callback on the event loop, unless the loop is closed."""
        # After a failure the process exits without waiting for a slow or hung disk.
        with contextlib.suppress(RuntimeError):
            self._call_soon(callback)

    def _run(self, operations: Sequence[DiskOperation]) -> bool:
        if self._failed:
            return False
        try:
            for operation in operations:
                execute(self._disk, operation)
        except OSError as error:
            # Never retry: after a failed sync the kernel may mark the lost pages as clean.
            self._failed = True
            failure = error
            self._post(lambda: self._on_fatal(failure))
            return False
        return True

    def _background(
        self, operations: Sequence[DiskOperation], done: Callable[[OSError | None], None]
    ) -> None:
        failure: OSError | None = None
        try:
            for operation in operations:
                execute(self._disk, operation)
        except OSError as error:
            failure = error
        self._post(lambda: done(failure))

    def _fetch(
        self,
        name: str,
        position: int,
        length: int,
        done: Callable[[bytes | None], None],
        *,
        fresh: bool,
    ) -> None:
        try:
            if fresh:
                self._disk.drop_cache(name)
            data: bytes | None = self._disk.read(name, position, length)
        except OSError:
            data = None
        self._post(lambda: done(data))


def _can_run_inline(operations: Sequence[DiskOperation]) -> bool:
    """Return True if the operations only write a small amount to the page cache."""
    size = 0
    for operation in operations:
        if not isinstance(operation, WriteAt):
            return False
        size += len(operation.data)
    return size <= _INLINE_BYTES_MAX


def _run_jobs(jobs: queue.SimpleQueue[Callable[[], None] | None]) -> None:
    while True:
        try:
            job = jobs.get(timeout=_IDLE_S_MAX)
        except queue.Empty:
            continue
        if job is None:
            return
        job()

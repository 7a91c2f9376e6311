"""`SyncWorkQueue`: a queue's worker with blocking methods."""

from __future__ import annotations

from types import TracebackType
from typing import Self

from corfu.api.policy_arguments import Duration
from corfu.queues.jobs import Job
from corfu.queues.runner import Backoff, JobHandler, RunOptions
from corfu.queues.work_queue import WorkQueue
from corfu.sync.member import BlockingEvent
from corfu.sync.queue_run import BlockingRun
from corfu.sync.thread import LogThread


class SyncWorkQueue:
    """A worker of a work queue with blocking methods. See `corfu.WorkQueue`.

    Any number of threads may iterate over it, and each job goes to one of them.
    """

    def __init__(self, thread: LogThread, queue: WorkQueue) -> None:
        self._thread = thread
        self._queue = queue
        # Jobs never run in the log's event loop, so the session needs no further thread.
        queue._session_runner = None
        self._poll, self._now = queue._buffer.poll, queue._now

    def __repr__(self) -> str:
        return f"<SyncWorkQueue {self._queue._options.name!r}>"

    def __iter__(self) -> Self:
        self._thread.check()
        self._queue._check_entered()
        return self

    def __next__(self) -> Job:
        if not self._queue._is_stopped and (job := self._poll(self._now())) is not None:
            return job
        if (job := self._thread.run_here(self._queue._wait_for_job(BlockingEvent()))) is None:
            raise StopIteration
        return job

    def stop(self) -> None:
        """See `WorkQueue.stop`."""
        self._queue.stop()

    def run(
        self,
        handle: JobHandler,
        *,
        parallel: int = 1,
        backoff: Backoff = 1.0,
        timeout: Duration | None = None,
        processes: bool = False,
    ) -> None:
        """See `WorkQueue.run`. Calls `handle` in this thread, or in `parallel` other threads.

        Ctrl-C interrupts a call in this thread or in a process, and waits for those in other
        threads. A second Ctrl-C interrupts these as `timeout` would. An `async` handler needs
        `processes`.
        """
        self._thread.check()
        options = RunOptions(handle, parallel, backoff, timeout, processes)
        BlockingRun(self._thread, self._queue._new_runner(options)).run()

    def flush(self, *, timeout: float | None = None) -> None:
        """See `WorkQueue.flush`."""
        self._thread.call(self._queue.flush(timeout=timeout))

    def __enter__(self) -> Self:
        self._thread.call(self._queue.__aenter__())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not (self._thread.is_forked or self._thread.closed):
            self._thread.call(self._queue.__aexit__(kind, error, traceback))

"""`SyncWorkQueue`: a queue's worker with blocking methods."""

from __future__ import annotations

import inspect
import threading
from concurrent.futures import Future
from types import TracebackType
from typing import Self

from corfu.errors import NotAwaitedError
from corfu.policy_arguments import Duration
from corfu.queues.jobs import Job
from corfu.queues.runner import Backoff, JobHandler, JobRunner
from corfu.queues.work_queue import WorkQueue
from corfu.sync.member import BlockingEvent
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
    ) -> None:
        """See `WorkQueue.run`. Calls `handle` in this thread and in `parallel - 1` other threads.

        Threads cannot be cancelled, so Ctrl-C waits for the handlers in the other threads. With
        `timeout`, each call has a thread of its own. A call that times out keeps running, but its
        job has failed, and it no longer counts towards `parallel`.
        """
        self._thread.check()
        runner = self._queue._new_runner(handle, parallel, backoff, timeout)
        threads: list[threading.Thread] = []
        try:
            for _ in range(runner.parallel - 1):
                thread = threading.Thread(target=self._work, args=(runner,), daemon=True)
                thread.start()
                threads.append(thread)
            self._work(runner)
        except BaseException:
            self.stop()
            raise
        finally:
            for thread in threads:
                thread.join()
        if runner.failures:
            raise runner.failures[0]

    def _work(self, runner: JobRunner) -> None:
        queue, event = self._queue, BlockingEvent()
        call = _call_handler if runner.timeout_s is None else _call_with_timeout
        try:
            while (job := self._thread.run_here(queue._wait_for_job(event, runner))) is not None:
                runner.running.add(job)
                runner.finish(job, call(runner, job), self._now())
        except BaseException as error:  # noqa: BLE001 - such as SystemExit; `run` raises it
            runner.failures.append(error)
            self.stop()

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


def _call_handler(runner: JobRunner, job: Job) -> BaseException | None:
    """Call the handler of `run`, and return the error with which the job has failed, if any."""
    try:
        result = runner.handle(job)
    except Exception as error:  # noqa: BLE001 - the job is retried
        return error
    if inspect.iscoroutine(result):
        result.close()
        raise NotAwaitedError("corfu.sync cannot call an `async` function: pass a normal one")
    return None


def _call_with_timeout(runner: JobRunner, job: Job) -> BaseException | None:
    result: Future[BaseException | None] = Future()

    def call() -> None:
        try:
            result.set_result(_call_handler(runner, job))
        except BaseException as error:  # noqa: BLE001 - the waiting thread raises it
            result.set_exception(error)

    threading.Thread(target=call, daemon=True).start()
    try:
        return result.result(runner.timeout_s)
    except TimeoutError:
        return runner.timeout_error()

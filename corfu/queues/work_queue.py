"""`WorkQueue`: the public handle of a queue's worker."""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Self

from corfu.api.context import LEAVE_S
from corfu.api.internals import JoinedWorker, LogInternals
from corfu.api.policy_arguments import Duration
from corfu.errors import (
    AccessError,
    ChangedError,
    NotAwaitedError,
    StuckWorkerError,
    UnavailableError,
    UsageError,
)
from corfu.groups.group_connection import GroupConnection
from corfu.groups.joiner import GroupJoiner
from corfu.member import Waker, start_position, wait_for_admission
from corfu.queues.async_run import YIELD_INTERVAL_S, AsyncRun
from corfu.queues.context import QueueOptions, WorkerContext, queue_group
from corfu.queues.jobs import Job
from corfu.queues.runner import Backoff, JobHandler, JobRunner, JobSource, RunOptions
from corfu.queues.session import QueueSession
from corfu.queues.stream_change import QueueStreams
from corfu.queues.table import QueueTable
from corfu.runtime.event_loop import ThreadSafeEvent, background_task, call_soon_if_open
from corfu.runtime.loggers import LOG
from corfu.streams import Stream

_CLAIM_WAIT_S = 1.0
"""How long an idle timeout is extended while jobs are being claimed."""

SessionTask = Callable[[LogInternals, GroupConnection], Coroutine[object, object, None]]

SessionRunner = Callable[[SessionTask], Coroutine[object, object, None]]
"""Runs a worker's session with a client of its own, in a thread that jobs cannot block."""


class WorkQueue:
    """A worker of a work queue, and an iterator over its jobs. Created by `Log.queue`.

    Any number of tasks may iterate over it, and each job goes to one of them. A job is in progress
    until the program calls its `ack`, `retry` or `reject`. While the cluster is unreachable, the
    iterator waits. A wait may be cancelled.

    Leaving the `async with` block stores the outcomes, and hands the unfinished jobs to the other
    workers. If that is not confirmed in time, the exit raises UnavailableError, and the most
    recently finished jobs may be delivered again.
    """

    _joiner: GroupJoiner

    def __init__(
        self,
        log: LogInternals,
        options: QueueOptions,
        connection: GroupConnection,
        session_runner: SessionRunner | None,
    ) -> None:
        self._session_runner = session_runner
        self._log = log
        self._options = options
        self._connection = connection
        self._context = WorkerContext(log, options, connection)
        self._buffer = self._context.buffer
        self._now = connection.now
        self._is_entered = self._is_stopped = False
        self._tasks: tuple[asyncio.Task[None], asyncio.Task[None]] | None = None
        """The heartbeats and the session, while the worker is in its group."""
        self._yield_at = 0.0
        self._reported_losses = 0

    def __repr__(self) -> str:
        return f"<WorkQueue {self._options.name!r}>"

    def __aiter__(self) -> Self:
        self._log.enter()
        self._check_entered()
        return self

    async def __anext__(self) -> Job:
        if (now := self._now()) > self._yield_at:
            await asyncio.sleep(0)
            now = self._now()
            self._yield_at = now + YIELD_INTERVAL_S
        if not self._is_stopped and (job := self._buffer.poll(now)) is not None:
            return job
        if (job := await self._wait_for_job(ThreadSafeEvent())) is None:
            raise StopAsyncIteration
        return job

    def stop(self) -> None:
        """End `run` and all loops over this worker. Jobs in progress stay with it.

        This may be called from another thread or a signal handler.
        """
        self._is_stopped = True
        if (tasks := self._tasks) is not None:
            call_soon_if_open(tasks[0].get_loop(), self._buffer.notify)

    async def run(
        self,
        handle: JobHandler,
        *,
        parallel: int = 1,
        backoff: Backoff = 1.0,
        timeout: Duration | None = None,
        processes: bool = False,
    ) -> None:
        """Call `handle` for each job until `stop`, and then wait for the calls in progress.

        A job is acknowledged when its call returns, and retried when it raises, unless the handler
        has called `ack`, `retry` or `reject`. After its last try, it becomes a dead letter with the
        error. Each call gets its own copy of the context variables. It counts towards `parallel`,
        and keeps its job, until it has ended.

        Cancelling `run`, as Ctrl-C does, stops the worker and uses up no tries. It cancels `async`
        calls, interrupts processes, and waits for all calls. A second cancellation also interrupts
        threads, and kills processes.

        Args:
            handle: An `async` function, or an ordinary one. That runs in threads if `parallel` is
                above 1, and otherwise blocks the event loop.
            parallel: The maximum number of calls in progress.
            backoff: The delay after a job's first failure. It doubles with each further one, up to
                ten minutes. A function instead gets `job.deliveries`, and returns the delay.
            timeout: Count a call as a failure after this time, and end it if that is safe. An
                `async` call is cancelled when it awaits. Other code gets an exception in a loop of
                the program, and in the main thread also in a wait.
            processes: Make the calls in `parallel` child processes, so that `timeout` can stop any
                handler, and a crash fails only its own job. `handle` must be picklable, and the
                program must start under `if __name__ == "__main__":`.

        Raises:
            StuckWorkerError: Calls hold all slots 10 s after their timeout. They may still be
                running, so the program should exit.
        """
        self._log.enter()
        options = RunOptions(handle, parallel, backoff, timeout, processes)
        await AsyncRun(self._new_runner(options)).run()

    async def flush(self, *, timeout: float | None = None) -> None:
        """Wait until the outcomes so far are durable, including their dead letters.

        An acknowledged job is then never delivered again, unless the queue is reset.

        Raises:
            ChangedError: An outcome since the last call was discarded, because the queue was reset,
                another worker has taken the job, or a `retry` came after this worker's timeout.
            UnavailableError: The outcomes were not stored in time, and may still be.
        """
        log, context = self._log, self._context
        deadline = log.deadline(timeout)
        _, session = self._check_entered()
        if not self._joiner.has_joined:
            return
        event = ThreadSafeEvent()
        stored = asyncio.create_task(event.wait())
        context.outcomes.submit_all_retries()
        context.flushes.append(event.notify)
        self._buffer.wake()
        try:
            await asyncio.wait(
                (stored, session), timeout=deadline - log.now(), return_when="FIRST_COMPLETED"
            )
        finally:
            stored.cancel()
        if not event.is_set():
            late = f"queue {self._options.name}: the outcomes were not stored in time"
            raise (session.done() and self._buffer.failure) or UnavailableError(late, "unknown")
        if (losses := context.lost_outcomes) > self._reported_losses:
            self._reported_losses = losses
            raise ChangedError(
                f"queue {self._options.name}: this worker has lost jobs, or the queue was reset, "
                "so some jobs will be delivered again"
            )

    async def __aenter__(self) -> Self:
        log, options, context = self._log, self._options, self._context
        deadline = log.deadline(None)
        if self._is_entered:
            raise UsageError("a worker can join only once: call log.queue(...) for a new one")
        if log.backend.is_read_only:
            raise AccessError(
                f"queue {options.name}: workers append their acknowledgements, so they need a "
                "writer key, not a reader key"
            )
        self._is_entered = True
        await log.backend.check_names(options.streams, deadline)
        ids = await log.backend.stream_ids(options.streams, deadline, create=False)
        start = await start_position(log, ids, options.start)
        await QueueTable(log, options.name).create()
        if options.dead is not None:
            await Stream(log, options.dead).create()
        group = queue_group(options.name)
        streams = QueueStreams(log, options.name, options.streams, options.on_lost)
        self._joiner = GroupJoiner(log, self._connection, group, options.streams, start, streams)
        await self._joiner.open()
        if self._joiner.inputs.version:
            # Applying a change of the streams may have taken long.
            deadline = log.deadline(None)
        log.enter()
        loop, admitted = asyncio.get_running_loop(), ThreadSafeEvent()
        heartbeats = self._joiner.run(context.membership, admitted.notify)
        self._tasks = background_task(loop, heartbeats), background_task(loop, self._serve())
        for task in self._tasks:
            task.add_done_callback(self._on_task_ended)
            task.add_done_callback(lambda _: admitted.set())
        log.workers.append(self._callbacks())
        name, check = f"queue {options.name}", self._buffer.raise_failure
        await wait_for_admission(log, name, admitted, deadline, check, self._leave)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        is_ours = error is self._buffer.failure or isinstance(
            error, NotAwaitedError | StuckWorkerError
        )
        if isinstance(error, Exception | SystemExit) and not is_ours:
            self._context.exit_error = error
        problem = await self._leave(self._log.timeout_s if error is None else LEAVE_S)
        if problem is not None and error is None:
            raise problem

    # Internal methods, also used by `corfu.sync.SyncWorkQueue`.

    def _callbacks(self) -> JoinedWorker:
        return JoinedWorker(self._leave, self._buffer.fail)

    def _check_entered(self) -> tuple[asyncio.Task[None], asyncio.Task[None]]:
        if self._tasks is None:
            raise UsageError("the worker is not in its queue: use it inside its `with` block")
        return self._tasks

    def _new_runner(self, options: RunOptions) -> JobRunner:
        self._check_entered()
        source = JobSource(self._context, self._wait_for_job, self.stop, lambda: self._is_stopped)
        return JobRunner(source, options)

    async def _wait_for_job(self, event: Waker, runner: JobRunner | None = None) -> Job | None:
        """Return the next job, or None at the end. The loops of a runner are idle only together."""
        buffer, notify = self._buffer, event.notify
        idle_since, idle_s = self._now(), self._options.idle_timeout or math.inf
        while not self._is_stopped:
            self._log.check()
            self._check_entered()
            if (job := buffer.poll(now := self._now())) is not None:
                return job
            buffer.raise_failure()
            if runner is not None:
                idle_since = now if runner.is_busy else max(idle_since, runner.active_at)
            if (left_s := idle_since + idle_s - now) <= 0:
                left_s = min(idle_s, left_s + _CLAIM_WAIT_S) if buffer.expects_jobs else 0
            if left_s <= 0:
                break
            buffer.waiters[notify] = None
            try:
                # Another thread may have changed any of these before it could see this waiter.
                has_job = buffer and now < buffer.deliver_until
                if not (has_job or buffer.failure or self._is_stopped):
                    buffer.wake()
                    await event.wait_at_most(left_s)
            finally:
                buffer.waiters.pop(notify, None)
        return None

    async def _serve(self) -> None:
        async def serve(log: LogInternals, connection: GroupConnection) -> None:
            await QueueSession(self._context, log, connection).run()

        if not await self._joiner.wait_until_joined():
            return
        if self._session_runner is None:
            await serve(self._log, self._connection)
        else:
            await self._session_runner(serve)

    def _on_task_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._buffer.fail(error)
        self._context.membership.leave()

    async def _leave(self, timeout_s: float) -> Exception | None:
        """Store the outcomes, leave the group and end all tasks. Return why any may be unstored."""
        if self._tasks is None:
            return None
        context, (heartbeats, session) = self._context, self._tasks
        self._joiner.stop()
        context.outcomes.close()
        self._is_stopped = context.is_closing = True
        self._buffer.wake()
        self._buffer.notify()
        try:
            await asyncio.wait((heartbeats, session), timeout=timeout_s)
        finally:
            heartbeats.cancel()
            session.cancel()
            await asyncio.wait((heartbeats, session))
            if self._tasks is not None:
                self._tasks = None
                self._log.workers.remove(self._callbacks())
        if session.cancelled():
            text = f"queue {self._options.name}: the last outcomes were not stored in time"
            LOG.warning("%s; those jobs may be delivered again", text)
            return UnavailableError(f"{text}; those jobs may be delivered again", "unknown")
        return error if isinstance(error := session.exception(), Exception) else None

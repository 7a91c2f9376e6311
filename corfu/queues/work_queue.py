"""`WorkQueue`: the public handle of a queue's worker."""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

import asyncio
import math
from types import TracebackType
from typing import Self

from corfu.errors import AccessError, UnavailableError, UsageError
from corfu.groups.group_connection import GroupConnection
from corfu.groups.heartbeat import ThreadSafeEvent
from corfu.log_internals import JoinedWorker, LogInternals
from corfu.member import Waker, start_position, wait_for_admission
from corfu.queues.context import QueueOptions, WorkerContext, queue_group
from corfu.queues.jobs import Job
from corfu.queues.session import QueueSession
from corfu.queues.table import SlotsLostError
from corfu.runtime.event_loop import background_task, call_soon_if_open
from corfu.runtime.loggers import LOG
from corfu.streams import Stream
from corfu.types import Position

_YIELD_INTERVAL_S = 0.002
"""The longest time that a loop which never awaits can keep the worker's tasks from running."""


class WorkQueue:
    """A worker of a work queue, and an iterator over its jobs. Created by `Log.queue`.

    Any number of tasks may iterate over it, and each job goes to one of them. A job is in progress
    until the program calls its `ack`, `retry` or `reject`. While the cluster is unreachable, the
    iterator waits. A wait may be cancelled.

    Leaving the `async with` block stores the outcomes, and hands the unfinished jobs to the other
    workers. If that is not confirmed in time, the exit raises UnavailableError, and the most
    recently finished jobs may be delivered again.
    """

    def __init__(
        self, log: LogInternals, options: QueueOptions, connection: GroupConnection
    ) -> None:
        self._log = log
        self._options = options
        self._connection = connection
        self._context = WorkerContext(log, options, connection)
        self._buffer = self._context.buffer
        self._now = connection.now
        self._is_entered = self._is_stopped = False
        self._tasks: tuple[asyncio.Task[None], asyncio.Task[None]] | None = None
        """The heartbeats and the sessions, while the worker is in its group."""
        self._yield_at = 0.0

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
            self._yield_at = now + _YIELD_INTERVAL_S
        if not self._is_stopped and (job := self._buffer.poll(now)) is not None:
            return job
        if (job := await self._wait_for_job(ThreadSafeEvent())) is None:
            raise StopAsyncIteration
        return job

    def stop(self) -> None:
        """End all loops over this worker. Jobs in progress may still be finished.

        This may be called from another thread or a signal handler.
        """
        self._is_stopped = True
        if (tasks := self._tasks) is not None:
            call_soon_if_open(tasks[0].get_loop(), self._buffer.notify)

    async def flush(self, *, timeout: float | None = None) -> None:
        """Wait until the outcomes so far are durable, including their dead letters.

        An acknowledged job is then never delivered again, unless the queue is reset.

        Raises:
            ChangedError: An outcome since the last call was discarded, because this worker had lost
                the job's slot or the queue was reset.
            UnavailableError: The outcomes were not stored in time, and may still be.
        """
        log, context = self._log, self._context
        deadline = log.deadline(timeout)
        _, sessions = self._check_entered()
        stored = asyncio.get_running_loop().create_future()
        context.flushes.append(stored)
        context.wake()
        try:
            await asyncio.wait(
                (stored, sessions), timeout=deadline - log.now(), return_when="FIRST_COMPLETED"
            )
        finally:
            stored.cancel()
        if stored.cancelled():
            late = f"queue {self._options.name}: the outcomes were not stored in time"
            raise (sessions.done() and self._buffer.failure) or UnavailableError(late, "unknown")
        stored.result()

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
        ids = await log.backend.stream_ids(options.streams, deadline, create=False)
        start = await start_position(log, ids, options.start)
        await context.table.create()
        if options.dead is not None:
            await Stream(log, options.dead).create()
        group = queue_group(options.name)
        await self._connection.open_group(group, options.streams, start, deadline)
        log.enter()
        loop, admitted = asyncio.get_running_loop(), ThreadSafeEvent()
        context.start(loop)
        heartbeats = self._connection.send_heartbeats(context.membership, admitted.notify)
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
        self._context.has_raised = isinstance(error, Exception)
        problem = await self._leave(self._log.timeout_s if error is None else self._log.close_s)
        if problem is not None and error is None:
            raise problem

    # Internal methods, also used by `corfu.sync.SyncWorkQueue`.

    def _callbacks(self) -> JoinedWorker:
        return JoinedWorker(self._leave, self._buffer.fail)

    def _check_entered(self) -> tuple[asyncio.Task[None], asyncio.Task[None]]:
        if self._tasks is None:
            raise UsageError("the worker is not in its queue: use it inside its `with` block")
        return self._tasks

    async def _wait_for_job(self, event: Waker) -> Job | None:
        """Return the next job, or None at the end."""
        buffer, notify = self._buffer, event.notify
        idle_until = self._now() + (self._options.idle_timeout or math.inf)
        while not self._is_stopped:
            self._log.check()
            self._check_entered()
            if (job := buffer.poll(now := self._now())) is not None:
                return job
            buffer.raise_failure()
            if now >= idle_until:
                break
            buffer.waiters[notify] = None
            try:
                # Another thread may have changed any of these before it could see this waiter.
                has_job = buffer and now < buffer.lease_until
                if not (has_job or buffer.failure or self._is_stopped):
                    buffer.wake()
                    await event.wait_at_most(idle_until - now)
            finally:
                buffer.waiters.pop(notify, None)
        return None

    async def _serve(self) -> None:
        """Run a session for each assignment, until the worker closes."""
        context, membership = self._context, self._context.membership
        in_progress: set[Position] = set()
        while True:
            # Even a closing worker must store the outcomes of the jobs that it has taken over.
            has_work = membership.assigned.slots and (in_progress or not context.is_closing)
            if has_work and membership.may_serve(membership.assigned):
                in_progress = await self._run_session(in_progress)
                continue
            in_progress = set()
            context.discard_outcomes()
            if context.is_closing:
                return
            await context.wait()

    async def _run_session(self, in_progress: set[Position]) -> set[Position]:
        context, membership = self._context, self._context.membership
        assignment, ranges = membership.begin()

        def may_claim() -> bool:
            return bool(ranges) and membership.may_serve(assignment)

        def is_over() -> bool:
            return context.is_closing or membership.assigned != assignment

        try:
            owned = await context.table.claim(
                ranges, self._connection.member, may_claim, in_progress
            )
            session = QueueSession(context, owned)
            return await session.run(is_over, min(each.cursor for each in ranges))
        except SlotsLostError:
            if context.has_lost_outcomes:
                text = (
                    "queue %s: a reset or another worker has taken slots, so jobs may be repeated"
                )
                LOG.warning(text, self._options.name)
            return set()
        finally:
            membership.end()

    def _on_task_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._buffer.fail(error)
        self._context.membership.leave()

    async def _leave(self, timeout_s: float) -> Exception | None:
        """Store the outcomes, leave the group and end all tasks. Return why any may be unstored."""
        if self._tasks is None:
            return None
        context, (heartbeats, sessions) = self._context, self._tasks
        self._is_stopped = context.is_closing = True
        context.outcomes.is_open = False
        context.wake()
        self._buffer.notify()
        try:
            await asyncio.wait((heartbeats, sessions), timeout=timeout_s)
        finally:
            heartbeats.cancel()
            sessions.cancel()
            await asyncio.wait((heartbeats, sessions))
            if self._tasks is not None:
                self._tasks = None
                self._log.workers.remove(self._callbacks())
        if sessions.cancelled():
            text = f"queue {self._options.name}: the last outcomes were not stored in time"
            LOG.warning("%s; those jobs may be delivered again", text)
            return UnavailableError(f"{text}; those jobs may be delivered again", "unknown")
        return error if isinstance(error := sessions.exception(), Exception) else None

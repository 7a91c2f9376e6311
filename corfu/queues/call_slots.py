"""The slots of `run`. Each makes one blocking call at a time, in its thread or in a process."""

from __future__ import annotations

import asyncio
import inspect
import traceback
from collections.abc import Awaitable
from contextvars import copy_context
from typing import TYPE_CHECKING, NamedTuple

from corfu.errors import UsageError
from corfu.groups.handler_calls import CallContext, RemoteHandlerError, error_text
from corfu.queues.jobs import Job, Outcomes
from corfu.queues.runner import JobHandler, JobRunner
from corfu.stream_records import StreamRecord

if TYPE_CHECKING:
    # Its import of `multiprocessing` would slow the start of every program.
    from corfu.runtime.call_process import CallProcess

REPORT_AFTER_S = 1.0
"""How long an interrupted `run` waits for its calls before it reports them."""

ABORT_WAIT_S = 2.0
"""How long `run` waits for its calls after a second Ctrl-C or cancellation."""


class CallSlot:
    """One of the `parallel` slots, which calls the handler in the calling thread.

    It does not pass on the first Ctrl-C. That may have ended the handler's subprocess, and an
    exception would then be raised inside the handler's `finally` block.
    """

    def __init__(self, runner: JobRunner) -> None:
        self._runner = runner

    @property
    def is_ready(self) -> bool:
        """Whether it can take a job without `prepare`."""
        return True

    def prepare(self) -> None:
        """Block until it can take a job."""

    def call(self, job: Job, context: CallContext) -> object:
        """Call the handler. Return its result, or raise its error, once the call has ended."""
        return context.run(self._runner.handle, job)

    def interrupt(self) -> None:
        """Pass on the first Ctrl-C or cancellation to its process. Any thread may call this."""

    def abort(self) -> None:
        """Kill its process, after a second one. Any thread may call this."""

    def close(self) -> None:
        """Block until its resources are released."""


class _CallReport(NamedTuple):
    """The outcome that a handler in a process has chosen, if any, and its error and traceback."""

    is_acked: bool
    retry_after_s: float | None
    rejection: str | None
    error: tuple[str, str] | None


class ProcessSlot(CallSlot):
    """Calls the handler in a child process, which is replaced after a timeout or its death."""

    def __init__(self, runner: JobRunner, function: bytes) -> None:
        super().__init__(runner)
        self._function = function
        self._process: CallProcess[tuple[StreamRecord, int], _CallReport] | None = None
        self._is_interrupted = False

    @property
    def is_ready(self) -> bool:
        """See `CallSlot`."""
        return self._process is not None and self._process.is_usable

    def prepare(self) -> None:
        """See `CallSlot`. Raises UsageError if the process cannot load the handler."""
        self.close()
        from corfu.runtime.call_process import CallProcess

        process = self._process = CallProcess()
        process.must_kill |= self._is_interrupted
        try:
            process.load(self._function)
        except UsageError:
            if not self._runner.is_stopped():
                raise

    def call(self, job: Job, context: CallContext) -> object:
        """See `CallSlot`. Context variables cannot be passed to a process."""
        if self._process is None or not self._process.is_usable:
            # The process has died while it was idle, which is not this job's failure.
            job._release()
            return None
        left_s = self._runner.running[job] - self._runner.now()
        report = self._process.call((job.record, job.deliveries), left_s)
        if report.is_acked:
            job.ack()
        elif report.retry_after_s is not None:
            job.retry(after=report.retry_after_s)
        elif report.rejection is not None:
            job.reject(report.rejection)
        if report.error is not None:
            raise RemoteHandlerError(*report.error)
        return None

    def interrupt(self) -> None:
        """See `CallSlot`."""
        self._is_interrupted = True
        if self._process is not None:
            self._process.must_interrupt = True

    def abort(self) -> None:
        """See `CallSlot`."""
        self._is_interrupted = True
        if self._process is not None:
            self._process.must_kill = True

    def close(self) -> None:
        """See `CallSlot`."""
        if self._process is not None:
            self._process.close()


class _ChildHandler:
    """Calls the handler inside the child process. Its `async` calls share one event loop."""

    def __init__(self, handle: JobHandler) -> None:
        self._handle = handle
        self._loop: asyncio.Runner | None = None

    def __call__(self, request: tuple[StreamRecord, int]) -> _CallReport:
        # With this clock, the due time of a retry is its delay.
        outcomes, context, failure = Outcomes(lambda: 0.0, lambda: 0.0), copy_context(), None
        try:
            result = context.run(self._handle, Job(*request, 0, outcomes))
            if inspect.isawaitable(result):
                self._loop = self._loop or asyncio.Runner()
                self._loop.run(_awaited(result), context=context)
        except BaseException as error:  # noqa: BLE001 - the parent retries the job
            failure = error_text(error), traceback.format_exc().rstrip()
        delay_s = outcomes.retries[0][1] if outcomes.retries else None
        rejection = outcomes.rejections[0][1] if outcomes.rejections else None
        return _CallReport(bool(outcomes.acks), delay_s, rejection, failure)


async def _awaited(work: Awaitable[object]) -> None:
    await work


def new_slots(runner: JobRunner) -> list[CallSlot]:
    """Return the slots of a call of `run`. Raises UsageError if the handler does not suit them."""
    if not runner.uses_processes:
        return [CallSlot(runner) for _ in range(runner.parallel)]
    from corfu.runtime.call_process import pickled_function

    function = pickled_function(_ChildHandler(runner.handle))
    return [ProcessSlot(runner, function) for _ in range(runner.parallel)]

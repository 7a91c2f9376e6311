"""The arguments of `WorkQueue.run`, and what it does with each result of the handler."""

from __future__ import annotations

import math
from asyncio import CancelledError
from collections.abc import Callable, Container, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from typing import NamedTuple

from corfu.api.policy_arguments import Duration, checked_delay
from corfu.errors import NotAwaitedError, StuckWorkerError, UsageError
from corfu.groups.handler_calls import CallContext, check_handler, error_text
from corfu.member import Waker
from corfu.places import checked_integer
from corfu.queues.context import WorkerContext
from corfu.queues.jobs import Job
from corfu.runtime.interruptible_call import CallInterrupted, InterruptibleCall
from corfu.runtime.interrupts import DeferredExit, is_from_stop_signal, observe_stop_signals
from corfu.runtime.loggers import warn_always
from corfu.types import Position

JobHandler = Callable[[Job], object]
"""A function that processes one job. It may be `async`."""

Backoff = Duration | Callable[[int], Duration]
"""The delay after a job's first failure, or a function from `Job.deliveries` to the delay."""

_PARALLEL_MAX = 10_000
_BACKOFF_S_MAX = 600.0

_EXIT_S = 10.0
"""The shortest delay of a stuck call's retry, within which its program should exit."""


class RunOptions(NamedTuple):
    """The arguments of `WorkQueue.run`."""

    handle: JobHandler
    parallel: int
    backoff: Backoff
    timeout: Duration | None
    processes: bool


class JobSource(NamedTuple):
    """What `run` needs from its `WorkQueue`."""

    context: WorkerContext
    wait_for_job: Callable[[Waker, JobRunner], Coroutine[object, object, Job | None]]
    stop: Callable[[], None]
    is_stopped: Callable[[], bool]


class JobRunner:
    """The state that the slots of one call of `run` share. Any thread may call its methods.

    Attributes:
        running: The jobs whose calls have not ended, each with its deadline by the lease clock.
        calls: Those of their calls that can be interrupted in this process.
        retried: The jobs for which the handler has called `Job.retry`.
        stuck_count: The number of calls that have continued long after their deadlines.
        is_stuck: Whether such calls have held all slots, so that `run` no longer waits for them.
        active_at: When a call last ended.
        stop_signals: How often SIGINT or SIGTERM has arrived.
        timeout_s: The time limit of a call, which may be infinite.
    """

    def __init__(self, source: JobSource, options: RunOptions) -> None:
        """Raises UsageError for an invalid argument."""
        handle, parallel, backoff, timeout, processes = options
        check_handler(handle)
        self.parallel = checked_integer(parallel, "parallel")
        if not 1 <= self.parallel <= _PARALLEL_MAX:
            raise UsageError(
                f"parallel must be an integer from 1 to {_PARALLEL_MAX:,}, not {parallel!r}"
            )
        self.timeout_s = math.inf if timeout is None else checked_delay(timeout, "timeout")
        if self.timeout_s == 0:
            raise UsageError("timeout must be above 0, or None for no limit")
        if not isinstance(processes, bool):
            raise UsageError(
                f"processes must be True or False, not {processes!r:.60}: parallel is their number"
            )
        self.handle, self.uses_processes = handle, processes
        self.queue, self.now = source.context.options.name, source.context.now
        self.stop, self.is_stopped = source.stop, source.is_stopped
        self.running: dict[Job, float] = {}
        self.calls: dict[Job, InterruptibleCall] = {}
        self.stuck_count = 0
        self.is_stuck = False
        self._ended_slots: list[None] = []
        self._is_aborted = False
        self.active_at = 0.0
        self.stop_signals = 0
        self._source = source
        self._buffer, self._outcomes = source.context.buffer, source.context.outcomes
        self.retried: Container[Job] = self._outcomes.deferred_retries
        self._backoff = backoff if callable(backoff) else checked_delay(backoff, "backoff")
        self._failures: list[BaseException] = []
        self._interrupted: dict[Job, float] = {}
        """The value of `running` at the last SIGINT or SIGTERM."""
        self.is_cancelled = False
        self._observes_signals = False
        self._signalled: set[Position] = set()
        """The jobs that were released because a signal had ended their subprocesses."""

    @property
    def slot_count(self) -> int:
        """The number of slots whose loops have not ended."""
        return self.parallel - len(self._ended_slots)

    @property
    def is_busy(self) -> bool:
        """Whether a call is in progress that is not stuck."""
        return len(self.running) > self.stuck_count

    def end_slot(self) -> None:
        """Record the end of a slot's loop."""
        self._ended_slots.append(None)

    def poll(self) -> Job | None:
        """Return the next job if one is buffered, and the worker has not stopped."""
        return None if self.is_stopped() else self._buffer.poll(self.now())

    def wait_for_job(self, event: Waker) -> Coroutine[object, object, Job | None]:
        """Return the next job, or None at the end."""
        return self._source.wait_for_job(event, self)

    def begin(self, job: Job, *, in_thread: bool) -> CallContext:
        """Record the start of a call, and return what must run its code.

        `in_thread` is whether it is made outside the thread of `run`, which gets Ctrl-C itself.
        """
        self._outcomes.in_call.add(job)
        deadline = self.running[job] = self.now() + self.timeout_s
        if self.uses_processes or not (in_thread or deadline < math.inf):
            return copy_context()
        call = self.calls[job] = InterruptibleCall(copy_context(), deadline, self.now)
        if self._is_aborted:
            call.abort()
        return call

    def finish(self, job: Job, error: BaseException | None) -> None:
        """Give a job its outcome once its call has ended (rule `queue-call-keeps-claim`).

        An outcome that the handler has chosen remains. Raises an error that must end `run`.
        """
        now = self.active_at = self.now()
        self.calls.pop(job, None)
        if error is not None or now >= self.running[job]:
            self._finish_failed(job, error, is_late=now >= self.running.get(job, math.inf))
            return
        del self.running[job]
        self._outcomes.in_call.discard(job)
        if job._outcomes is not None:
            job.ack()
        else:
            self._outcomes.submit_retry(job, counts=not self._is_interrupted(job))

    def abandon(self, job: Job, *, release: bool = False) -> None:
        """Record the end of a call that has not succeeded.

        After an interrupt or with `release`, its job is delivered again without using up a try.
        """
        release |= self._is_interrupted(job)
        self.running.pop(job, None)
        self.calls.pop(job, None)
        self._outcomes.in_call.discard(job)
        self._outcomes.submit_retry(job, counts=not release)
        if release and job._outcomes is not None and self._outcomes.is_open:
            job._release()

    def _finish_failed(self, job: Job, error: BaseException | None, *, is_late: bool) -> None:
        is_interrupted = self._is_interrupted(job) or self._is_first_signal(job, error)
        self.abandon(job, release=is_interrupted)
        if error is not None:
            is_failure = isinstance(error, Exception | CancelledError | CallInterrupted)
            if not is_failure or isinstance(error, NotAwaitedError):
                raise error
        if is_late or isinstance(error, CallInterrupted):
            cause, error = error, self._timeout_error()
            error.__cause__ = error.__context__ = cause
        assert error is not None
        if is_interrupted:
            text = "queue %s: job %s was interrupted, and has used up no try"
            warn_always(text, self.queue, job.position)
            _raise_replaced_interrupt(error)
            return
        text = "queue %s: job %s failed in try %d"
        warn_always(text, self.queue, job.position, job.deliveries, error=error)
        if job._outcomes is not None:
            job._retry(self._delay_s(job.deliveries), error_text(error))

    def _is_first_signal(self, job: Job, error: BaseException | None) -> bool:
        """Infer Ctrl-C from an error, outside the main thread. This holds once for each job."""
        if self._observes_signals or job.position in self._signalled:
            return False
        if is_from_stop_signal(error):
            self._signalled.add(job.position)
        return job.position in self._signalled

    @contextmanager
    def observing_signals(self, deferred: DeferredExit) -> Iterator[None]:
        """Let the calls that are in progress at a SIGINT or SIGTERM fail without using up a try."""

        def on_signal() -> None:
            self.stop_signals += 1
            self._interrupted = self.running.copy()

        with observe_stop_signals(on_signal, deferred) as self._observes_signals:
            yield

    def cancel(self) -> None:
        """Stop the worker, and let all remaining calls fail without using up a try."""
        self.is_cancelled = True
        self.stop()

    def abort(self) -> None:
        """Like `cancel`, and interrupt the calls in threads, even one that is about to begin."""
        self.cancel()
        self._is_aborted = True
        for call in self.calls.copy().values():
            call.abort()

    def give_up(self, started: dict[Job, float]) -> None:
        """Stop the worker because stuck calls, with these start times, hold all its slots."""
        positions = {job.position: since for job, since in started.items()}
        self._source.context.membership.report_stuck(positions)
        self._buffer.expire()
        self.fail(
            StuckWorkerError(
                f"queue {self.queue}: the worker is stuck in calls that have exceeded the timeout "
                f"of {self.timeout_s:g} s and cannot be interrupted, such as that of job "
                f"{min(positions)}: exit the program, and use run(processes=True), which can stop "
                "any call"
            )
        )
        self.is_stuck = True

    def _is_interrupted(self, job: Job) -> bool:
        return self.is_cancelled or job in self._interrupted

    def report_waiting(self) -> None:
        """Warn that an interrupted `run` is still waiting for calls, if it is."""
        if count := len(self.running):
            text = "queue %s: waiting for the calls in progress (%d); Ctrl-C again interrupts them"
            warn_always(text, self.queue, count)

    def fail(self, error: BaseException) -> None:
        """Stop the worker because an error has ended a slot's loop."""
        self._failures.append(error)
        self.stop()

    def raise_failure(self) -> None:
        """Raise the first error of `fail`, if any. Remaining calls fail when the worker leaves."""
        for job in self.running.copy() if self.is_stuck else ():
            delay_s = max(self._delay_s(job.deliveries), _EXIT_S)
            self._outcomes.stuck[job] = delay_s, error_text(self._timeout_error())
        if self._failures:
            raise self._failures[0]

    def _timeout_error(self) -> TimeoutError:
        return TimeoutError(f"the job did not finish in {self.timeout_s:g} s")

    def _delay_s(self, deliveries: int) -> float:
        if callable(self._backoff):
            return checked_delay(self._backoff(deliveries), "the result of backoff")
        doubled = self._backoff * (1 << min(deliveries - 1, 64))
        return min(doubled, max(self._backoff, _BACKOFF_S_MAX))


def _raise_replaced_interrupt(error: BaseException | None) -> None:
    """Raise the KeyboardInterrupt that an error in a handler's cleanup has replaced, if any."""
    while error is not None:
        if isinstance(error := error.__context__, KeyboardInterrupt):
            raise error

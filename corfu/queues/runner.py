"""The arguments of `WorkQueue.run`, and what it does with each result of the handler. No I/O."""

from __future__ import annotations

from collections.abc import Callable

from corfu.errors import UsageError
from corfu.places import checked_integer
from corfu.policy_arguments import Duration, checked_delay
from corfu.queues.jobs import Job, error_text
from corfu.runtime.loggers import warn_always

JobHandler = Callable[[Job], object]
"""A function that processes one job. It may be `async`."""

Backoff = Duration | Callable[[int], Duration]
"""The delay after a job's first failure, or a function from `Job.deliveries` to the delay."""

_PARALLEL_MAX = 10_000
_BACKOFF_S_MAX = 600.0


class JobRunner:
    """The state that the loops of one call of `run` share.

    Attributes:
        running: The jobs whose handlers are running.
        active_at: When a handler last ended, by the lease clock.
        failures: The errors that have ended loops. `run` raises the first.
    """

    def __init__(
        self,
        queue: str,
        handle: JobHandler,
        parallel: int,
        backoff: Backoff,
        timeout: Duration | None,
    ) -> None:
        """Raises UsageError for an invalid argument."""
        if not callable(handle):
            raise UsageError(f"run() takes a function, not {type(handle).__name__}")
        self.parallel = checked_integer(parallel, "parallel")
        if not 1 <= self.parallel <= _PARALLEL_MAX:
            raise UsageError(
                f"parallel must be an integer from 1 to {_PARALLEL_MAX:,}, not {parallel!r}"
            )
        self.timeout_s = None if timeout is None else checked_delay(timeout, "timeout")
        if self.timeout_s == 0:
            raise UsageError("timeout must be above 0, or None for no limit")
        self.handle = handle
        self.running: set[Job] = set()
        self.active_at = 0.0
        self.failures: list[BaseException] = []
        self._queue = queue
        self._backoff = backoff if callable(backoff) else checked_delay(backoff, "backoff")

    def timeout_error(self) -> TimeoutError:
        """Return the error of a handler that has taken too long."""
        return TimeoutError(f"the job did not finish in {self.timeout_s:g} s")

    def finish(self, job: Job, error: BaseException | None, now: float) -> None:
        """Acknowledge or retry a job, unless its handler has chosen an outcome."""
        self.active_at = now
        self.running.discard(job)
        if error is not None:
            text = "queue %s: job %s failed in try %d"
            warn_always(text, self._queue, job.position, job.deliveries, error=error)
        if job._outcomes is None:
            return
        if error is None:
            job.ack()
        else:
            job._retry(self._delay_s(job.deliveries), error_text(error))

    def _delay_s(self, deliveries: int) -> float:
        if callable(self._backoff):
            return checked_delay(self._backoff(deliveries), "the result of backoff")
        doubled = self._backoff * (1 << min(deliveries - 1, 64))
        return min(doubled, max(self._backoff, _BACKOFF_S_MAX))

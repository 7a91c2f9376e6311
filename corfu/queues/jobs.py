"""`Job`, and the buffers between a queue's event loop and the program's threads. No I/O.

Appending to a deque and popping from it are atomic, so a job needs no lock.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from msgspec import Struct

from corfu.api.policy_arguments import Duration, checked_delay
from corfu.errors import UsageError
from corfu.formats.labels import Headers
from corfu.groups.handler_calls import error_text
from corfu.groups.reader_state import no_op
from corfu.stream_records import StreamRecord
from corfu.types import Position


class Outcomes:
    """The jobs that the program has finished, until the queue's event loop applies that.

    Attributes:
        first_ack_at: A time on the lease clock that precedes all of `acks`.
        retries: Jobs, each with its due time and the error of this try, which may be empty.
        rejections: Jobs, each with the reason.
        releases: Jobs to deliver again without using up a try, each with its due time.
        in_call: The jobs for which `run` is calling its handler.
        deferred_retries: The due time and error of those that have called `retry`. Their next try
            must not start before the call has ended.
        stuck: The jobs whose calls have outlived `run`, each with the delay and error of its retry.
    """

    def __init__(self, wall_time: Callable[[], float], now: Callable[[], float]) -> None:
        self.acks: deque[Job] = deque()
        self.first_ack_at = -math.inf
        self.retries: deque[tuple[Job, float, str]] = deque()
        self.rejections: deque[tuple[Job, str]] = deque()
        self.releases: deque[tuple[Job, float]] = deque()
        self.in_call: set[Job] = set()
        self.deferred_retries: dict[Job, tuple[float, str]] = {}
        self.stuck: dict[Job, tuple[float, str]] = {}
        self.wall_time = wall_time
        self.now = now
        self.wake: Callable[[], None] = no_op
        self.is_open = True

    def submit_retry(self, job: Job, *, counts: bool = True) -> None:
        """Pass on a job's deferred retry, if it has one. `counts` is whether it uses up a try."""
        if (retry := self.deferred_retries.pop(job, None)) is None:
            return
        if counts:
            self.retries.append((job, *retry))
        else:
            self.releases.append((job, retry[0]))
        self.wake()

    def submit_all_retries(self) -> None:
        """Pass on all deferred retries, before a flush or the worker's end."""
        for job in self.deferred_retries.copy():
            self.submit_retry(job)

    def close(self) -> None:
        """Accept no further outcomes. A stuck call has failed, or it would be repeated forever."""
        for job, retry in self.stuck.items():
            # Its call may have ended, or have chosen an outcome.
            with suppress(UsageError):
                job._retry(*retry)
        self.is_open = False
        self.submit_all_retries()


class Job(Struct, gc=False, eq=False):
    """A delivery of a record by a `WorkQueue`. Call one of `ack`, `retry` and `reject`, once.

    They return at once, and any thread may call them. The outcome is stored within about 0.1 s, or
    by `WorkQueue.flush`. Until then, a crash has the record delivered again.

    Attributes:
        record: The record. Its fields are also attributes of the job.
        deliveries: The number of this delivery, from 1. See `Log.queue` for which ones count.
    """

    record: StreamRecord
    deliveries: int
    _fence: int
    _outcomes: Outcomes | None

    def __repr__(self) -> str:
        return f"<Job {self.position} of {self.stream!r}, delivery {self.deliveries}>"

    @property
    def data(self) -> bytes | None:
        """The record's value, or None for a null record."""
        return self.record.data

    @property
    def key(self) -> bytes | None:
        """The record key, or None if it has none."""
        return self.record.key

    @property
    def headers(self) -> Headers:
        """The record's (name, value) pairs."""
        return self.record.headers

    @property
    def stream(self) -> str:
        """The name of the record's stream."""
        return self.record.stream

    @property
    def position(self) -> Position:
        """The record's position in the log, which is the same in each delivery."""
        return self.record.position

    @property
    def time(self) -> float:
        """The record's time, in Unix seconds."""
        return self.record.time

    def ack(self) -> None:
        """Acknowledge the job: it is done."""
        outcomes = self._finish()
        if not outcomes.acks:
            outcomes.first_ack_at = outcomes.now()
        outcomes.acks.append(self)

    def retry(self, *, after: Duration = 0) -> None:
        """Have the job delivered again after a delay, in seconds or as a timedelta.

        If this was its last try, it becomes a dead letter instead. In a handler of `run`, this
        takes effect when the call ends, or at a `flush`.
        """
        self._retry(checked_delay(after, "after"), "")

    def reject(self, reason: str | BaseException = "rejected by the worker") -> None:
        """Make the job a dead letter now. `reason` becomes its header `corfu.error`."""
        if isinstance(reason, BaseException):
            reason = error_text(reason)
        elif not isinstance(reason, str):
            raise UsageError(f"reason must be a str or an exception, not {type(reason).__name__}")
        self._finish().rejections.append((self, reason))

    def _retry(self, delay_s: float, reason: str) -> None:
        outcomes = self._finish()
        outcomes.deferred_retries[self] = outcomes.wall_time() + delay_s, reason
        if self not in outcomes.in_call:
            outcomes.submit_retry(self)

    def _release(self) -> None:
        outcomes = self._finish()
        outcomes.releases.append((self, 0.0))
        outcomes.wake()

    def _finish(self) -> Outcomes:
        outcomes, self._outcomes = self._outcomes, None
        if outcomes is None:
            raise UsageError(f"job {self.position} was already acknowledged, retried or rejected")
        if not outcomes.is_open:
            raise UsageError(
                f"the queue is closed, so job {self.position} will be delivered again: finish "
                "jobs inside the queue's `with` block"
            )
        return outcomes


class JobBuffer:
    """The jobs of the worker's last claim, which the program's loops may take.

    Attributes:
        singles: The jobs that have claim rows. They are delivered first.
        batch: The jobs of the worker's span, in log order.
        deliver_until: No job is delivered from this time on, by the lease clock.
        expects_jobs: False if the last attempt to claim jobs has found none.
        wake: Wakes the task that fills the buffer. Any thread may call it.
        waiters: The functions that wake the loops which are waiting for a job.
        failure: The error that loops raise once the buffer is empty.
    """

    def __init__(self) -> None:
        self.singles: deque[Job] = deque()
        self.batch: deque[Job] = deque()
        self.deliver_until = -math.inf
        self.expects_jobs = True
        self.wake: Callable[[], None] = no_op
        self.waiters: dict[Callable[[], None], None] = {}
        self.failure: Exception | None = None

    def __bool__(self) -> bool:
        return bool(self.singles or self.batch)

    def poll(self, now: float) -> Job | None:
        """Return the next job, or None if there is none or the claim has expired."""
        jobs = self.singles or self.batch
        if not jobs or now >= self.deliver_until:
            return None
        try:
            job = jobs.popleft()
        except IndexError:
            return None
        if not jobs and self.waiters:
            self.wake()
        return job

    def fill(self, singles: list[Job], batch: list[Job], until: float) -> None:
        """Add the jobs of a claim, and wake a loop for each."""
        self.deliver_until = until
        self.singles += singles
        self.batch += batch
        self.notify(len(singles) + len(batch))

    def expire(self) -> None:
        """Have the jobs returned to the queue now. Any thread may call this."""
        self.deliver_until = -math.inf
        self.wake()

    def clear(self) -> tuple[list[Position], int]:
        """Remove all jobs. Return the single ones, and the number of the others.

        Other threads may still take jobs, but from the other end.
        """
        singles: list[Job] = []
        batch: list[Job] = []
        for jobs, removed in ((self.batch, batch), (self.singles, singles)):
            with suppress(IndexError):
                while True:
                    removed.append(jobs.pop())
        return [each.position for each in singles], len(batch)

    def notify(self, count: int | None = None) -> None:
        """Wake the first `count` waiting loops, or all."""
        for waiter in list(self.waiters)[:count]:
            self.waiters.pop(waiter, None)
            waiter()

    def raise_failure(self) -> None:
        """Raise `failure`, if there is one."""
        if self.failure is not None:
            raise self.failure

    def fail(self, error: Exception) -> None:
        """Have the loops raise an error after the jobs that are in the buffer."""
        self.failure = self.failure or error
        self.notify()

"""Passes claimed jobs to a worker's program, and collects their outcomes. No I/O."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from itertools import repeat
from typing import TypeVar

from corfu.queues.context import WorkerContext
from corfu.queues.dead_letters import DeadLetters
from corfu.queues.held_jobs import HeldJobs, Release, WorkerWrite
from corfu.queues.jobs import Job, error_text
from corfu.queues.prefetch import PrefetchPolicy
from corfu.queues.view import QueueView
from corfu.runtime.loggers import warn_always
from corfu.stream_records import StreamRecord
from corfu.types import Position

T = TypeVar("T")


class JobDelivery:
    """Connects the buffers that the program uses with the worker's `HeldJobs`.

    Attributes:
        pending: The committed claim whose records are being fetched, if any.
    """

    def __init__(self, context: WorkerContext) -> None:
        self.held = HeldJobs(context.worker)
        self.letters = DeadLetters(context.options.name, context.options.dead)
        self.prefetch = PrefetchPolicy(context.now())
        self.pending: WorkerWrite | None = None
        self.tries = context.options.tries or math.inf
        self._context = context
        self._buffer = context.buffer
        self._reset_fence = 0
        self._filled = 0
        """How many jobs the last claim has put into the buffer."""

    def plan(self, view: QueueView) -> WorkerWrite:
        """Return a write of the outcomes that were collected."""
        undelivered = len(self.pending.batch if self.pending else self._buffer.batch)
        rejected = self.letters.next_batch()
        write = self.held.plan(view, rejected, undelivered, self._context.outcomes.wall_time())
        write.is_complete &= len(rejected) == len(self.letters.positions)
        return write

    def on_committed(self, write: WorkerWrite) -> None:
        """Apply a write. If it has claimed jobs, it becomes `pending`."""
        self.held.on_committed(write, self._context.now())
        self.letters.remove(write.letters, write.ended)
        self._context.lost_outcomes += write.loses_outcomes
        if write.claimed or write.batch:
            self.pending = write

    def deliver(self, found: Mapping[Position, StreamRecord], lease_until: float) -> None:
        """Put the pending jobs into the buffer. `found` has the records of the parked ones."""
        context, buffer, write = self._context, self._buffer, self.pending
        assert write is not None
        singles, dropped, self.pending = [], [], None
        for position, deliveries, crashes, given in write.claimed:
            if (record := found.get(position, given)) is None:
                dropped.append(position)
            elif deliveries >= self.tries:
                cause = ": its worker died" if crashes else ""
                self.letters.add(record, f"not finished in {deliveries} tries{cause}")
            else:
                singles.append(Job(record, deliveries + 1, write.fence, context.outcomes))
        if dropped:
            self.held.drops.update(dropped)
            text = "queue %s drops %d jobs whose records were deleted"
            warn_always(text, context.options.name, len(dropped))
        same = repeat(1), repeat(write.fence), repeat(context.outcomes)
        batch = list(map(Job, write.batch_records, *same))
        self._filled = len(singles) + len(batch)
        hold_s = self.prefetch.hold_s(is_prefetch=self._filled > max(1, len(buffer.waiters)))
        buffer.fill(singles, batch, min(lease_until, context.now() + hold_s))

    def take_back(self) -> int:
        """Release the claimed jobs that the program has not started. Return their number."""
        write, self.pending = self.pending, None
        if write is None:
            singles, batch_count = self._buffer.clear()
        else:
            singles, batch_count = [each.position for each in write.claimed], len(write.batch)
        self.held.give_back(singles, batch_count)
        return len(singles) + batch_count

    def collect(self, view: QueueView) -> None:
        """Apply a reset, an eviction, the program's outcomes, and the expiry of the buffer."""
        context, held, buffer = self._context, self.held, self._buffer
        if view.reset_fence > self._reset_fence:
            self._reset_fence = view.reset_fence
            self.take_back()
            has_retries = any(each.counts for each in held.releases.values())
            context.lost_outcomes += bool(held.acks or has_retries or self.letters.positions)
            self.letters.remove((), list(self.letters.positions))
            held.on_reset()
        if held.batch and view.span_of(held.worker) is None:
            self.take_back()
            held.on_span_lost(context.now())
        self._collect_outcomes()
        if buffer and context.now() >= buffer.deliver_until:
            self.prefetch.on_expired(has_started_any=self.take_back() < self._filled)
            # The loops of a blocked thread must not count as waiting.
            buffer.notify()

    def _collect_outcomes(self) -> None:
        context, held, fence = self._context, self.held, self._reset_fence
        acks, retries = _popped(context.outcomes.acks), _popped(context.outcomes.retries)
        rejections = _popped(context.outcomes.rejections)
        ended = [job.record.position for job in acks if job._fence >= fence]
        held.acks.update(ended)
        for job, due, reason in retries:
            if job._fence < fence:
                continue
            ended.append(job.position)
            if job.deliveries >= self.tries:
                self.letters.add(job.record, reason or f"retried in each of {job.deliveries} tries")
            else:
                held.releases[job.position] = Release(due, counts=True)
        for job, due in _popped(context.outcomes.releases):
            if job._fence >= fence:
                held.releases[job.position] = Release(due)
        for job, reason in rejections:
            if job._fence >= fence:
                ended.append(job.position)
                self.letters.add(job.record, reason)
        context.lost_outcomes += len(acks) + len(retries) + len(rejections) - len(ended)
        if ended:
            now, singles = context.now(), held.singles.keys() & ended if held.singles else ()
            first = min(map(held.singles.__getitem__, singles), default=now)
            self.prefetch.on_finished(len(ended), now - first)

    def release_all(self, view: QueueView) -> Position | None:
        """Give up all jobs when the worker closes (rule `queue-blame-alone`).

        Return the job that has used its last try by ending the worker, if any.
        """
        self.take_back()
        error, running = self._context.exit_error, self.held.in_progress(self.letters.positions)
        is_alone = error is not None and len(running) == 1
        # A signal handler may raise SystemExit too, so that counts only after an earlier crash.
        counts = is_alone and (isinstance(error, Exception) or view.claim(running[0]).crashes > 0)
        self.held.releases |= dict.fromkeys(running, Release(0.0, counts, error is not None))
        if not counts or view.worker_of(running[0]) != self.held.worker:
            return None
        before = view.parked[running[0]].deliveries if running[0] in view.parked else 0
        return running[0] if before + 1 >= self.tries else None

    def reject_for_exit(self, record: StreamRecord) -> None:
        """Make the result of `release_all` a dead letter, with the error that ended the worker."""
        assert self._context.exit_error is not None
        del self.held.releases[record.position]
        self.letters.add(record, error_text(self._context.exit_error))


def _popped(items: deque[T]) -> list[T]:
    """Remove and return the present items of a deque to which other threads append."""
    return [items.popleft() for _ in range(len(items))]

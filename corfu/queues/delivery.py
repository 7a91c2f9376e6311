"""Passes claimed jobs to a worker's program, and collects their outcomes. No I/O."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping
from itertools import repeat, starmap
from typing import TypeVar

from corfu.groups.handler_calls import error_text
from corfu.queues.context import WorkerContext
from corfu.queues.dead_letters import DeadLetters
from corfu.queues.held_jobs import HeldJob, HeldJobs, PlannedReport
from corfu.queues.jobs import Job
from corfu.queues.prefetch import PrefetchPolicy
from corfu.queues.requests import Release, WriteEffect, WriteResult
from corfu.runtime.loggers import warn_always
from corfu.stream_records import StreamRecord
from corfu.types import Position

T = TypeVar("T")


class JobDelivery:
    """Connects the buffers that the program uses with the worker's `HeldJobs`.

    Attributes:
        pending: The committed claim whose records are being fetched, if any.
        first_ack_at: A time that precedes all acknowledgements in `held`.
    """

    def __init__(self, context: WorkerContext) -> None:
        self.held = HeldJobs()
        self.letters = DeadLetters(context.options.name, context.options.dead_stream)
        self.prefetch = PrefetchPolicy(context.now())
        self.pending: WriteResult | None = None
        self.first_ack_at = -math.inf
        self.tries = context.options.tries or math.inf
        self._context = context
        self._buffer = context.buffer
        self._filled = 0
        """How many jobs the last claim has put into the buffer."""

    def plan(self) -> PlannedReport:
        """Return a report of the outcomes that were collected."""
        is_fetching = self.pending is not None and self.pending.batch
        undelivered = len(self.held.batch if is_fetching else self._buffer.batch)
        planned = self.held.plan(rejected := self.letters.next_batch(), undelivered)
        has_all_letters = len(rejected) == len(self.letters.positions)
        return planned if has_all_letters else planned._replace(is_complete=False)

    def on_result(self, planned: PlannedReport, result: WriteResult) -> WriteResult | None:
        """Apply the result of a report. Return the new value of `pending`, if it has new jobs."""
        context, held, now = self._context, self.held, self._context.now()
        if result.effect is WriteEffect.REGISTERED:
            self.take_back()
            held.on_registered(now)
        else:
            held.on_stored(planned, now)
            self.letters.remove(planned.report.rejected)
            context.lost_outcomes += result.effect is WriteEffect.PARTLY_DISCARDED
        if result.reset_fence > held.reset_fence:
            self.take_back()
            has_retries = any(each.counts for each in held.releases.values())
            context.lost_outcomes += bool(held.acks or has_retries or self.letters.positions)
            self.letters.clear()
            held.on_reset(result.reset_fence)
        claim = held.hold(result, now)
        if not (claim.claimed or claim.batch):
            return None
        if self.pending is not None:
            # Only a lost entry of the table can bring back claims that were not requested.
            self.take_back()
        self.pending = claim
        return claim

    def deliver(self, found: Mapping[Position, StreamRecord], lease_until: float) -> None:
        """Put the pending jobs into the buffer. `found` has the records that they lack."""
        context, buffer, claim = self._context, self._buffer, self.pending
        assert claim is not None
        singles, dropped, self.pending = [], [], None
        for position, deliveries, crashes, given in claim.claimed:
            if (record := found.get(position, given)) is None:
                dropped.append(position)
            elif deliveries >= self.tries:
                cause = ": its worker died" if crashes else ""
                self.letters.add(record, f"not finished in {deliveries} tries{cause}")
            else:
                singles.append(Job(record, deliveries + 1, claim.fence, context.outcomes))
        self.held.drops.update(dropped)
        records = claim.records or [found[each] for each in claim.batch if each in found]
        if len(records) < len(claim.batch):
            # The next report finishes these jobs by passing them.
            dropped += [each for each in claim.batch if each not in found]
            self.held.batch = [each.position for each in records]
        self._warn_of_dropped(dropped)
        same = repeat(1), repeat(claim.fence), repeat(context.outcomes)
        batch = list(map(Job, records, *same))
        self._filled = len(singles) + len(batch)
        hold_s = self.prefetch.hold_s(is_prefetch=self._filled > max(1, len(buffer.waiters)))
        buffer.fill(singles, batch, min(lease_until, context.now() + hold_s))

    def drop(self, rejected: Collection[Position]) -> None:
        """Finish rejected jobs without dead letters, because their records were deleted."""
        self.letters.remove(rejected)
        self.held.drops.update(rejected)
        self._warn_of_dropped(rejected)

    def _warn_of_dropped(self, jobs: Collection[Position]) -> None:
        if jobs:
            text = "queue %s drops %d jobs whose records were deleted"
            warn_always(text, self._context.options.name, len(jobs))

    def take_back(self) -> int:
        """Release the claimed jobs that the program has not started. Return their number."""
        claim, self.pending = self.pending, None
        if claim is None:
            singles, batch_count = self._buffer.clear()
        else:
            singles, batch_count = [each.position for each in claim.claimed], len(claim.batch)
        self.held.give_back(singles, batch_count)
        return len(singles) + batch_count

    def collect(self) -> None:
        """Apply the program's outcomes, and the expiry of the buffer."""
        context, buffer = self._context, self._buffer
        self._collect_outcomes()
        if buffer and context.now() >= buffer.deliver_until:
            self.prefetch.on_expired(has_started_any=self.take_back() < self._filled)
            # The loops of a blocked thread must not count as waiting.
            buffer.notify()

    def _collect_outcomes(self) -> None:
        context, held, fence = self._context, self.held, self.held.reset_fence
        if not held.acks:
            # This is read first, because the program may replace it once the deque is empty.
            self.first_ack_at = context.outcomes.first_ack_at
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
            first = min((held.singles[each].claimed_at for each in singles), default=now)
            self.prefetch.on_finished(len(ended), now - first)

    def release_all(self) -> Position | None:
        """Give up all jobs when the worker closes (rule `queue-blame-alone`).

        Return the job that has used its last try by ending the worker, if any.
        """
        self.take_back()
        error, running = self._context.exit_error, self.held.in_progress(self.letters.positions)
        is_alone = error is not None and len(running) == 1
        job = self.held.singles.get(running[0], HeldJob(0.0)) if running else HeldJob(0.0)
        # A signal handler may raise SystemExit too, so that counts only after an earlier crash.
        counts = is_alone and (isinstance(error, Exception) or job.crashes > 0)
        self.held.releases |= dict.fromkeys(running, Release(0.0, counts, error is not None))
        return running[0] if counts and job.deliveries + 1 >= self.tries else None

    def reject_for_exit(self, record: StreamRecord) -> None:
        """Make the result of `release_all` a dead letter, with the error that ended the worker."""
        assert self._context.exit_error is not None
        del self.held.releases[record.position]
        self.letters.add(record, error_text(self._context.exit_error))


def _popped(items: deque[T]) -> list[T]:
    """Remove and return the present items of a deque to which other threads append."""
    return list(starmap(items.popleft, repeat((), len(items)))) if items else []

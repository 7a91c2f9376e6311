"""Chooses the jobs that a worker's write claims (rule `queue-claim-before-delivery`). No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import islice, takewhile
from operator import attrgetter
from typing import NamedTuple

from corfu.queues import state
from corfu.queues.change import JOBS_PER_CHANGE
from corfu.queues.claims import Claim, Span
from corfu.queues.held_jobs import ClaimedJob, HeldJobs, WorkerWrite
from corfu.queues.ranges import NO_WORKER, UNSET, position_slot
from corfu.queues.rows import due_time
from corfu.queues.state import Unfinished
from corfu.queues.view import ALL_SLOTS
from corfu.queues.window import RecordWindow
from corfu.types import Offset, Position

SUSPECT_CRASHES, ISOLATION_S = 2, 10.0
"""After this many crashes, jobs run alone for this long in total. Each further crash doubles it."""

_IDLE_OFFSETS = 10_000
"""A cursor is stored even without jobs once the reader is this far ahead of it."""

_HEADERS = attrgetter("headers")


class Demand(NamedTuple):
    """What a worker wants to claim.

    Attributes:
        now: The Unix time.
        waiting: The number of its loops that are waiting for a job.
        prefetch: How many more jobs it would start very soon.
        tries: The limit of a job's deliveries.
        slots: Its slots in the group, as bits. It makes room for the suspects in them.
        isolated_s: How long it has been isolating suspects.
    """

    now: float
    waiting: int = 0
    prefetch: int = 0
    tries: float = math.inf
    slots: int = 0
    isolated_s: float = 0.0


class JobSelection:
    """Adds claims to a write: first of the parked jobs that are due, and then of new ones.

    Attributes:
        has_suspects: Whether the worker holds, or waits for, a job that may crash workers.
    """

    BACKLOG_MIN = 64
    """The last jobs of a backlog are never prefetched, since other workers will be idle."""

    SPAN_JOBS_MIN = 32
    """A worker that prefetches at least this many jobs claims a span, without rows."""

    def __init__(
        self, write: WorkerWrite, held: HeldJobs, window: RecordWindow, demand: Demand
    ) -> None:
        self.has_suspects = False
        self._write = write
        self._change = write.change
        self._view = write.change.view
        self._held = held
        self._window = window
        self._demand = demand
        self._spans = [each for each in write.change.spans if each.worker == NO_WORKER]
        self._prefetch = demand.prefetch and min(demand.prefetch, self._share_of_backlog())
        self._wanted = demand.waiting + self._prefetch

    def select(self) -> None:
        """Claim jobs, and park the delayed ones that come before them."""
        suspects = self._view.held.get(self._held.worker, {}).keys() & self._view.crashed.keys()
        if any(self._must_isolate(each) for each in suspects - self._write.ended):
            return
        if not self._claim_parked() or len(self._view.parked) >= state.PARKED_MAX:
            return
        for span in self._spans:
            if span.start < self._window.start or not self._claim_unread(span):
                return

    def _share_of_backlog(self) -> int:
        due = takewhile(lambda job: job[0] <= self._demand.now, self._view.claimable())
        backlog = sum(len(self._window.indexes(each.start, each.end)) for each in self._spans)
        backlog += len(list(islice(due, self.BACKLOG_MIN + JOBS_PER_CHANGE)))
        spare = backlog - self._demand.waiting - self.BACKLOG_MIN
        return max(0, spare // max(1, len(self._view.workers)))

    def _must_isolate(self, position: Position) -> bool:
        """Return True if a parked job may only run alone (rule `queue-blame-alone`)."""
        excess = self._view.claim(position).crashes - SUSPECT_CRASHES
        if excess < 0 or not self._view.parked[position].deliveries < self._demand.tries < math.inf:
            return False
        self.has_suspects = True
        return self._demand.isolated_s < ISOLATION_S * (1 << min(excess, 20))

    def _claim_parked(self) -> bool:
        """Claim the parked jobs that are due. Return False if nothing else may be claimed."""
        change, write, demand = self._change, self._write, self._demand
        for position in self._due_jobs():
            if not change.room:
                return False
            if position in change.jobs:
                continue
            job, crashes = self._view.parked[position], self._view.claim(position).crashes
            if self._is_running(position):
                change.park(position, job, Claim(self._held.worker, crashes))
                continue
            is_isolated = self._must_isolate(position)
            if not self._wanted or (crashes and len(write.claimed) >= demand.waiting):
                return False
            if is_isolated and not self._is_idle():
                if demand.slots >> position_slot(position) & 1:
                    return False
                continue
            change.set_claim(position, Claim(self._held.worker, crashes))
            write.claimed.append(ClaimedJob(position, job.deliveries, crashes))
            self._wanted -= 1
            if is_isolated:
                return False
        return True

    def _due_jobs(self) -> Iterator[Position]:
        """Yield the parked jobs that are due, in the order of their due times.

        While the worker prefetches, each is followed by the due jobs of its entry. Reading that
        entry again for each of them would take longer than such short jobs.
        """
        view, now = self._view, self._demand.now
        seen: set[Position] = set()
        offsets: set[Offset] = set()
        for _, position in takewhile(lambda job: job[0] <= now, view.claimable()):
            jobs = [position]
            # A job with index 0 is often alone in its entry, so it is not worth the search.
            if self._prefetch and position.index and position.offset not in offsets:
                offsets.add(position.offset)
                jobs += view.due_near(position, now)
            for each in jobs:
                if each not in seen:
                    seen.add(each)
                    yield each

    def _is_running(self, position: Position) -> bool:
        """Return True for an unclaimed job that the worker has had since before its eviction."""
        return position in self._held.singles and position not in self._write.ended

    def _is_idle(self) -> bool:
        write = self._write
        return not (write.claimed or write.running) and self._held.singles.keys() <= write.ended

    def _claim_unread(self, span: Span) -> bool:
        """Claim the first jobs of a span. Return True if the next span may be used too."""
        window, write = self._window, self._write
        indexes = window.indexes(span.start, span.end)
        is_large = min(self._prefetch, self._wanted, len(indexes)) >= self.SPAN_JOBS_MIN
        as_span = is_large and not span.is_abandoned and self._view.shared == ALL_SLOTS
        if as_span and self._are_all_ready(taken := indexes[: self._wanted]):
            write.batch = window.positions[taken.start : taken.stop]
            write.batch_records = window.records[taken.start : taken.stop]
            stop = taken.stop
        else:
            stop = next((at for at in indexes if not self._pass(at, as_span)), indexes.stop)
        end = window.positions[stop] if stop < indexes.stop else min(span.end, window.reached)
        is_far = end.offset - span.start.offset > _IDLE_OFFSETS
        if stop > indexes.start or end == span.end != UNSET or is_far:
            own = [Span(write.batch[0], end, self._held.worker)] if write.batch else []
            self._change.replace_span(span, *own, span._replace(start=end))
        return end == span.end and not write.batch

    def _are_all_ready(self, indexes: range) -> bool:
        """Return True if `_pass` would claim all these records. This is much faster."""
        view, window = self._view, self._window
        positions = window.positions[indexes.start : indexes.stop]
        known = (view.parked, view.finished, self._held.singles)
        headers = filter(None, map(_HEADERS, window.records[indexes.start : indexes.stop]))
        return (
            all(each.cursor <= positions[0] for each in view.ranges)
            and all(each.keys().isdisjoint(positions) for each in known if each)
            and max(map(due_time, headers), default=0) <= self._demand.now
        )

    def _pass(self, index: int, as_span: bool) -> bool:
        """Claim, park or skip one record. Return False if it must remain in its span."""
        change, write, worker = self._change, self._write, self._held.worker
        position, record = self._window.positions[index], self._window.records[index]
        is_job = self._view.is_shared(position) and self._view.is_unread(position)
        if not is_job or position in change.jobs:
            return True
        if not change.room:
            return False
        if self._is_running(position):
            change.park(position, Unfinished(), Claim(worker))
            return True
        if (due := due_time(record.headers)) > self._demand.now:
            change.park(position, Unfinished(due))
            return True
        if not self._wanted:
            return False
        self._wanted -= 1
        if as_span:
            write.batch.append(position)
            write.batch_records.append(record)
        else:
            change.park(position, Unfinished(due), Claim(worker))
            write.claimed.append(ClaimedJob(position, record=record))
        return True

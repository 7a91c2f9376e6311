"""Chooses the jobs that a transaction claims (rule `queue-claim-before-delivery`). No I/O."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice, takewhile
from operator import attrgetter

from corfu.formats.due_times import due_time
from corfu.queues.change import JOBS_PER_CHANGE, QueueChange
from corfu.queues.claims import Claim, Span
from corfu.queues.ranges import NO_WORKER, UNSET, position_slot
from corfu.queues.requests import ClaimedJob, Demand, Interval
from corfu.queues.state import Unfinished
from corfu.queues.window import RecordWindow
from corfu.stream_records import StreamRecord
from corfu.types import Offset, Position

PARKED_MAX = 2_000_000
"""No new record is claimed or parked while this many jobs are parked."""

SUSPECT_CRASHES, ISOLATION_S = 2, 10.0
"""After this many crashes, jobs run alone for this long in total. Each further crash doubles it."""

_IDLE_OFFSETS = 10_000
"""A cursor is stored even without jobs once the reader is this far ahead of it."""

_HEADERS = attrgetter("headers")


@dataclass(slots=True)
class Selected:
    """The jobs that were claimed for one worker. See `WriteResult`.

    Attributes:
        prefetch: How many jobs it may get beyond those for which its loops are waiting.
        has_suspects: Whether it holds, or waits for, a job that may crash workers.
    """

    worker: int = NO_WORKER
    demand: Demand = field(default_factory=Demand)
    prefetch: int = 0
    claimed: list[ClaimedJob] = field(default_factory=list)
    span: Interval | None = None
    batch: list[Position] = field(default_factory=list)
    records: list[StreamRecord] = field(default_factory=list)
    has_suspects: bool = False

    @property
    def wanted(self) -> int:
        """How many more jobs the worker takes."""
        return self.demand.waiting + self.prefetch - len(self.claimed) - len(self.batch)


class JobSelection:
    """Adds claims to a change: first of the parked jobs that are due, and then of new ones."""

    BACKLOG_MIN = 64
    """The last jobs of a backlog are never prefetched, since other workers will be idle."""

    SPAN_JOBS_MIN = 32
    """A worker that prefetches at least this many jobs claims a span, without rows."""

    def __init__(
        self,
        change: QueueChange,
        window: RecordWindow,
        now: float,
        isolating: dict[int, float],
        ahead: Iterable[StreamRecord] | None = None,
    ) -> None:
        """Begin a selection.

        Args:
            change: The transaction that gets the claims.
            window: The records at the cursor.
            now: The Unix time.
            isolating: Keeps the time since which a worker has suspects.
            ahead: The records of a `Lookahead`. Workers then get these instead of the window's.
        """
        self._change = change
        self._view = change.view
        self._window = window
        self._now = now
        self._isolating = isolating
        self._ahead = None if ahead is None else iter(ahead)
        self._spans = deque(each for each in change.spans if each.worker == NO_WORKER)
        self._due = takewhile(lambda job: job[0] <= now, change.view.claimable())
        self._next_due: deque[Position] = deque()
        """The due jobs that come before the rest of `_due`."""
        self._searched: set[Offset] = set()

    def select(self, worker: int, demand: Demand, ended: Collection[Position] = ()) -> Selected:
        """Claim jobs for a worker, which gives up `ended` in the same change."""
        view = self._view
        prefetch = demand.prefetch and min(demand.prefetch, self._share_of_backlog(demand))
        own = Selected(worker, demand, prefetch)
        suspects = (view.held.get(worker, {}).keys() & view.crashed.keys()).difference(ended)
        if not any(self._must_isolate(own, each) for each in suspects):
            self._claim(own)
        if own.has_suspects:
            self._isolating.setdefault(worker, self._now)
        else:
            self._isolating.pop(worker, None)
        return own

    def park_delayed(self) -> None:
        """Park the delayed jobs that come before the next job to claim."""
        self._claim(Selected())

    def _claim(self, own: Selected) -> None:
        skipped: list[Position] = []
        may_continue = self._claim_parked(own, skipped)
        self._next_due.extendleft(reversed(skipped))
        may_continue &= len(self._view.parked) < PARKED_MAX
        if may_continue and self._ahead is not None and own.worker != NO_WORKER:
            self._claim_ahead(own, self._ahead)
            return
        while may_continue and self._spans[0].start >= self._window.start:
            may_continue = self._claim_unread(own)

    @cached_property
    def _backlog(self) -> int:
        unread = sum(len(self._window.indexes(each.start, each.end)) for each in self._spans)
        due = takewhile(lambda job: job[0] <= self._now, self._view.claimable())
        return unread + len(list(islice(due, self.BACKLOG_MIN + JOBS_PER_CHANGE)))

    def _share_of_backlog(self, demand: Demand) -> int:
        spare = self._backlog - demand.waiting - self.BACKLOG_MIN
        return max(0, spare // max(1, len(self._view.workers)))

    def _must_isolate(self, own: Selected, position: Position) -> bool:
        """Return True if a parked job may only run alone (rule `queue-blame-alone`)."""
        excess = self._view.claim(position).crashes - SUSPECT_CRASHES
        if excess < 0 or not self._view.parked[position].deliveries < own.demand.tries < math.inf:
            return False
        own.has_suspects = True
        isolated_s = self._now - self._isolating.get(own.worker, self._now)
        return isolated_s < ISOLATION_S * (1 << min(excess, 20))

    def _claim_parked(self, own: Selected, skipped: list[Position]) -> bool:
        """Claim the parked jobs that are due. Return False if nothing else may be claimed."""
        change, demand = self._change, own.demand
        while (position := self._first_due(own)) is not None:
            job, crashes = self._view.parked[position], self._view.claim(position).crashes
            is_isolated = self._must_isolate(own, position)
            if not (change.room and own.wanted) or (crashes and len(own.claimed) >= demand.waiting):
                return False
            if is_isolated and (own.claimed or not demand.is_idle):
                if int.from_bytes(demand.slots) >> position_slot(position) & 1:
                    return False
                skipped.append(self._next_due.popleft())
                continue
            change.set_claim(position, Claim(own.worker, crashes))
            own.claimed.append(ClaimedJob(position, job.deliveries, crashes))
            if is_isolated:
                return False
        return True

    def _first_due(self, own: Selected) -> Position | None:
        """Return the first parked job that is due and unchanged, in the order of the due times.

        For a worker that prefetches, each is followed by the due jobs of its entry. Reading that
        entry again for each of them would take longer than such short jobs.
        """
        jobs = self._next_due
        while not jobs or jobs[0] in self._change.jobs:
            if jobs:
                jobs.popleft()
            elif (found := next(self._due, None)) is None:
                return None
            else:
                jobs.append(found[1])
        offset, index = jobs[0]
        # A job with index 0 is often alone in its entry, so it is not worth the search.
        if own.prefetch and index and offset not in self._searched:
            self._searched.add(offset)
            jobs += self._view.due_near(jobs[0], self._now)
        return jobs[0]

    def _claim_ahead(self, own: Selected, records: Iterator[StreamRecord]) -> None:
        """Claim jobs of the last span, which no worker holds, and leave the span as it is."""
        while own.wanted and self._change.room and (record := next(records, None)) is not None:
            is_free = record.position >= self._spans[-1].start
            if is_free and self._is_new_job(record.position):
                self._claim_with_row(own, record, due_time(record.headers))

    def _claim_unread(self, own: Selected) -> bool:
        """Claim the first jobs of the first free span. Return True if the next may be used too."""
        window, span = self._window, self._spans[0]
        indexes = window.indexes(span.start, span.end)
        is_large = min(own.prefetch, own.wanted, len(indexes)) >= self.SPAN_JOBS_MIN
        as_span = is_large and not span.is_abandoned
        if as_span and self._are_all_ready(taken := indexes[: own.wanted]):
            own.batch = window.positions[taken.start : taken.stop]
            own.records = window.records[taken.start : taken.stop]
            stop = taken.stop
        else:
            stop = next((at for at in indexes if not self._pass(own, at, as_span)), indexes.stop)
        end = window.positions[stop] if stop < indexes.stop else min(span.end, window.reached)
        is_far = end.offset - span.start.offset > _IDLE_OFFSETS
        is_used_up = end == span.end != UNSET
        if stop > indexes.start or is_used_up or is_far:
            own.span = (own.batch[0], end) if own.batch else None
            claimed = [] if own.span is None else [Span(*own.span, own.worker)]
            self._spans[0] = span._replace(start=end)
            self._change.replace_span(span, *claimed, self._spans[0])
        if is_used_up:
            self._spans.popleft()
        return is_used_up and not own.batch

    def _are_all_ready(self, indexes: range) -> bool:
        """Return True if `_pass` would claim all these records. This is much faster."""
        view, window = self._view, self._window
        positions = window.positions[indexes.start : indexes.stop]
        known = (view.finished.keys(), self._change.jobs)
        headers = filter(None, map(_HEADERS, window.records[indexes.start : indexes.stop]))
        return (
            all(each.cursor <= positions[0] for each in view.ranges)
            and not view.parked.has_any(positions)
            and all(each.isdisjoint(positions) for each in known if each)
            and max(map(due_time, headers), default=0) <= self._now
        )

    def _pass(self, own: Selected, index: int, as_span: bool) -> bool:
        """Claim, park or skip one record. Return False if it must remain in its span."""
        change = self._change
        position, record = self._window.positions[index], self._window.records[index]
        if not self._is_new_job(position):
            return True
        if not change.room:
            return False
        if (due := due_time(record.headers)) > self._now:
            change.park(position, Unfinished(due))
            return True
        if not own.wanted:
            return False
        if as_span:
            own.batch.append(position)
            own.records.append(record)
        else:
            self._claim_with_row(own, record, due)
        return True

    def _is_new_job(self, position: Position) -> bool:
        return self._view.is_unread(position) and position not in self._change.jobs

    def _claim_with_row(self, own: Selected, record: StreamRecord, due: float) -> None:
        self._change.park(record.position, Unfinished(due), Claim(own.worker))
        own.claimed.append(ClaimedJob(record.position, record=record))

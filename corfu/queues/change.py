"""`QueueChange`: builds one transaction on the rows of a native queue. No I/O."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import islice

from corfu.messages import GROUP_SLOTS, RangeCursor
from corfu.queues.claims import (
    CLAIM_PREFIX,
    FINISHED,
    NO_CLAIM,
    SPANS_KEY,
    Claim,
    Span,
    encode_claim,
    encode_spans,
    job_key,
    worker_key,
)
from corfu.queues.ranges import (
    FENCE_KEY,
    NO_WORKER,
    RANGE_KEYS,
    UNSET,
    QueueRange,
    RangeChange,
    share_ranges,
)
from corfu.queues.rows import PARKED_PREFIX, parked_value, rows_per_write
from corfu.queues.state import Unfinished
from corfu.queues.view import QueueView
from corfu.types import Position

JOBS_PER_CHANGE = rows_per_write(b"", 30_000) // 2
"""A job has up to two rows. This leaves room for 1,024 ranges, and the labels of dead letters."""


class QueueChange:
    """A transaction that depends on the fence, and on the rows of each job that it changes.

    Attributes:
        view: The state before the change.
        rows: The new values. None deletes a row.
        spans: The spans after the change.
        jobs: The jobs that it changes. Each may be changed only once.
        dropped: The number of jobs that it finishes because their records were deleted.
    """

    def __init__(self, view: QueueView, wall_time: float = 0.0) -> None:
        """`wall_time` becomes the `Claim.since` of the jobs that workers get."""
        self._wall_time = wall_time
        self.view = view
        self.rows: dict[bytes, bytes | None] = {}
        self.spans = list(view.spans)
        self.jobs: set[Position] = set()
        self.dropped = 0
        self._reads = [FENCE_KEY]
        self._writes_spans = False

    @property
    def room(self) -> int:
        """How many more jobs may be changed."""
        return max(0, JOBS_PER_CHANGE - len(self.jobs))

    @property
    def is_empty(self) -> bool:
        """Whether nothing is changed."""
        return not self.rows and self.spans == self.view.spans

    def park(self, position: Position, job: Unfinished, claim: Claim = NO_CLAIM) -> None:
        """Store a job as unfinished."""
        self.rows[job_key(PARKED_PREFIX, position)] = parked_value(self.view.fence, job)
        self.set_claim(position, claim)

    def finish(self, position: Position) -> None:
        """Store a job as finished, wherever it is and whoever holds it."""
        self._set(job_key(PARKED_PREFIX, position), None)
        is_passed = self.view.is_passed(position, self.spans)
        self.set_claim(position, NO_CLAIM if is_passed else Claim(FINISHED))

    def set_claim(self, position: Position, claim: Claim) -> None:
        """Change only the claim of a job."""
        if claim.worker not in (NO_WORKER, FINISHED) and not claim.since:
            claim = Claim(claim.worker, claim.crashes, self._wall_time)
        self.jobs.add(position)
        key = job_key(CLAIM_PREFIX, position)
        self._reads += job_key(PARKED_PREFIX, position), key
        self._set(key, encode_claim(self.view.fence, claim))
        # The claim of a span reads no rows of its jobs, so it must conflict in another way.
        self._writes_spans = self._writes_spans or not self.view.is_passed(position, self.spans)

    def replace_span(self, old: Span, *parts: Span) -> None:
        """Replace a span by some parts of it. The rest must be finished or parked."""
        at = bisect_left(self.spans, old)
        assert self.spans[at] == old
        first = max(0, at - 1)
        spans = self.spans[first:at]
        for each in (*parts, *self.spans[at + 1 : at + 2]):
            if spans and spans[-1].end == each.start and spans[-1][2:] == each[2:]:
                spans[-1] = spans[-1]._replace(end=each.end)
            elif each.start < each.end:
                spans.append(each)
        self.spans[first : at + 2] = spans

    def evict(self, worker: int) -> None:
        """Release the jobs of a dead worker, as many as fit (rule `queue-blame-alone`)."""
        view, key = self.view, worker_key(worker)
        held, span = view.held.get(worker, {}), view.span_of(worker)
        is_alone = len(held) == 1 and span is None
        # One remaining job would appear to have been alone.
        count = self.room - (len(held) == self.room + 1)
        for position in islice(held, count):
            job, crashes = view.parked[position], view.claim(position).crashes
            if is_alone and crashes:
                job = job._replace(deliveries=job.deliveries + 1)
                self.park(position, job, Claim(NO_WORKER, crashes + 1))
            else:
                self.set_claim(position, Claim(NO_WORKER, crashes + 1))
        if span is not None:
            self.replace_span(span, Span(span.start, span.end, is_abandoned=True))
        self.rows[key] = None if len(held) <= count else view.rows.get(key)

    def delete_obsolete_rows(self) -> None:
        """Use the remaining room to delete rows that no longer have an effect."""
        view, end = self.view, self.spans[-1].start
        if not (view.finished or view.obsolete):
            return
        marked = (each for each in view.finished if each < end and each not in self.jobs)
        passed = (each for each in marked if view.is_passed(each, self.spans))
        for position in islice(passed, self.room):
            self.set_claim(position, NO_CLAIM)
        for key in islice(view.obsolete, self.room):
            self.rows.setdefault(key, None)

    def build(self) -> RangeChange:
        """Return the transaction."""
        view, rows = self.view, dict(self.rows)
        if self._writes_spans or self.dropped or self.spans != view.spans:
            rows[SPANS_KEY] = encode_spans(view.fence, self.spans) if self.spans[1:] else None
            rows |= {RANGE_KEYS[each.first]: None for each in view.ranges if each.is_shared}
            rows |= {RANGE_KEYS[each.first]: each.encode() for each in self._shared_ranges()}
        return RangeChange(list(dict.fromkeys([*self._reads, *rows])), list(rows.items()))

    def _set(self, key: bytes, value: bytes | None) -> None:
        if self.view.rows.get(key) != value:
            self.rows[key] = value

    def _shared_ranges(self) -> list[QueueRange]:
        """Raise the cursors to the first span (rule `queue-merge-at-equal-cursors`)."""
        shared = [each for each in self.view.ranges if each.is_shared]
        dropped = self.dropped + sum(each.dropped for each in shared)
        merged: list[QueueRange] = []
        for each in shared:
            cursor = max(each.cursor, self.spans[0].start)
            if merged and (merged[-1].end, merged[-1].cursor) == (each.first, cursor):
                fence = max(merged[-1].fence, each.fence)
                merged[-1] = merged[-1]._replace(end=each.end, fence=fence)
            else:
                merged.append(each._replace(cursor=cursor, dropped=0 if merged else dropped))
        return merged


def share_slots(view: QueueView, starts: Sequence[RangeCursor], fence: int) -> RangeChange:
    """Return the transaction that shares all slots (rule `queue-share-all-slots`).

    `starts` has the group's cursors of all slots. It may be empty if every slot has a stored one.

    Spans apply to all shared slots, so the new slots' jobs between them would count as finished.
    They are therefore deleted, which loses no job (rule `queue-cursor-is-lower-bound`).
    """
    wanted = starts or [RangeCursor(0, GROUP_SLOTS, 0, UNSET)]
    reads, rows = share_ranges(view.rows, wanted, fence)
    return RangeChange([*reads, SPANS_KEY], [*rows, (SPANS_KEY, None)])

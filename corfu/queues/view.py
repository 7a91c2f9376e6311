"""`QueueView`: the decoded and indexed rows of a native queue. No I/O."""

from __future__ import annotations

import heapq
import math
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import filterfalse, islice
from operator import attrgetter

from corfu.messages import GROUP_SLOTS
from corfu.queues.claims import (
    CLAIM_PREFIX,
    DEAD_STREAM_PREFIX,
    FINISHED,
    JOB_KEY_BYTES,
    NO_CLAIM,
    SPANS_KEY,
    WORKER_PREFIX,
    Claim,
    Span,
    WorkerRow,
    decode_claim,
    decode_spans,
    decode_worker,
    fence_of,
    job_position,
)
from corfu.queues.heaps import ascending
from corfu.queues.letter_rows import ORIGINS_KEY
from corfu.queues.parked_jobs import ParkedJobs
from corfu.queues.ranges import (
    NO_WORKER,
    UNSET,
    QueueRange,
    position_slot,
    slot_bits,
    stored_ranges,
)
from corfu.queues.rows import PARKED_BYTES_MIN, PARKED_PREFIX, Row, check_parked, parked_due
from corfu.types import Position

ALL_SLOTS = (1 << GROUP_SLOTS) - 1

JOB_PREFIXES = PARKED_PREFIX, CLAIM_PREFIX
"""The prefixes of the rows of single jobs."""

_NEAR_RECORDS = 128

_FIRST, _START = attrgetter("first"), attrgetter("start")


class QueueView:
    """The state of a queue as of one offset. Its methods raise WireError for an invalid row.

    Attributes:
        fence: The highest fence of a range. New rows are written under it.
        reset_fence: The rows of lower fences are obsolete.
        shared: The slots of the shared ranges, as bits. Jobs are claimed only if these are all.
        spans: The spans of the shared slots, in log order. The last has no end and no worker.
        parked: The unfinished jobs that have rows.
        held: The positions of each worker's claims.
        crashed: The parked jobs that were in progress in a crash.
        finished: The jobs that are marked as finished, because no cursor had passed them.
        obsolete: The keys of the rows that any worker may delete.
        letter_rows: The rows from which `LetterRows` finds the letters that stand for jobs.
    """

    def __init__(self, rows: Mapping[bytes, bytes]) -> None:
        self.rows = dict(rows)
        self._read_ranges()
        self._index_all()

    def apply(self, changes: Sequence[Row]) -> None:
        """Apply the rows of whole entries, in log order."""
        for key, value in changes:
            if value is None:
                self.rows.pop(key, None)
            else:
                self.rows[key] = value
        before = self.reset_fence
        self._read_ranges()
        if before != self.reset_fence:
            self._index_all()
        else:
            self._index(dict(changes))

    def claim(self, position: Position) -> Claim:
        """Return the claim of a parked job."""
        return self._claims.get(position, NO_CLAIM)

    def range_of(self, position: Position) -> QueueRange | None:
        """Return the range of a record's slot, if that has one."""
        if len(self.ranges) == 1 and self.shared == ALL_SLOTS:
            return self.ranges[0]
        slot = position_slot(position)
        index = bisect_right(self.ranges, slot, key=_FIRST) - 1
        return self.ranges[index] if index >= 0 and slot < self.ranges[index].end else None

    def is_passed(self, position: Position, spans: Sequence[Span]) -> bool:
        """Return True if a record is finished unless it is parked, given these spans."""
        if (own := self.range_of(position)) is None or own.cursor == UNSET:
            return False
        return position < own.cursor or (own.is_shared and span_at(spans, position) is None)

    def is_unread(self, position: Position) -> bool:
        """Return True if a record of the queue's streams is an unfinished job without a row."""
        has_row = position in self.parked or position in self.finished
        return not has_row and not self.is_passed(position, self.spans)

    def is_unfinished(self, position: Position) -> bool:
        """Return True if a record of the queue's streams is an unfinished job."""
        return position in self.parked or self.is_unread(position)

    def worker_of(self, position: Position) -> int:
        """Return the worker that holds a job, or `NO_WORKER`."""
        if position in self.parked:
            return self.claim(position).worker
        span = span_at(self.spans, position)
        return span.worker if span and self.is_unread(position) else NO_WORKER

    def span_of(self, worker: int) -> Span | None:
        """Return the span that a worker holds. It has at most one."""
        return next((each for each in self.spans if each.worker == worker), None)

    @property
    def first_unclaimed(self) -> Position:
        """The start of the first span that no worker holds."""
        if (first := self.spans[0]).worker == NO_WORKER:
            return first.start
        return next(each.start for each in self.spans if each.worker == NO_WORKER)

    def claimable(self) -> Iterator[tuple[float, Position]]:
        """Yield the due time and position of each parked job that may be claimed, in that order."""
        return ((due, job_position(key)) for due, key in self._claimable_keys())

    def _claimable_keys(self) -> Iterator[tuple[float, bytes]]:
        heap, last = self._due, None
        while heap and not self._is_claimable(*heap[0]):
            heapq.heappop(heap)
        for job in ascending(heap):
            if job != last and self._is_claimable(*job):
                yield (last := job)

    def due_near(self, position: Position, now: float) -> list[Position]:
        """Return the nearby jobs of a job's entry that are due, unclaimed, and were in no crash."""
        offset, index = position
        # A low index suggests a short entry, so the search ends sooner.
        indexes = range(max(0, index - _NEAR_RECORDS), index + min(8 * index, _NEAR_RECORDS))
        near = filter(self.parked.__contains__, [Position(offset, each) for each in indexes])
        return [each for each in near if self._is_due(each, now)]

    def _is_due(self, position: Position, now: float) -> bool:
        return position not in self._claims and self.parked[position].due <= now

    def next_due(self, now: float) -> float:
        """Return the first due time after `now`, or infinity if it follows many that are due."""
        return next((due for due, _ in islice(self.claimable(), 100) if due > now), math.inf)

    def _is_claimable(self, due: float, key: bytes) -> bool:
        value = self.rows.get(key)
        if value is None or key in self.obsolete or parked_due(value) != due:
            return False
        return self.claim(job_position(key)).worker == NO_WORKER

    def _read_ranges(self) -> None:
        self.ranges = stored_ranges(self.rows)
        self.fence = max((each.fence for each in self.ranges), default=0)
        self.reset_fence = max((each.reset_fence for each in self.ranges), default=0)
        shared = [each for each in self.ranges if each.is_shared]
        self.shared = slot_bits(shared)
        value = self.rows.get(SPANS_KEY)
        if shared and value is not None and fence_of(value) >= self.reset_fence:
            self.spans = decode_spans(value)
        else:
            self.spans = [Span(min((each.cursor for each in shared), default=UNSET), UNSET)]

    def _index_all(self) -> None:
        self.parked = ParkedJobs()
        self.held: dict[int, dict[Position, None]] = {}
        self.crashed: dict[Position, None] = {}
        self.finished: dict[Position, None] = {}
        self.workers: dict[int, WorkerRow] = {}
        self.obsolete: dict[bytes, None] = {}
        self.letter_rows: dict[bytes, bytes] = {}
        self._claims: dict[Position, Claim] = {}
        self._due: list[tuple[float, bytes]] = []
        """A heap of the claimable jobs' parked keys. It may also hold others, and duplicates."""
        self._index(self.rows)

    def _index(self, rows: Mapping[bytes, bytes | None]) -> None:
        jobs: dict[bytes, None] = {}
        for key in filterfalse(self._index_unclaimed(rows).__contains__, rows):
            value = rows[key]
            if key.startswith(JOB_PREFIXES):
                jobs[key[1:]] = None
            elif key.startswith(WORKER_PREFIX) and value is None:
                self.workers.pop(int.from_bytes(key[1:]), None)
            elif key.startswith(WORKER_PREFIX) and value is not None:
                self.workers[int.from_bytes(key[1:])] = decode_worker(key, value)
            elif key.startswith(DEAD_STREAM_PREFIX) or key == ORIGINS_KEY:
                self.letter_rows.pop(key, None)
                self.letter_rows |= {} if value is None else {key: value}
        for suffix in jobs:
            self._index_job(PARKED_PREFIX + suffix, CLAIM_PREFIX + suffix)
        if len(self._due) > 2 * len(self.parked) + 1000:
            self._due = list(self._claimable_keys())
        self.parked.compact()

    def _index_unclaimed(self, rows: Mapping[bytes, bytes | None]) -> Mapping[bytes, bytes]:
        """Index and return the valid and current parked rows of the jobs without a claim row.

        Almost all rows of a large table are of this kind, and `_index_job` is much slower.
        """
        fence = self.reset_fence.to_bytes(8)
        unclaimed = {
            key: value
            for key, value in rows.items()
            if value is not None
            and value >= fence
            and len(value) >= PARKED_BYTES_MIN
            and len(key) == JOB_KEY_BYTES
            and key[:1] == PARKED_PREFIX
            and CLAIM_PREFIX + key[1:] not in self.rows
            and key not in self.obsolete
        }
        self.parked.update(unclaimed)
        for key, value in unclaimed.items():
            heapq.heappush(self._due, (parked_due(value), key))
        return unclaimed

    def _index_job(self, parked_key: bytes, claim_key: bytes) -> None:
        position = job_position(parked_key)
        self.parked.discard(parked_key)
        self._forget(position)
        parked, claimed = self._current(parked_key), self._current(claim_key)
        claim = NO_CLAIM if claimed is None else decode_claim(claim_key, claimed)
        if parked is None and claim.worker == FINISHED:
            self.finished[position] = None
        elif claimed is not None and (parked is None or claim.worker == FINISHED):
            # The owner of a stored range, which ignored claims, has finished or parked the job.
            self.obsolete[claim_key], claim = None, NO_CLAIM
        if parked is None:
            return
        check_parked(parked_key, parked)
        self.parked.update({parked_key: parked})
        if claim != NO_CLAIM:
            self._claims[position] = claim
        if claim.crashes:
            self.crashed[position] = None
        if claim.worker != NO_WORKER:
            self.held.setdefault(claim.worker, {})[position] = None
        else:
            heapq.heappush(self._due, (parked_due(parked), parked_key))

    def _forget(self, position: Position) -> None:
        self.crashed.pop(position, None)
        self.finished.pop(position, None)
        if (worker := self._claims.pop(position, NO_CLAIM).worker) != NO_WORKER:
            del self.held[worker][position]
            if not self.held[worker]:
                del self.held[worker]

    def _current(self, key: bytes) -> bytes | None:
        """Return a row's value, unless it was written before the last reset."""
        self.obsolete.pop(key, None)
        if (value := self.rows.get(key)) is None or fence_of(value) >= self.reset_fence:
            return value
        self.obsolete[key] = None
        return None


def span_at(spans: Sequence[Span], position: Position) -> Span | None:
    """Return the span that contains a position, if any. The spans are in log order."""
    index = bisect_right(spans, position, key=_START) - 1
    return spans[index] if index >= 0 and position < spans[index].end else None

"""The jobs that one worker holds, and the writes that store their outcomes. No I/O.

Each write is planned from the present rows, and changes nothing here until it is known to be
committed. After a conflict or an unknown outcome, the worker simply plans another.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from itertools import filterfalse
from typing import NamedTuple

from corfu.queues.change import QueueChange
from corfu.queues.claims import Claim, Span, WorkerRow, worker_key
from corfu.queues.ranges import NO_WORKER, UNSET
from corfu.queues.state import Unfinished
from corfu.queues.view import ALL_SLOTS, QueueView
from corfu.stream_records import StreamRecord
from corfu.types import Position


class Release(NamedTuple):
    """How a worker gives up an unfinished job.

    Attributes:
        counts: Whether this delivery counts as a try.
        is_crash: Whether the job was in progress when an error ended the worker.
    """

    due: float = 0.0
    counts: bool = False
    is_crash: bool = False


class ClaimedJob(NamedTuple):
    """A job with a claim row. Its record is None if it was parked before."""

    position: Position
    deliveries: int = 0
    crashes: int = 0
    record: StreamRecord | None = None


class WorkerWrite:
    """One write of a worker, and what it means once it is committed.

    Attributes:
        fence: The fence of its claims.
        passed: The leading jobs of the worker's span that it removes from the span.
        running: Those of `passed` that have no outcome yet, and get claim rows.
        ended: The other jobs whose outcomes it stores or discards.
        letters: The jobs whose dead letters must join its append.
        claimed: The jobs that it claims with rows.
        batch: The jobs that it claims as a span, whose records are `batch_records`.
        is_complete: Whether no outcome is left for a later write.
        loses_outcomes: Whether it discards the outcome of a job that remains unfinished.
    """

    def __init__(self, view: QueueView, wall_time: float) -> None:
        self.change = QueueChange(view, wall_time)
        self.fence = view.fence
        self.passed: list[Position] = []
        self.running: list[Position] = []
        self.ended: set[Position] = set()
        self.letters: list[Position] = []
        self.claimed: list[ClaimedJob] = []
        self.batch: list[Position] = []
        self.batch_records: list[StreamRecord] = []
        self.is_complete = True
        self.loses_outcomes = False

    @property
    def is_empty(self) -> bool:
        """Whether it changes neither the rows nor the worker."""
        return self.change.is_empty and not (self.ended or self.batch)


class HeldJobs:
    """The jobs that a worker has claimed, until their outcomes are stored.

    Attributes:
        singles: The jobs outside its span, each with the time of its claim. They stay here even if
            the worker was evicted.
        batch: The jobs of its span, in log order, which is the order of their delivery.
        acks: The acknowledged jobs.
        drops: The jobs whose records were deleted.
        releases: The jobs that must be delivered again.
        in_doubt: The writes whose outcome is unknown, by number. At most one can be committed.
    """

    def __init__(self, worker: int) -> None:
        self.worker = worker
        self.singles: dict[Position, float] = {}
        self.batch: list[Position] = []
        self.acks: set[Position] = set()
        self.drops: set[Position] = set()
        self.releases: dict[Position, Release] = {}
        self.in_doubt: dict[int, WorkerWrite] = {}
        self._returned_from = UNSET
        self._writes = 0

    def __bool__(self) -> bool:
        return bool(self.singles or self.batch)

    def in_progress(self, rejected: Collection[Position]) -> list[Position]:
        """Return the jobs that have no outcome."""
        ended = self.acks.union(self.drops, self.releases, rejected)
        return [each for each in (*self.singles, *self.batch) if each not in ended]

    def give_back(self, singles: Iterable[Position], batch_count: int) -> None:
        """Release jobs that were not delivered: some single ones, and the last of the span."""
        self.releases |= dict.fromkeys(singles, Release())
        if batch_count:
            self._returned_from = self.batch[-batch_count]
            del self.batch[-batch_count:]

    def on_span_lost(self, now: float) -> None:
        """Keep the delivered jobs of a span after an eviction, since their outcomes still count."""
        self.singles |= dict.fromkeys(self.batch, now)
        self.batch = []

    def on_reset(self) -> None:
        """Forget all jobs and outcomes."""
        for each in (self.singles, self.batch, self.acks, self.drops, self.releases, self.in_doubt):
            each.clear()

    def plan(
        self,
        view: QueueView,
        rejected: Sequence[Position],
        undelivered: int,
        wall_time: float = 0.0,
    ) -> WorkerWrite:
        """Return a write of the outcomes. The span's last `undelivered` jobs stay in it."""
        write, letters = WorkerWrite(view, wall_time), dict.fromkeys(rejected)
        if (span := view.span_of(self.worker)) is not None:
            self._shorten_span(write, span, letters, len(self.batch) - undelivered)
        acks = sorted(self.singles.keys() & self.acks)
        for position in (*letters, *self.drops, *self.releases, *acks):
            if not write.change.room:
                write.is_complete = False
                break
            if position in self.singles:
                self._end(write, position, position in letters)
        return write

    def _shorten_span(
        self, write: WorkerWrite, span: Span, letters: Collection[Position], delivered: int
    ) -> None:
        """Remove the delivered jobs from the span. Those that are acknowledged need no rows."""
        change, view, batch = write.change, write.change.view, self.batch
        others = list(filterfalse(self.acks.__contains__, batch[:delivered]))
        if len(others) > change.room:
            delivered, write.is_complete = batch.index(others[change.room]), False
            del others[change.room :]
        write.passed, end = batch[:delivered], min(span.end, self._returned_from)
        start = batch[delivered] if delivered < len(batch) else end
        change.replace_span(span, Span(start, end, self.worker), Span(end, span.end))
        if view.shared != ALL_SLOTS:
            acks = self.acks.intersection(write.passed)
            write.loses_outcomes |= not all(map(view.is_shared, acks))
        for position in others:
            if position in letters or position in self.releases:
                self._end(write, position, position in letters)
                continue
            write.running.append(position)
            if view.worker_of(position) == self.worker:
                change.park(position, Unfinished(), Claim(self.worker))

    def _end(self, write: WorkerWrite, position: Position, is_rejected: bool) -> None:
        change, view = write.change, write.change.view
        release = self.releases.get(position)
        write.ended.add(position)
        if not view.is_unfinished(position):
            return
        if not view.is_shared(position):
            # An older worker owns the slot now, and would not notice a change of the parked row.
            write.loses_outcomes |= release is None or release.counts
            if view.claim(position).worker == self.worker:
                change.set_claim(position, Claim())
        elif release is None:
            # Rule `queue-late-ack-counts`: it does not matter who holds the job.
            change.finish(position)
            change.dropped += position in self.drops
            write.letters += [position] * is_rejected
        elif view.worker_of(position) == self.worker:
            old, crashes = view.parked.get(position, Unfinished()), view.claim(position).crashes
            job = Unfinished(max(old.due, release.due), old.deliveries + release.counts)
            crashes = crashes + 1 if release.is_crash else 0 if release.counts else crashes
            change.park(position, job, Claim(NO_WORKER, crashes))
        else:
            write.loses_outcomes |= release.counts

    def begin(self, write: WorkerWrite, *, has_slots: bool, is_last: bool = False) -> int:
        """Number a write that is about to be appended (rule `queue-one-append`)."""
        self._writes += 1
        row = None if is_last else WorkerRow(self._writes, has_slots).encode()
        write.change.rows[worker_key(self.worker)] = row
        self.in_doubt[self._writes] = write
        return self._writes

    def find_committed(self, view: QueueView) -> WorkerWrite | None:
        """Return the write in doubt that the rows show as committed, if any."""
        row = view.workers.get(self.worker)
        return None if row is None else self.in_doubt.get(row.write)

    def on_committed(self, write: WorkerWrite, now: float) -> None:
        """Forget the outcomes that a write has stored, and hold the jobs that it has claimed."""
        self.in_doubt.clear()
        del self.batch[: len(write.passed)]
        later_acks = self.acks.intersection(write.running)
        self.acks.difference_update(write.passed, write.ended)
        self.acks |= later_acks
        self.drops -= write.ended
        for position in write.ended:
            self.singles.pop(position, None)
            self.releases.pop(position, None)
        claimed = (each.position for each in write.claimed)
        self.singles |= dict.fromkeys((*write.running, *claimed), now)
        if write.batch:
            self.batch, self._returned_from = list(write.batch), UNSET

"""The jobs that one worker holds, and the reports that store their outcomes. No I/O.

A report changes nothing here until the worker has its result.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from itertools import chain, filterfalse
from typing import NamedTuple

from msgspec.structs import replace

from corfu.queues.change import JOBS_PER_CHANGE
from corfu.queues.ranges import UNSET
from corfu.queues.requests import Interval, JobReport, Release, WriteResult
from corfu.types import Position


class HeldJob(NamedTuple):
    """A job outside the worker's span, with the time and the counts of its claim."""

    claimed_at: float
    deliveries: int = 0
    crashes: int = 0


class PlannedReport(NamedTuple):
    """A report, with what only its worker needs to know about it.

    Attributes:
        passed: The number of leading jobs that it removes from the span.
        is_complete: Whether nothing is left for a later report.
        is_empty: Whether it changes nothing.
        is_idle: Whether the worker holds no job afterwards.
    """

    report: JobReport
    passed: int
    is_complete: bool
    is_empty: bool
    is_idle: bool


class HeldJobs:
    """The jobs that a worker has claimed, until their outcomes are stored.

    Attributes:
        version: The version of the worker's row, or 0 before its first write.
        reset_fence: The fence of the last reset that it knows.
        singles: The jobs outside its span. They stay here even if the worker was evicted.
        unclaimed: Those of `singles` that have lost their claims, and should get them back.
        span: Its span as it is stored.
        batch: The jobs of its span, in log order, which is the order of their delivery.
        returned_from: The position from which it gives its span back.
        acks: The acknowledged jobs.
        drops: The jobs whose records were deleted.
        releases: The jobs that must be delivered again.
    """

    def __init__(self) -> None:
        self.version = self.reset_fence = 0
        self.singles: dict[Position, HeldJob] = {}
        self.unclaimed: set[Position] = set()
        self.span: Interval | None = None
        self.batch: list[Position] = []
        self.returned_from = UNSET
        self.acks: set[Position] = set()
        self.drops: set[Position] = set()
        self.releases: dict[Position, Release] = {}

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
            self.returned_from = self.batch[-batch_count]
            del self.batch[-batch_count:]

    def plan(self, rejected: Sequence[Position], undelivered: int) -> PlannedReport:
        """Return a report of the outcomes. The span's last `undelivered` jobs stay in it."""
        batch, passed = self.batch, len(self.batch) - undelivered
        # The acknowledged jobs of a span need no rows, so they are not listed.
        jobs = list(filterfalse(self.acks.__contains__, batch[:passed]))
        if len(jobs) > JOBS_PER_CHANGE:
            passed = batch.index(jobs[JOBS_PER_CHANGE])
        acks = sorted(self.singles.keys() & self.acks)
        changed = chain(rejected, self.drops, self.releases, acks, sorted(self.unclaimed))
        jobs += dict.fromkeys(filter(self.singles.__contains__, changed))
        kept = None
        if self.span is not None:
            end = min(self.span[1], self.returned_from)
            kept = batch[passed] if passed < len(batch) else end, end
        report = self._report(jobs[:JOBS_PER_CHANGE], set(rejected), kept)
        has_rest = bool(report.running) or passed < len(batch)
        return PlannedReport(
            report,
            passed,
            is_complete=len(jobs) <= JOBS_PER_CHANGE,
            is_empty=not jobs and kept == self.span,
            is_idle=not has_rest and self.singles.keys() <= set(jobs),
        )

    def _report(
        self, jobs: list[Position], rejected: set[Position], kept: Interval | None
    ) -> JobReport:
        finished = self.acks, self.drops, rejected
        acked, dropped, letters = (tuple(filter(each.__contains__, jobs)) for each in finished)
        released = tuple((each, self.releases[each]) for each in jobs if each in self.releases)
        ended = {*acked, *dropped, *letters, *dict(released)}
        running = tuple(filterfalse(ended.__contains__, jobs))
        return JobReport(
            self.version, self.reset_fence, kept, running, acked, dropped, letters, released
        )

    def on_stored(self, planned: PlannedReport, now: float) -> None:
        """Forget the outcomes of a report that was stored."""
        running, ended = planned.report.running, planned.report.ended
        later_acks = self.acks.intersection(running)
        self.acks.difference_update(self.batch[: planned.passed], ended)
        self.acks |= later_acks
        del self.batch[: planned.passed]
        self.drops.difference_update(ended)
        self.unclaimed.difference_update(running, ended)
        for position in ended:
            self.singles.pop(position, None)
            self.releases.pop(position, None)
        for position in running:
            self.singles.setdefault(position, HeldJob(now))

    def on_registered(self, now: float) -> None:
        """Keep the delivered jobs after an eviction, since their outcomes still count."""
        self.singles |= dict.fromkeys(self.batch, HeldJob(now))
        self.batch, self.unclaimed = [], set(self.singles)

    def on_reset(self, fence: int) -> None:
        """Forget all jobs and outcomes."""
        self.reset_fence = fence
        self.singles, self.batch, self.releases = {}, [], {}
        self.unclaimed, self.acks, self.drops = set(), set(), set()

    def hold(self, result: WriteResult, now: float) -> WriteResult:
        """Hold the jobs of a result. Return it without those that must not be delivered."""
        claimed = [each for each in result.claimed if each.position not in self.singles]
        if self.singles and (running := self.singles.keys() & result.batch):
            # These jobs are in progress here, although the table has no rows for them.
            self.unclaimed |= running
            result = replace(result, batch=(), records=())
        self.singles |= {job.position: HeldJob(now, job.deliveries, job.crashes) for job in claimed}
        self.version = result.version
        if result.batch:
            self.batch, self.returned_from = list(result.batch), UNSET
        elif result.span is not None and not self.batch:
            self.returned_from = result.span[0]
        # If the span has vanished, the next report names it, and the worker is registered again.
        self.span = result.span or (self.span if self.batch else None)
        return replace(result, claimed=claimed)

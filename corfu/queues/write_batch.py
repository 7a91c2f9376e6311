"""`WriteBatch`: plans one transaction for the requests of many workers. No I/O."""

from __future__ import annotations

from collections.abc import Container

from corfu.formats.labels import NewRecord
from corfu.queues.change import QueueChange
from corfu.queues.claims import DEAD_STREAM_PREFIX, Claim, Span, WorkerRow, worker_key
from corfu.queues.dead_letters import count_fitting
from corfu.queues.ranges import NO_WORKER
from corfu.queues.requests import (
    ClaimedJob,
    Interval,
    JobReport,
    Release,
    WriteEffect,
    WriteRequest,
    WriteResult,
    row_version,
)
from corfu.queues.selection import JobSelection, Selected
from corfu.queues.state import Unfinished
from corfu.queues.view import QueueView
from corfu.types import Position

_REQUESTS_MAX = 256
"""The keys of this many workers' rows fit an entry beside those of `JOBS_PER_CHANGE` jobs."""


def earlier_result(view: QueueView, request: WriteRequest) -> WriteResult | None:
    """Return the result of a request that the rows show as served, if it is.

    Rule `queue-request-applies-once`: a worker sends only one report for each version of its row,
    so a later version is the result of that report, or of a registration.
    """
    row = view.workers.get(request.worker)
    if row is None or row.version <= request.report.version:
        return None
    return _stored_result(view, request.worker, row.version)


def _stored_result(view: QueueView, worker: int, version: int) -> WriteResult:
    held, span = view.held.get(worker, ()), view.span_of(worker)
    claimed = [ClaimedJob(at, view.parked[at].deliveries, view.claim(at).crashes) for at in held]
    interval = None if span is None else (span.start, span.end)
    return WriteResult(version, view.fence, view.reset_fence, claimed, interval)


class WriteBatch:
    """A transaction that first stores the reports of workers, and then claims jobs for them.

    Attributes:
        requests: The requests that it serves.
        letters: The dead letters that must join its append (rule `queue-one-append`).
        dead: The dead-letter stream that it writes to or registers, if any.
    """

    def __init__(
        self, view: QueueView, snapshot: int, now: float, erased: Container[Position] = ()
    ) -> None:
        """`view` has the rows below the offset `snapshot`, and `now` is the Unix time.

        All its slots must be shared.
        The jobs in `erased` are dropped instead of becoming dead letters.
        """
        self.change = QueueChange(view, now)
        self.requests: list[WriteRequest] = []
        self.letters: list[NewRecord] = []
        self.dead: str | None = None
        self._view = view
        self._snapshot = snapshot
        self._now = now
        self._erased = erased
        self._effects: dict[int, WriteEffect] = {}

    def add(self, request: WriteRequest) -> None:
        """Add a request that has no `earlier_result`, unless it must wait for the next batch."""
        if len(self.requests) == _REQUESTS_MAX:
            return
        if self._must_register(request):
            effect, has_slots, is_last = WriteEffect.REGISTERED, False, False
        elif self._fits(request):
            effect, has_slots, is_last = self._store(request), request.has_slots, request.is_last
        else:
            return
        row = WorkerRow(row_version(self._snapshot, effect), has_slots)
        self.change.rows[worker_key(request.worker)] = None if is_last else row.encode()
        self._effects[request.worker] = effect
        self.requests.append(request)

    def finish(self, selection: JobSelection | None) -> list[WriteResult]:
        """Add the claims of a selection on `change`, if any. Return the results of `requests`."""
        view, results = self._view, []
        for request in self.requests:
            worker, effect = request.worker, self._effects[request.worker]
            version = row_version(self._snapshot, effect)
            if effect is WriteEffect.REGISTERED:
                results.append(_stored_result(view, worker, version))
                continue
            new, kept = Selected(), request.report.span
            if selection is not None and request.demand.waiting:
                new = selection.select(worker, request.demand, request.report.ended)
            span = kept if kept is not None and kept[0] < kept[1] else new.span
            fences = view.fence, view.reset_fence
            results.append(WriteResult(version, *fences, new.claimed, span, new.batch, new.records))
        if selection is not None:
            selection.park_delayed()
        self.change.delete_obsolete_rows()
        return results

    def _must_register(self, request: WriteRequest) -> bool:
        """Return True if a report assumes a state that an eviction or a reset has ended."""
        view, report = self._view, request.report
        row = view.workers.get(request.worker)
        if row is None or row.version != report.version or view.reset_fence > report.reset_fence:
            return True
        return (report.span is None) != (view.span_of(request.worker) is None)

    def _fits(self, request: WriteRequest) -> bool:
        jobs = [*request.report.ended, *request.report.running]
        # Reports are checked against the view, so two of them must not change the same job.
        if len(jobs) > self.change.room or not self.change.jobs.isdisjoint(jobs):
            return False
        if self.dead is None or not self._uses_dead_stream(request):
            return True
        letters = [*self.letters, *request.letters]
        return request.dead == self.dead and count_fitting(letters) == len(letters)

    def _uses_dead_stream(self, request: WriteRequest) -> bool:
        if request.dead is None:
            return False
        key = DEAD_STREAM_PREFIX + request.dead.encode()
        return bool(request.letters) or key not in self._view.rows

    def _store(self, request: WriteRequest) -> WriteEffect:
        change, view, worker, report = self.change, self._view, request.worker, request.report
        if request.dead is not None and self._uses_dead_stream(request):
            self.dead = request.dead
            change.rows[DEAD_STREAM_PREFIX + request.dead.encode()] = b"1"
        if report.span is not None:
            self._shorten_span(worker, report.span)
        self._claim_running(worker, report)
        letters = dict(zip(report.rejected, request.letters, strict=False))
        releases, dropped = dict(report.released), set(report.dropped)
        is_whole = True
        for position in filter(view.is_unfinished, report.ended):
            release = releases.get(position)
            if release is None:
                # Rule `queue-late-ack-counts`: it does not matter who holds the job.
                change.finish(position)
                if position in dropped or position in self._erased:
                    change.dropped += 1
                elif position in letters:
                    self.letters.append(letters[position])
            elif view.worker_of(position) == worker:
                self._release(position, release)
            else:
                is_whole &= not release.counts
        return WriteEffect.STORED if is_whole else WriteEffect.PARTLY_DISCARDED

    def _shorten_span(self, worker: int, kept: Interval) -> None:
        span, (start, end) = self._view.span_of(worker), kept
        assert span is not None
        self.change.replace_span(span, Span(start, end, worker), Span(end, span.end))

    def _claim_running(self, worker: int, report: JobReport) -> None:
        """Give rows to the jobs that leave the worker's span, or that it had when evicted."""
        view = self._view
        for position in filter(view.is_unfinished, report.running):
            job = view.parked.get(position, Unfinished())
            if view.worker_of(position) in (worker, NO_WORKER) and job.due <= self._now:
                self.change.park(position, job, Claim(worker, view.claim(position).crashes))

    def _release(self, position: Position, release: Release) -> None:
        view = self._view
        old, crashes = view.parked.get(position, Unfinished()), view.claim(position).crashes
        job = Unfinished(max(old.due, release.due), old.deliveries + release.counts)
        crashes = crashes + 1 if release.is_crash else 0 if release.counts else crashes
        self.change.park(position, job, Claim(NO_WORKER, crashes))

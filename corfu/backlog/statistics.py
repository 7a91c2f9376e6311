"""The job counts of a work queue, and the lag of a consumer group in records."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

from msgspec import Struct

from corfu.api.backend import GroupCursors
from corfu.api.internals import LogInternals
from corfu.backlog.blocks import Counts, RecordSpan
from corfu.backlog.counter import StreamSelection
from corfu.backlog.queue_lookup import QueueInfo, queue_info_of_group
from corfu.messages import GROUP_SLOTS
from corfu.queues.position_ranges import position_after
from corfu.queues.ranges import NO_WORKER, UNSET, position_slot
from corfu.queues.reading import existing_streams
from corfu.queues.state import Unfinished
from corfu.queues.view import QueueView
from corfu.types import Position


class QueueStats(Struct, frozen=True):
    """The jobs of a work queue, as returned by `Log.queue_stats`.

    Attributes:
        waiting: The jobs that are due, and that no live worker has claimed.
        running: The jobs that a live worker has claimed. Very short jobs are claimed in batches.
        delayed: The jobs that are not yet due, including those that wait for a retry.
        dead: The queue's dead letters that have not been replayed or deleted.
        oldest_due_s: For how many seconds the oldest waiting job has been due, or 0 without one.
        workers: The live workers. A killed worker counts until its lease expires.
    """

    waiting: int
    running: int
    delayed: int
    dead: int
    oldest_due_s: float
    workers: int


class RecordLag(NamedTuple):
    """A group's unprocessed records. If there is a `problem`, their number is a lower bound."""

    records: int
    problem: str = ""


async def group_lag(log: LogInternals, name: str, stop_at: float = math.inf) -> RecordLag | None:
    """Return a group's lag, or None if it does not exist. See `RecordCounter.count`."""
    if (queue := await queue_info_of_group(log, name)) is not None:
        stats, problem = await queue_stats(log, queue, stop_at)
        return RecordLag(stats.waiting + stats.running, problem)
    if (group := await log.backend.group_cursors(name, log.deadline(None))) is None:
        return None
    tail = Position((await log.backend.edges(log.deadline(None))).tail, 0)
    spans = [RecordSpan(cursor, tail, slots) for slots, cursor in group.cursors]
    selection = StreamSelection(frozenset(group.streams), group.mapping)
    counts, problem = await log.counter.count(name, selection, spans, stop_at)
    return RecordLag(Counts.total(counts).records, problem)


async def queue_stats(
    log: LogInternals, queue: QueueInfo, stop_at: float = math.inf
) -> tuple[QueueStats, str]:
    """Return a queue's counts, and why they are lower bounds or "". See `RecordCounter.count`."""
    count = _QueueCount(log, queue, stop_at)
    return await count.run(), count.problem


class _QueueCount:
    """One count of a queue, as of one offset of the log."""

    def __init__(self, log: LogInternals, queue: QueueInfo, stop_at: float) -> None:
        self.problem = ""
        self._log = log
        self._queue = queue
        self._stop_at = stop_at

    async def run(self) -> QueueStats:
        log, queue, group = self._log, self._queue, self._queue.group
        # The view may change at the next wait, so everything is taken from it first.
        view = await queue.table.view()
        end, letters, live = Position(log.tables.offset, 0), queue.letters(view), set(group.members)
        parked = dict(view.parked)
        held = [parked.pop(each) for worker in live for each in view.held.get(worker, ())]
        spans = list(_unread_spans(view, group, end))

        dead_streams = await existing_streams(log, letters.streams)
        with_rows = await self._count_parked(parked, dead_streams)
        dead = 0
        for stream in dead_streams:
            ranges = letters.unreplayed(stream, queue.letters_start(letters), end)
            selection = StreamSelection(frozenset([stream]), origins=frozenset(letters.origins))
            counts = await self._count("dead", selection, [RecordSpan(*each) for each in ranges])
            dead += Counts.total(counts).records
        selection = StreamSelection(frozenset(group.streams), slot_of=position_slot)
        counts = await self._count("unread", selection, [span for span, _ in spans], share=1)
        claimed = Counts.total(c for c, (_, w) in zip(counts, spans, strict=True) if w in live)
        unclaimed = [c for c, (_, w) in zip(counts, spans, strict=True) if w not in live]
        free = Counts.total([*unclaimed, with_rows])
        waiting = free.records - free.delayed
        return QueueStats(
            waiting=waiting,
            running=len(held) + claimed.records - claimed.delayed,
            delayed=free.delayed + claimed.delayed,
            dead=dead,
            oldest_due_s=round(max(0.0, log.wall_time() - free.first_due), 3) if waiting else 0.0,
            workers=len(group.members),
        )

    async def _count_parked(self, jobs: dict[Position, Unfinished], dead: list[str]) -> Counts:
        """Summarize the parked jobs whose records still exist."""
        if not jobs:
            return Counts()
        log, streams = self._log, sorted({*self._queue.group.streams, *dead})
        ids = await log.scanner.ids_of(streams, log.timeout_s, waits=False)
        deleted = await log.backend.deletions(ids, log.deadline(None))
        kept = max(log.backend.known.trim_mark, deleted.compacted_until, *deleted.starts.values())
        doubtful = [each for each in jobs if each.offset < kept]
        # A job without a due time has been due since its append, which only the log records.
        first = min(
            (p for p, job in jobs.items() if not job.due and p.offset >= kept), default=None
        )
        looked_up = doubtful if first is None else [*doubtful, first]
        spans = [RecordSpan(each, position_after(each)) for each in looked_up]
        if doubtful:
            # This span turns many short scans into one.
            spans.append(RecordSpan(min(doubtful), max(doubtful)))
        counts = await self._count("parked", StreamSelection(frozenset(streams)), spans)
        appended = math.inf
        for position, found in zip(looked_up, counts, strict=False):
            if not found.records:
                del jobs[position]
            elif not jobs[position].due:
                appended = min(appended, found.first_due)
        now, dues = log.wall_time(), [job.due for job in jobs.values() if job.due]
        return Counts(len(jobs), sum(due > now for due in dues), min([appended, *dues]))

    async def _count(
        self, part: str, selection: StreamSelection, spans: Sequence[RecordSpan], share: float = 0.5
    ) -> list[Counts]:
        """Count some spans, within a share of the remaining time."""
        consumer, now = f"{self._queue.name}:{part}", self._log.now()
        stop_at = now + (self._stop_at - now) * share
        counts, problem = await self._log.counter.count(consumer, selection, spans, stop_at)
        self.problem = self.problem or problem
        return counts


def _unread_spans(
    view: QueueView, group: GroupCursors, end: Position
) -> Iterator[tuple[RecordSpan, int]]:
    """Yield the spans of the unfinished jobs that have no rows, each with its worker."""
    # Slots that no worker has claimed start at the group's cursor.
    states = [(UNSET, False)] * GROUP_SLOTS
    for slots, cursor in group.cursors:
        states[slots.start : slots.stop] = [(cursor, False)] * len(slots)
    for each in view.ranges:
        if each.cursor != UNSET:
            states[each.first : each.end] = [(each.cursor, each.is_shared)] * (
                each.end - each.first
            )
    lowest, _ = min(states)
    with_rows = sorted(each for each in (*view.parked, *view.finished) if each >= lowest)
    slots = range(0)
    for (cursor, is_shared), same in groupby(states):
        slots = range(slots.stop, slots.stop + len(list(same)))
        parts = [each[:3] for each in view.spans] if is_shared else [(cursor, end, NO_WORKER)]
        for first, last, worker in parts:
            start, stop = max(first, cursor), min(last, end)
            inside = with_rows[bisect_left(with_rows, start) : bisect_left(with_rows, stop)]
            for position in (*inside, stop):
                if start < position:
                    yield RecordSpan(start, position, slots), worker
                start = position_after(position)

"""Applies a change of a queue's streams to its table, while the queue has no workers.

The cursor stays, and single jobs get rows (rule `streams-keep-progress`). Each transaction can be
repeated, and commits only during its step. Any number of starting workers can therefore apply the
same change, or complete one that was interrupted.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import accumulate
from typing import TypeVar

from corfu.backlog.blocks import RecordSpan
from corfu.backlog.counter import StreamSelection
from corfu.errors import UsageError
from corfu.group_inputs import lowest, stream_cursors
from corfu.groups.reader_state import ORIGIN
from corfu.log_internals import LogInternals
from corfu.messages import GroupInputs, InputChange, RangeCursor
from corfu.places import OnLost
from corfu.queues.change import JOBS_PER_CHANGE, QueueChange, share_slots
from corfu.queues.claims import job_key
from corfu.queues.ranges import FENCE_KEY, UNSET
from corfu.queues.reading import QueueReader, existing_streams
from corfu.queues.rows import decode_parked, due_time, parked_value
from corfu.queues.state import PARKED_MAX, Unfinished
from corfu.queues.stream_rows import STREAMS_KEY, SUSPENDED_PREFIX, Step, StreamsRow, streams_row
from corfu.queues.table import QueueTable
from corfu.queues.view import ALL_SLOTS, QueueView
from corfu.runtime.loggers import warn_always
from corfu.stream_records import StreamRecord
from corfu.types import Position

T = TypeVar("T")

_SUSPENDED_PER_CHANGE = 100
"""The keys of these rows include a stream's name, and an entry has 64 KB for keys."""

_FINISHED = Unfinished(mask=2)
"""The suspended form of a job that was finished ahead of the cursor."""


class _StepEndedError(Exception):
    """Another worker has completed the step."""


class QueueStreams:
    """The `QueueInputs` of one worker."""

    def __init__(self, log: LogInternals, name: str, on_lost: OnLost) -> None:
        self._log = log
        self._name = name
        self._on_lost: OnLost = on_lost
        self._table = QueueTable(log, name, on_lost)
        self._row = StreamsRow(0, Step.DONE, ())
        """The step that this worker is applying."""

    async def check(self, inputs: GroupInputs, change: InputChange) -> None:
        """See `QueueInputs`."""
        known = {*inputs.streams, *stream_cursors(inputs)}
        if new := frozenset(change.streams) - known:
            span = RecordSpan(change.start, _passed_until(await self._table.view()))
            (found,), _ = await self._log.counter.count(self._name, StreamSelection(new), [span])
            if found.records > PARKED_MAX:
                raise UsageError(
                    f"queue {self._name} can add {PARKED_MAX:,} jobs that are older than its "
                    f"cursor {span.end}, and {sorted(new)} have {found.records:,}: pass a later "
                    "start=, or give only these streams to a new queue"
                )

    async def apply(self, inputs: GroupInputs) -> Position:
        """See `QueueInputs`."""
        cursors = stream_cursors(inputs)
        added = {n: lowest(cursors[n]) for n in inputs.streams if n not in inputs.previous}
        previous = await existing_streams(self._log, inputs.previous)
        removed = [name for name in previous if name not in inputs.streams]
        self._row = StreamsRow(inputs.version, Step.SCAN, inputs.streams)
        await self._table.change(partial(self._begin, inputs))
        with suppress(_StepEndedError):
            await self._skip_empty_range(previous, min(added.values(), default=ORIGIN))
            for name, start in added.items():
                await self._add(name, start)
            if removed:
                await self._remove(removed)
            await self._commit([Step.RESUME], self._set_step)
        self._row = self._row._replace(step=Step.RESUME)
        with suppress(_StepEndedError):
            keys = list(_suspended(await self._table.view(), list(added)))
            await self._commit(keys, _resume, _SUSPENDED_PER_CHANGE)
            await self._commit([Step.DONE], self._set_step)
        view = await self._table.view()
        if count := sum(job != _FINISHED for job in _suspended(view, removed).values()):
            text = "queue %s keeps %d unfinished jobs of %s until it reads them again"
            warn_always(text, self._name, count, removed)
        return _passed_until(view)

    def _begin(self, inputs: GroupInputs, change: QueueChange) -> None:
        """Fence the workers that have timed out, and give every slot a cursor."""
        view = change.view
        if (row := streams_row(view)) is not None and row.version >= inputs.version:
            return
        runs = stream_cursors(inputs)[inputs.previous[0]]
        ends = accumulate(length for length, _ in runs)
        slots = [RangeCursor(end - n, end, 0, at) for (n, at), end in zip(runs, ends, strict=True)]
        fence = self._log.tables.offset + 1
        if view.shared != ALL_SLOTS and (shared := share_slots(view, slots, fence)):
            change.rows |= shared.rows
        change.rows[FENCE_KEY] = fence.to_bytes(8)
        self._set_step(change, Step.SCAN)

    def _set_step(self, change: QueueChange, step: Step) -> None:
        change.rows[STREAMS_KEY] = self._row._replace(step=step).encode(change.view.fence)

    async def _commit(
        self,
        items: Sequence[T],
        edit: Callable[[QueueChange, T], None],
        size: int = JOBS_PER_CHANGE,
    ) -> None:
        def edit_all(part: Sequence[T], change: QueueChange) -> None:
            # A reset or a trim may have removed the row.
            if streams_row(change.view) not in (self._row, None):
                raise _StepEndedError
            for item in part:
                edit(change, item)
            if not change.is_empty:
                change.rows.setdefault(STREAMS_KEY, self._row.encode(change.view.fence))

        for at in range(0, len(items), size):
            await self._table.change(partial(edit_all, items[at : at + size]))

    async def _skip_empty_range(self, previous: Sequence[str], end: Position) -> None:
        """Advance the cursor of an idle queue, so that the records below `end` need no rows."""
        last = (await self._table.view()).spans[-1]
        async with aclosing(self._scan(previous, last.start, end)) as lists:
            if records := await anext(lists, None):
                end = records[0].position

        def advance(change: QueueChange, start: Position) -> None:
            if change.spans[-1] == last and last.start < start:
                change.replace_span(last, last._replace(start=start))

        await self._commit([end], advance)

    async def _add(self, stream: str, start: Position) -> None:
        """Make exactly a stream's records from `start` on unfinished."""

        def edit(change: QueueChange, record: StreamRecord) -> None:
            if record.position < start and change.view.is_unread(record.position):
                change.finish(record.position)
            elif record.position >= start and not change.view.is_unfinished(record.position):
                change.park(record.position, Unfinished(due_time(record.headers)))

        view = await self._table.view()
        bounds = min(start, _lowest_cursor(view)), max(start, _passed_until(view))
        async with aclosing(self._scan([stream], *bounds)) as lists:
            async for records in lists:
                await self._commit(records, edit)

    async def _remove(self, streams: Sequence[str]) -> None:
        """Suspend the jobs of some streams that have rows, or are unread below the last cursor."""
        view = await self._table.view()
        with_rows = sorted([*view.parked, *view.finished])
        async with aclosing(
            self._scan(streams, _lowest_cursor(view), _passed_until(view))
        ) as lists:
            async for records in lists:
                await self._commit(records, _suspend, _SUSPENDED_PER_CHANGE)
        reader = QueueReader(self._log, self._name, streams, self._on_lost)
        for at in range(0, len(with_rows), JOBS_PER_CHANGE):
            found = await reader.fetch(with_rows[at : at + JOBS_PER_CHANGE])
            await self._commit(list(found.values()), _suspend, _SUSPENDED_PER_CHANGE)

    async def _scan(
        self, streams: Sequence[str], start: Position, end: Position
    ) -> AsyncGenerator[list[StreamRecord], None]:
        """Yield the existing records in `[start, end)`, in lists that are not empty."""
        if start >= end:
            return
        reader = QueueReader(self._log, self._name, streams, self._on_lost)
        async with aclosing(reader.follow(start, UNSET)) as batches:
            async for batch in batches:
                if records := [each for each in batch.records if each.position < end]:
                    yield records
                if batch.reached >= end:
                    return


def _lowest_cursor(view: QueueView) -> Position:
    return min((each.cursor for each in view.ranges), default=UNSET)


def _passed_until(view: QueueView) -> Position:
    """Return the position from which every record without a row is unfinished."""
    cursors = view.spans[-1].start, *(each.cursor for each in view.ranges)
    return max((each for each in cursors if each != UNSET), default=ORIGIN)


def _suspended(view: QueueView, streams: Sequence[str]) -> dict[bytes, Unfinished]:
    """Return the suspended jobs of some streams, by the keys of their rows."""
    rows = ((k, *decode_parked(k, v)) for k, v in view.rows.items() if k[:1] == SUSPENDED_PREFIX)
    return {key: job for key, name, _, _, job in rows if name.decode() in streams}


def _suspend(change: QueueChange, record: StreamRecord) -> None:
    view, position = change.view, record.position
    key = job_key(SUSPENDED_PREFIX, position) + record.stream.encode()
    if (job := view.parked.get(position)) is not None:
        change.finish(position)
    elif view.is_unread(position):
        job = Unfinished(due_time(record.headers))
    elif position in view.finished and key not in view.rows:
        job = _FINISHED
    if job is not None:
        change.rows[key] = parked_value(view.fence, job)


def _resume(change: QueueChange, key: bytes) -> None:
    if (value := change.view.rows.get(key)) is None:
        return
    _, position, fence, job = decode_parked(key, value)
    change.rows[key] = None
    if fence < change.view.reset_fence:
        return
    if job == _FINISHED:
        change.finish(position)
    else:
        change.park(position, job)

"""Applies a change of a queue's streams to its table, while the queue has no workers.

The cursor stays, and single jobs get rows (rule `streams-keep-progress`). Each transaction can be
repeated, and commits only during its step. Any number of starting workers can therefore apply the
same change, or complete one that was interrupted.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import accumulate
from typing import NamedTuple, TypeVar

from corfu.api.internals import LogInternals
from corfu.backlog.blocks import RecordSpan
from corfu.backlog.counter import StreamSelection
from corfu.cluster.group_inputs import lowest, stream_cursors
from corfu.errors import UsageError
from corfu.formats.due_times import due_time
from corfu.groups.reader_state import ORIGIN
from corfu.messages import GroupInputs, InputChange, RangeCursor
from corfu.places import OnLost
from corfu.queues.change import JOBS_PER_CHANGE, QueueChange, share_slots
from corfu.queues.claims import job_key
from corfu.queues.ranges import FENCE_KEY, UNSET
from corfu.queues.reading import QueueReader, existing_streams
from corfu.queues.rows import decode_parked, parked_value
from corfu.queues.state import Unfinished
from corfu.queues.stream_rows import (
    STREAMS_KEY,
    SUSPENDED_PREFIX,
    Step,
    StreamsRow,
    cursor_row,
    removed_cursors,
    streams_row,
)
from corfu.queues.table import QueueTable
from corfu.queues.view import ALL_SLOTS, QueueView
from corfu.runtime.loggers import warn_always
from corfu.stream_records import StreamRecord
from corfu.types import Position

T = TypeVar("T")

ADDED_JOBS_MAX = 1_000_000
"""The most jobs that added streams may have below the queue's cursor. Each of them needs a row."""

_SUSPENDED_PER_CHANGE = 100
"""The keys of these rows include a stream's name, and an entry has 64 KB for keys."""

_FINISHED = Unfinished(mask=2)
"""The suspended form of a job that was finished ahead of the cursor."""

_COUNT_S = 2.0
"""The time limit for counting the jobs of removed streams, which only a warning needs."""


class RemovedStream(NamedTuple):
    """A stream that a queue no longer reads. With a `problem`, the count is a lower bound."""

    name: str
    unfinished: int
    problem: str

    @property
    def text(self) -> str:
        """A description for workers and `corfu queue show`."""
        count = f"{'at least ' * bool(self.problem)}{self.unfinished:,}"
        return (
            f"the removed stream {self.name} has {count} unfinished job{'s' * (count != '1')}. "
            "Its retention does not wait for this queue: add the stream again to continue"
        )


async def removed_streams(log: LogInternals, queue: str, stop_at: float) -> list[RemovedStream]:
    """Return those of a queue's removed streams that may have unfinished jobs."""
    view, found = await QueueTable(log, queue, "skip").view(), []
    cursors, end = removed_cursors(view), Position(log.tables.offset, 0)
    for name in await existing_streams(log, sorted(cursors)):
        start, selection = cursors[name], StreamSelection(frozenset([name]))
        # The span includes the jobs from `start` on, even if they are finished.
        rows = (decode_parked(key, view.rows[key]) for key in _suspended(view, [name]))
        count = sum((job != _FINISHED) - (at >= start) for _, at, _, job in rows)
        spans = [RecordSpan(start, max(start, end))]
        (unread,), problem = await log.counter.count(f"{queue}:removed", selection, spans, stop_at)
        if (count := max(0, count + unread.records)) or problem:
            found.append(RemovedStream(name, count, problem))
    return found


class _StepEndedError(Exception):
    """Another worker has completed the step."""


class QueueStreams:
    """The `QueueInputs` of one worker, which reads `streams`."""

    def __init__(
        self, log: LogInternals, name: str, streams: Sequence[str], on_lost: OnLost
    ) -> None:
        self._log = log
        self._name = name
        self._streams = streams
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
            if found.records > ADDED_JOBS_MAX:
                raise UsageError(
                    f"queue {self._name} can add {ADDED_JOBS_MAX:,} jobs that are older than its "
                    f"cursor {span.end}, and {sorted(new)} have {found.records:,}: pass a later "
                    "start=, or give only these streams to a new queue"
                )

    async def apply(
        self, inputs: GroupInputs, read_inputs: Callable[[], Awaitable[GroupInputs]]
    ) -> Position:
        """See `QueueInputs`."""
        # After a restore, the table may have later changes than the group. It alone therefore says
        # which streams were read, and only the group says whether this change is still due.
        found = streams_row(await self._table.view())
        if (await read_inputs()).version == inputs.version:
            self._row = await self._table.change(partial(self._begin, inputs, found))
            if (self._row.version, self._row.streams) == (inputs.version, inputs.streams):
                await self._run_steps(inputs)
        return _passed_until(await self._table.view())

    async def _run_steps(self, inputs: GroupInputs) -> None:
        old = self._row.previous or inputs.previous
        cursors = {name: lowest(runs) for name, runs in stream_cursors(inputs).items()}
        cursors |= removed_cursors(await self._table.view())
        added = {name: cursors[name] for name in inputs.streams if name not in old}
        previous = await existing_streams(self._log, old)
        removed = [name for name in previous if name not in inputs.streams]
        self._row = self._row._replace(step=Step.SCAN)
        with suppress(_StepEndedError):
            await self._skip_empty_range(previous, min(added.values(), default=ORIGIN))
            for name, start in added.items():
                await self._add(name, start)
            if removed:
                await self._remove(removed)
            await self._commit([removed], self._end_scan)
        self._row = self._row._replace(step=Step.RESUME)
        with suppress(_StepEndedError):
            keys = list(_suspended(await self._table.view(), list(added)))
            await self._commit(keys, _resume, _SUSPENDED_PER_CHANGE)
            await self._commit([Step.DONE], self._set_step)
        # A worker that has completed an earlier removal adds its own streams again next.
        if unread := set(removed).difference(self._streams):
            for each in await removed_streams(self._log, self._name, self._log.now() + _COUNT_S):
                if each.name in unread:
                    warn_always("queue %s: %s", self._name, each.text)

    def _end_scan(self, change: QueueChange, removed: Sequence[str]) -> None:
        view = change.view
        for name in sorted(removed_cursors(view).keys() & self._row.streams):
            change.rows |= cursor_row(name, view.fence, None)
        for name in removed:
            change.rows |= cursor_row(name, view.fence, _passed_until(view))
        self._set_step(change, Step.RESUME)

    def _begin(
        self, inputs: GroupInputs, found: StreamsRow | None, change: QueueChange
    ) -> StreamsRow:
        """Fence the workers that have timed out, give every slot a cursor, and return the row.

        `found` is the row as it was while the change was due.
        """
        view, previous = change.view, inputs.previous
        if (row := streams_row(view)) is not None:
            if row != found or (row.version, row.streams) == (inputs.version, inputs.streams):
                return row
            previous = row.streams if row.step == Step.DONE else row.previous or previous
        row = StreamsRow(inputs.version, Step.SCAN, inputs.streams, previous)
        runs = stream_cursors(inputs)[inputs.previous[0]]
        ends = accumulate(length for length, _ in runs)
        slots = [RangeCursor(end - n, end, 0, at) for (n, at), end in zip(runs, ends, strict=True)]
        fence = self._log.tables.offset + 1
        if view.shared != ALL_SLOTS:
            change.rows |= share_slots(view, slots, fence).rows
        change.rows[FENCE_KEY] = fence.to_bytes(8)
        change.rows[STREAMS_KEY] = row.encode(view.fence)
        return row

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

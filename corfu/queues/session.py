"""The background tasks of a queue's worker: they read, claim jobs, and store the outcomes."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import aclosing
from functools import partial
from typing import TypeVar

from corfu.errors import ChangedError, CorfuError, UsageError
from corfu.groups.group_connection import GroupConnection
from corfu.groups.heartbeat import ThreadSafeEvent
from corfu.log_internals import LogInternals
from corfu.queues.change import QueueChange, share_slots
from corfu.queues.claims import DEAD_STREAM_PREFIX
from corfu.queues.context import WorkerContext, queue_group
from corfu.queues.delivery import JobDelivery
from corfu.queues.follower import QueueFollower
from corfu.queues.held_jobs import WorkerWrite
from corfu.queues.liveness import WorkerLiveness
from corfu.queues.membership import SlotAssignment
from corfu.queues.ranges import NO_WORKER, UNSET, slot_bits
from corfu.queues.reading import QueueReader
from corfu.queues.selection import Demand, JobSelection
from corfu.queues.state import WRITE_INTERVAL_S
from corfu.queues.table import until_available
from corfu.queues.window import RecordWindow
from corfu.runtime.event_loop import background_task
from corfu.stream_records import StreamRecord
from corfu.streams import Stream
from corfu.types import Offset, Position

T = TypeVar("T")

_CLOCK_CHECK_S = 1.0
"""A wait for a due time lasts at most this long, since the wall clock may jump."""


class QueueSession:
    """Serves a worker until it closes. Its log may be in another thread than the program's."""

    def __init__(
        self, context: WorkerContext, log: LogInternals, connection: GroupConnection
    ) -> None:
        options = context.options
        self._context = context
        self._log = log
        self._connection = connection
        self._changed, self._replied = ThreadSafeEvent(), ThreadSafeEvent()
        self._window_moved = ThreadSafeEvent()
        self._table = QueueFollower(
            log, options.name, options.on_lost, self._changed.set, options.streams
        )
        self._reader = QueueReader(log, options.name, options.streams, options.on_lost)
        self._delivery = JobDelivery(context)
        self._held = self._delivery.held
        self._liveness = WorkerLiveness(context.worker)
        self._window = RecordWindow()
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._reading: asyncio.Task[None] | None = None
        self._read_error: CorfuError | None = None
        """Why the window ends. The program gets it after the jobs before that."""
        self._assignment = SlotAssignment()
        """An assignment that is older than the view, which therefore has any reset before it."""
        self._written_until = Offset(0)
        self._written_at = -math.inf
        self._claiming_since: float | None = None
        self._isolating_since: float | None = None
        self._lease_number = 0
        """The lease under which the oldest write in doubt was planned."""
        self._conflicts = 0
        self._is_done = False

    async def run(self) -> None:
        """Serve until the worker has closed and stored everything. Raises the table's errors."""
        context = self._context
        context.buffer.wake = context.outcomes.wake = self._changed.notify
        context.membership.on_reply = self._replied.notify
        try:
            if context.options.dead is not None:
                await self._retrying(Stream(self._log, context.options.dead).create)
            await self._retrying(self._table.load)
            self._start(self._retrying(self._table.follow))
            self._start(self._table.checkpointer.run())
            self._start(self._watch_group())
            while not self._is_done:
                await self._retrying(self._step)
            await self._table.checkpointer.finish()
            # The last heartbeat must not hold back retention for the jobs of the last write.
            await self._retrying(partial(self._table.reach, self._written_until))
            self._move_window()
        finally:
            context.buffer.clear()
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _retrying(self, attempt: Callable[[], Awaitable[T]]) -> T:
        return await until_available(self._log, self._context.options.name, attempt)

    def _start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        def on_done(task: asyncio.Task[None]) -> None:
            del self._tasks[task]
            if not task.cancelled() and isinstance(error := task.exception(), Exception):
                self._context.buffer.fail(error)

        task = background_task(asyncio.get_running_loop(), work)
        self._tasks[task] = None
        task.add_done_callback(on_done)
        return task

    # Writes. There is one in flight (rule `queue-one-append`).

    async def _step(self) -> None:
        """Make the next write, or wait until one may be necessary."""
        await self._table.reach(self._written_until)
        self._changed.clear()
        try:
            if not await self._change_for_others():
                await self._write_or_wait()
        except ChangedError:
            # The view has the other write now. The pause spreads out the workers that have lost.
            share = min(self._conflicts, len(self._table.view.workers)) / 4
            self._conflicts += 1
            await asyncio.sleep(share * self._log.backend.new_backoff()())
        else:
            self._conflicts = 0

    async def _change_for_others(self) -> bool:
        """Share the assigned slots, or evict a dead worker. Return False if neither is due."""
        view, membership = self._table.view, self._context.membership
        if self._context.is_closing:
            return False
        # An older worker that claims the slots after this check conflicts with the transaction.
        change = share_slots(view, membership.leased_ranges(~view.shared), self._table.offset + 1)
        if change is None and (dead := self._liveness.next_dead(view)) is not None:
            eviction = QueueChange(view)
            eviction.evict(dead)
            change = eviction.build()
        if change is not None:
            self._written_until = await self._table.commit(change)
        return change is not None

    async def _write_or_wait(self) -> None:
        context, held, view = self._context, self._held, self._table.view
        # These two must be read before the outcomes that precede them.
        flushes, is_closing = len(context.flushes), context.is_closing
        if (committed := held.find_committed(view)) is not None:
            self._on_committed(committed)
        self._delivery.collect(view)
        if is_closing and (failed := self._delivery.release_all(view)) is not None:
            for record in (await self._reader.fetch([failed])).values():
                self._delivery.reject_for_exit(record)
            return
        self._move_window()
        write, now = self._delivery.plan(view), self._log.wall_time()
        is_overdue = bool(flushes) or context.now() >= self._written_at + WRITE_INTERVAL_S
        # Outcomes rarely conflict, so they do not wait for a claim that keeps failing.
        is_hurried = self._conflicts > 1 and is_overdue and bool(write.ended) and not write.passed
        if write.is_complete and not is_closing and not is_hurried:
            self._claim(write, now)
        write.change.delete_obsolete_rows()
        has_work = not write.is_empty or bool(held.in_doubt)
        has_work |= held.worker in view.workers if is_closing else self._is_row_outdated()
        # The last write deletes the worker's row, which shows whether letters were stored.
        is_last = is_closing and write.is_complete and not write.letters
        if is_due := has_work and (is_overdue or is_closing or self._is_urgent(write)):
            await self._commit(write, is_last=is_last)
        if write.is_complete:
            self._is_done = is_last
            for _ in range(flushes):
                context.flushes.popleft()()
        if not is_due and not self._is_done:
            await self._wait(now, has_work=has_work)

    def _is_row_outdated(self) -> bool:
        """Return True if the worker's row is wrong about whether it has slots, and that matters."""
        membership = self._context.membership
        if membership.keeps_slots:
            return not membership.assigned.slots
        return bool(self._held and membership.assigned.slots)

    def _is_urgent(self, write: WorkerWrite) -> bool:
        if write.claimed or write.batch or not write.is_complete or not write.change.room:
            return True
        has_more = self._held.releases or self._window.is_full
        return bool(has_more and self._context.buffer.waiters and not self._context.buffer)

    async def _commit(self, write: WorkerWrite, *, is_last: bool) -> None:
        context, letters, began = self._context, self._delivery.letters, self._context.now()
        has_slots = context.membership.keep_slots()
        number = self._held.begin(write, has_slots=has_slots, is_last=is_last)
        change, records = write.change.build(), letters.records(write.letters)
        dead_key = DEAD_STREAM_PREFIX + (context.options.dead or "").encode()
        if context.options.dead and (records or dead_key not in write.change.view.rows):
            change.rows.append((dead_key, b"1"))
        try:
            large = self._connection.allows_large
            self._written_until = await self._table.commit(change, records, large=large)
        except ChangedError:
            del self._held.in_doubt[number]
            raise
        except UsageError as refusal:
            # Any cause of the error other than the letters' size recurs in the next write.
            if not letters.omit_contents(write.letters, refusal):
                raise
            raise ChangedError("the dead letters were shortened") from refusal
        self._written_at = began
        if not has_slots:
            context.membership.release_slots()
        self._on_committed(write)

    async def _wait(self, planned_at: float, *, has_work: bool) -> None:
        buffer, now = self._context.buffer, self._context.now()
        left_s = math.inf
        if has_work or self._held:
            # An acknowledgement wakes nobody, because that would take longer than a short job.
            left_s = self._written_at + WRITE_INTERVAL_S - now
            left_s = left_s if has_work or left_s > 0 else WRITE_INTERVAL_S
        if buffer:
            left_s = min(left_s, buffer.deliver_until - now)
        elif buffer.waiters and (due := self._table.view.next_due(planned_at)) < math.inf:
            left_s = min(left_s, due - self._log.wall_time(), _CLOCK_CHECK_S)
        await self._changed.wait_at_most(max(left_s, 0.001))

    # Claims.

    def _claim(self, write: WorkerWrite, wall_time: float) -> None:
        context, buffer, now = self._context, self._context.buffer, self._context.now()
        if not self._held.in_doubt:
            self._lease_number = context.membership.lease_number
        is_empty = not (buffer or self._delivery.pending) and write.passed == self._held.batch
        waiting = len(buffer.waiters) if is_empty and self._may_claim() else 0
        prefetch = self._delivery.prefetch.count(now) if waiting and context.options.prefetch else 0
        since = now if self._isolating_since is None else self._isolating_since
        slots = context.membership.assigned.slots
        demand = Demand(wall_time, waiting, prefetch, self._delivery.tries, slots, now - since)
        selection = JobSelection(write, self._held, self._window, demand)
        selection.select()
        self._isolating_since = since if selection.has_suspects else None
        has_claims = bool(write.claimed or write.batch)
        self._claiming_since = (self._claiming_since or now) if has_claims else None
        if waiting:
            buffer.expects_jobs = has_claims or self._window.is_full
            if self._read_error is not None and write.is_empty:
                buffer.fail(self._read_error)

    def _may_claim(self) -> bool:
        membership, view = self._context.membership, self._table.view
        served = view.shared | slot_bits(each for each in view.ranges if each.worker != NO_WORKER)
        # Only this worker can share the slots that it is about to get, so no job may block it yet.
        must_share = membership.target & ~served and not view.spans[1:]
        return not must_share and self._context.now() < membership.lease_until(self._lease_number)

    def _on_committed(self, write: WorkerWrite) -> None:
        delivery, now, lease = self._delivery, self._context.now(), self._lease_number
        delivery.on_committed(write)
        if delivery.pending is not write:
            return
        delivery.prefetch.on_claimed(now - (self._claiming_since or now), now)
        self._claiming_since = None
        parked = [each.position for each in write.claimed if each.record is None]
        found = {at: each for at in parked if (each := self._window.recent(at, now)) is not None}

        def deliver(fetched: dict[Position, StreamRecord]) -> None:
            if delivery.pending is write:
                delivery.deliver(found | fetched, self._context.membership.lease_until(lease))
                self._changed.set()

        async def fetch() -> None:
            deliver(await self._reader.fetch([each for each in parked if each not in found]))

        if len(found) < len(parked):
            self._start(fetch())
        else:
            deliver({})

    # The streams and the group.

    def _move_window(self) -> None:
        view, membership = self._table.view, self._context.membership
        if (start := view.first_unclaimed) == UNSET:
            return
        if not self._window.move_to(start):
            if self._reading is not None:
                self._reading.cancel()
            self._window, self._read_error = RecordWindow(start), None
            self._reading = self._start(self._read(self._window))
        self._window_moved.set()
        has_backlog = view.spans[1:] or self._window.indexes(start, UNSET)
        cursor = view.spans[0].start if has_backlog else max(start, self._window.reached)
        slots, fence = self._assignment
        membership.report(
            SlotAssignment(slots & view.shared, fence), min(cursor, view.first_parked)
        )

    async def _read(self, window: RecordWindow) -> None:
        batches = self._reader.follow(window.start, self._context.membership.cursor)
        try:
            async with aclosing(batches):
                async for batch in batches:
                    window.add(batch.records, batch.reached, self._context.now())
                    self._changed.set()
                    while window.is_full:
                        await self._window_moved.wait_and_clear()
        except CorfuError as error:
            self._read_error = error
            self._changed.set()

    async def _watch_group(self) -> None:
        """After each heartbeat, look for dead workers if that is necessary."""
        context, membership, liveness = self._context, self._context.membership, self._liveness
        group = queue_group(context.options.name)
        held = UNSET
        while True:
            self._changed.set()
            # An older worker, or a replay that was interrupted, may have left a job without a hold.
            if (first := self._table.view.first_parked) < membership.cursor and first != held:
                await self._retrying(partial(self._hold_jobs, group, held := first))
            assigned = membership.assigned
            if is_new := assigned != self._assignment:
                await self._retrying(self._table.catch_up)
                self._assignment = assigned
            if is_new or liveness.must_poll(self._table.view, assigned.slots):
                rows = liveness.others(self._table.view)
                expired = context.now() - membership.lease_s
                ask = partial(self._list_members, group)
                members = await self._retrying(ask) if rows else frozenset()
                liveness.on_members(rows, members, context.now(), expired)
                self._changed.set()
            await self._replied.wait_and_clear()

    async def _hold_jobs(self, group: str, start: Position) -> None:
        await self._log.backend.hold_jobs(group, start, self._log.deadline(None))

    async def _list_members(self, group: str) -> frozenset[int]:
        return await self._connection.list_members(group, self._log.deadline(None))

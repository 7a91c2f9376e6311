"""A group member's assignment: its hash slots, their queued records and their cursors.

It has three kinds of callers, each possibly on its own thread: the heartbeat loop (`heartbeat`,
`handle_reply`), two readers (`put`), and the workers that process records (`take`, `release`).
There is no I/O: the clock and the lock are passed in, and callers are woken by callbacks.

Concurrent workers take records from a queue per slot. A single worker needs no such queues, because
log order is also the order of each slot. It takes a reader's batch through a `BatchIterator`, and
does not call the assignment for each record. Any call that depends on the worker's progress first
ends the batch, which turns its current record into an ordinary record in progress.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from heapq import heapify, heappop, heappush
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct, field

from corfu.formats.labels import slot_of
from corfu.groups.batch_iterator import BatchIterator, with_fence
from corfu.groups.isolation import Isolation, SlotPosition
from corfu.groups.reader_state import ORIGIN, ReaderState, ReadPlan, no_op, record_bytes
from corfu.messages import (
    GROUP_SLOTS,
    IN_PROGRESS_MAX,
    GroupHeartbeatReply,
    GroupMapping,
    InProgressRecord,
    RangeCursor,
    purge_version_of,
)
from corfu.stream_records import RecordSequence, StreamRecord
from corfu.types import Position, Range

BATCH_S = 0.001
"""A worker takes records from one batch for at most this long before it calls `take` again.

This bounds the error in the age of a record in progress, and makes the two readers take turns.
"""

STUCK_S = 1.0
"""A slot is stuck, and no longer holds back the others, after this long on one record."""

_KEPT_BYTES = 32 << 10
"""Bytes of its queue that a stuck slot keeps when memory is short. The rest is reread."""

_NEAR_OFFSETS = 64
"""Slots whose cursors are at most this far apart start on the same reader."""


class _Slot(Struct, eq=False):
    """State of one hash slot, from its assignment or reset until it is released."""

    number: int
    done: Position
    """No record from here on is processed. A lower cursor would redeliver a record."""
    read: Position
    """All records below are queued or processed. The slot's reader may be further ahead."""
    queue: deque[tuple[StreamRecord, ReaderState, int]] = field(default_factory=deque)
    """Records with their reader and size. A record stays queued until it is processed."""
    reader: ReaderState | None = None
    lagging: bool = False
    """Whether the slot has a backlog that the other slots do not have."""
    paused: bool = False
    """Whether reading is paused until the slot's queue is empty."""
    closed: bool = False
    """Whether the slot is being released and delivers no more records."""
    late: RangeCursor | None = None
    """After a timeout has taken the slot: its cursor once the records in progress are done."""

    @property
    def reached(self) -> Position:
        return self.read if self.reader is None else max(self.read, self.reader.reached)

    @property
    def cursor(self) -> Position:
        return self.queue[0][0].position if self.queue else self.reached

    def truncate(self, keep: int) -> None:
        """Detach from the reader and drop all but the first `keep` queued records."""
        self.read, self.reader = self.reached, None
        while len(self.queue) > keep:
            record, reader, size = self.queue.pop()
            self.read = record.position
            reader.queued_bytes -= size


class _SlotRange(NamedTuple):
    """Adjacent slots of one reader, which a heartbeat reports under one cursor."""

    slots: list[_Slot]
    lowest: _Slot
    """The slot with the lowest `read`."""

    @property
    def cursor(self) -> Position:
        return min([self.lowest.reached, *[slot.cursor for slot in self.slots if slot.queue]])


class AssignmentChange(NamedTuple):
    """Slots gained and lost that have not yet been reported to the program."""

    gained: dict[int, _Slot]
    lost: frozenset[int]


class WorkerState(Struct, eq=False):
    """The record or assignment change that one worker is processing, and its callbacks."""

    wake: Callable[[], None]
    """Called when work may be available after `take` returned None."""
    skipped: Callable[[], None]
    """Called when the worker's record is stuck and the group has moved past it."""
    iterator: BatchIterator | None = None
    """Set if no other worker takes records at the same time."""
    batch_of: ReaderState | None = None
    """The reader whose oldest pending batch the iterator is delivering."""
    slot: _Slot | None = None
    position: Position = ORIGIN
    since: float = 0.0
    crashes: int = 0
    """How many members have crashed on the worker's record."""
    change: AssignmentChange | None = None
    count: int = 1
    """How many of the slot's first records are in progress. Only `take_batch` gives several."""
    parts: list[WorkerState] = field(default_factory=list)
    """The other slots of a batch from `take_batch`."""
    pending: tuple[tuple[ReaderState, int], ...] = ()
    """How many of each reader's first pending records are in a batch from `take_batch`."""
    is_stale: bool = False
    """Whether the slot's records in progress were read before a purge."""

    @property
    def is_idle(self) -> bool:
        """Whether the worker has no batch, record or change."""
        # Another thread that ends the batch sets `slot` before it clears `batch_of`.
        return self.batch_of is None and self.slot is None and self.change is None

    @property
    def must_detach(self) -> bool:
        """Whether the slot must drop its queue and leave its reader once the worker is cleared."""
        slot = self.slot
        assert slot is not None
        return slot.closed or self.is_stale or (slot.paused and not slot.queue)


class HeartbeatPayload(NamedTuple):
    """The member's state that is sent in a `GroupHeartbeat`.

    Attributes:
        is_isolated: Whether the message is an `IsolatedHeartbeat`.
        is_idle: Whether the next heartbeat may follow later than the leader asks.
    """

    cursors: tuple[RangeCursor, ...]
    released: tuple[RangeCursor, ...]
    in_progress: tuple[InProgressRecord, ...]
    leaving: bool
    is_isolated: bool = False
    is_idle: bool = False


class Assignment:
    """The hash slots of one group member. All public methods are thread-safe."""

    def __init__(
        self,
        now: Callable[[], float],
        lock: AbstractContextManager[object],
        *,
        reports_changes: bool,
    ) -> None:
        """Create an assignment without slots.

        Args:
            now: Clock for the lease. It must keep running during system suspend.
            lock: Protects the state from concurrent threads.
            reports_changes: Whether each `AssignmentChange` must be reported to the program before
                it takes effect.
        """
        self.now = now
        self.front, self.catch_up = ReaderState(), ReaderState()
        self.wake_heartbeat: Callable[[], None] = no_op
        self.wake_readers: Callable[[], None] = no_op
        self.slots: frozenset[int] = frozenset()
        """The slots whose records may be in progress."""
        self.mapping = GroupMapping()
        self._lock = lock
        self._isolation = Isolation()
        self._lowest_cursor = ORIGIN
        self._empty: Range | None = None
        self._heartbeats = self._answered = 0
        """The number of heartbeats sent, and which of them was answered last."""
        self._reports_changes = reports_changes
        self._slots: dict[int, _Slot] = {}
        self._fences = [0] * GROUP_SLOTS
        """For each slot, the highest fence under which this member has owned it."""
        self._lease_until = -math.inf
        self._purge_version = 0
        self._leaving = False
        self._busy: dict[int, WorkerState] = {}
        self._idle: dict[WorkerState, None] = {}
        self._ready: tuple[list[tuple[Position, int]], ...] = ([], [])
        """Two heaps of slots whose first record is deliverable: up to date, and lagging."""
        self._lagging_turn = False
        self._reported: dict[int, _Slot] = {}
        self._change: AssignmentChange | None = None
        self._reporting_worker: WorkerState | None = None
        self._reported_free: set[int] = set()
        self._closed: set[int] = set()
        self._late: dict[int, RangeCursor] = {}
        """The unreported cursors of the slots that a timeout has taken (`late-done-counts`)."""
        self._ranges: list[_SlotRange] | None = None
        """The ranges of the latest heartbeat, unless they may have changed since."""
        self._ownership: object = None
        """The slots, fences and target of the latest reply."""
        self._batch_worker: WorkerState | None = None
        self._is_serial = False
        """Whether a key may be in several slots, so that records are delivered one at a time."""

    # Methods for the heartbeat loop.

    def heartbeat(self) -> HeartbeatPayload:
        """Return the payload of the next heartbeat."""
        with self._lock:
            self._end_batch()
            now = self.now()
            oldest = sorted(self._busy.items(), key=lambda each: each[1].since)[:IN_PROGRESS_MAX]
            stuck = {number for number, worker in oldest if now - worker.since >= STUCK_S}
            free = self._reported_free = self._free()
            in_progress = [
                InProgressRecord(n, worker.position, int((now - worker.since) * 1e3))
                for n, worker in oldest
            ]
            if (isolated := self._isolation.on_heartbeat(now)) and not in_progress:
                in_progress.append(InProgressRecord(*isolated, 0))
            self._heartbeats += 1
            released = self._released_ranges(self._slots[number] for number in sorted(free))
            if self._late and not released:
                released, self._late = _merged(sorted(self._late.values())), {}
            return HeartbeatPayload(
                self._cursor_ranges(free, stuck),
                released,
                tuple(in_progress),
                self._leaving,
                isolated is not None,
            )

    def handle_reply(self, reply: GroupHeartbeatReply, sent: float) -> None:
        """Apply the reply to the latest heartbeat, which was first sent at time `sent`."""
        with self._lock:
            self._end_batch()
            expired_fences = self._fences.copy() if self.now() >= self._lease_until else None
            # The leader starts its timeout on receiving the heartbeat, which is after `sent`.
            self._lease_until = sent + reply.lease_ms / 1e3
            self._apply_to_all_slots(reply)
            self._apply_purge_version(purge_version_of(reply))
            ownership = reply.target, [(run.first, run.end, run.fence) for run in reply.ranges]
            if ownership == self._ownership and not self._has_stuck_record():
                self.front.wake()
                self.catch_up.wake()
                self._wake_workers(len(self._idle))
                return
            self._ownership = ownership
            self._update_done()
            before, self._slots = self._slots, {}
            wanted = range(0) if self._leaving else range(*reply.target)
            for run in reply.ranges:
                for number in range(run.first, min(run.end, GROUP_SLOTS)):
                    if run.fence > self._fences[number]:
                        self._fences[number] = run.fence
                        slot = _Slot(number, run.cursor, run.cursor)
                        self._reported_free.discard(number)
                    elif number in before:
                        slot = before.pop(number)
                    else:
                        # A heartbeat that releases the slot under this fence may still be in
                        # flight.
                        slot = _Slot(number, run.cursor, run.cursor, closed=True)
                    self._slots[number] = slot
                    if number not in wanted:
                        self._close(slot)
            for slot in before.values():
                if expired_fences is not None:
                    self._keep_late_cursor(slot, expired_fences[slot.number])
                slot.closed = True
                slot.truncate(0)
            self._handle_stuck()
            self._recompute()

    def leave(self, *, reports_changes: bool = True) -> None:
        """Release all slots permanently, each once its record in progress is finished.

        If `reports_changes` is false, do not wait until the program has been told of their loss.
        """
        with self._lock:
            if self._leaving and reports_changes:
                return
            self._leaving = True
            self._update_done()
            if not reports_changes:
                self._reports_changes = False
                self._reported.clear()
            for slot in self._slots.values():
                self._close(slot)
            self._recompute()
            self.wake_heartbeat()

    # Methods for the readers.

    def request_reply(self) -> int:
        """Have a heartbeat sent now, and return its number for `is_answered`."""
        with self._lock:
            self.wake_heartbeat()
            return self._heartbeats + 1

    def is_answered(self, number: int) -> bool:
        """Return True once this heartbeat or a later one is answered. A reply wakes the readers."""
        return self._answered >= number

    def next_possible(self, position: Position) -> Position:
        """Return the first position from `position` on that may have a record to deliver."""
        with self._lock:
            position = max(position, self._lowest_cursor)
            if self._empty is not None and self._empty.start <= position.offset < self._empty.end:
                return Position(self._empty.end, 0)
            return position

    def put(
        self,
        reader: ReaderState,
        reading: ReadPlan,
        batches: Iterable[RecordSequence],
        reached: Position,
    ) -> None:
        """Add batches, which complete all records of `reading` below position `reached`."""
        with self._lock:
            if reader.reading is not reading:
                return
            if (barrier := reading.mapping.barrier) is not None:
                batches = [[each for each in batch if each.position < barrier] for batch in batches]
                reached = min(reached, barrier)
            if reading.mapping.is_leaving_stored and not self._is_serial:
                batches = list(batches)
                self._is_serial = any(map(_has_foreign_slot, itertools.chain(*batches)))
            if reader.received < reader.highest_start:
                batches = [self._unread(batch, reader) for batch in batches]
            reader.add(batches, reached)
            if self.catch_up.reading is not None and self.catch_up.received >= self.front.received:
                self._enqueue_pending()
                self._recompute()
            if any(worker.iterator is None for worker in self._idle):
                self._enqueue_pending()
            self._wake_workers(len(self._idle) if reader.pending else sum(map(len, self._ready)))

    def fail(self, reader: ReaderState, reading: ReadPlan, error: Exception) -> None:
        """Record that a reader has stopped with an error."""
        with self._lock:
            if reader.reading is reading:
                reader.error = error
                self._wake_workers(len(self._idle))

    # Methods for the workers.

    def new_iterator(
        self, kind: type[BatchIterator], wait: Callable[[], StreamRecord] | None = None
    ) -> BatchIterator:
        """Return an iterator for `WorkerState`, of the fast path's class or its fallback."""
        return kind(self.now, self._fences, wait)

    def take(self, worker: WorkerState) -> StreamRecord | BatchIterator | AssignmentChange | None:
        """Give an idle worker its next record, batch or change, or return None and wake it later.

        Raises a reader's error once all records read before it are processed.
        """
        with self._lock:
            self._end_batch()
            if self._change is not None and self._reporting_worker is None:
                worker.change, self._reporting_worker = self._change, worker
                return worker.change
            now = self.now()
            for reader in (self.front, self.catch_up):
                # After a long suspend, a member may fail to read records that others have long
                # since processed, so errors count only while the lease is valid.
                if reader.error is not None and not reader.queued_bytes and now < self._lease_until:
                    raise reader.error
            # Alternate, so that an inherited backlog does not starve the member's other keys.
            turn = self._lagging_turn = not self._lagging_turn
            readers = (self.catch_up, self.front) if turn else (self.front, self.catch_up)
            if worker.iterator is None or self._isolation.is_active:
                self._enqueue_pending()
            elif self._busy or self._change is not None or self._ready[0] or self._ready[1]:
                # Add no more records than are taken, so that the slots' queues become empty.
                self._enqueue_for_turn(readers[0], self._ready[turn])
            elif now < self._lease_until and (readers[0].pending or readers[1].pending):
                return self._start_batch(worker, readers[not readers[0].pending], now)
            return self._take_record(worker, self._ready[turn] or self._ready[not turn], now)

    def expire_batch(self) -> None:
        """Make the worker of a batch call `take` before its next record. This takes no lock."""
        if (worker := self._batch_worker) is not None and worker.iterator is not None:
            worker.iterator.expire()

    def has_record(self, worker: WorkerState) -> bool:
        """Return True if the worker has a record that the group has not skipped."""
        with self._lock:
            self._end_batch()
            return worker.slot is not None

    def isolate_suspects(self, *, enabled: bool) -> None:
        """Set whether records that may have crashed other members are delivered in isolation."""
        with self._lock:
            self._end_batch()
            self._isolation.is_enabled = enabled
            self._isolate(None)

    def may_retry(self, worker: WorkerState) -> bool:
        """Return True if the worker's current record may be delivered again."""
        with self._lock:
            self._end_batch()
            return (
                worker.slot is not None
                and not (worker.slot.closed or worker.is_stale)
                and self.now() < self._lease_until
            )

    def may_be_erased(self, worker: WorkerState) -> bool:
        """Return True if a purge may have ended since the worker's records were read."""
        with self._lock:
            self._end_batch()
            is_stale = any(each.is_stale for each in (worker, *worker.parts))
            return is_stale or self.now() >= self._lease_until

    def release(self, worker: WorkerState) -> None:
        """Mark the worker's current record or change, if any, as processed."""
        with self._lock:
            self._end_batch(is_done=worker is self._batch_worker)
            if worker.change is not None and self._reports_changes:
                for number in worker.change.lost:
                    self._reported.pop(number, None)
                self._reported.update(worker.change.gained)
            slot = worker.slot
            # If the slot was lost or reset meanwhile, its queue is empty and no cursor moves.
            if slot is not None and slot.queue:
                _, reader, size = slot.queue.popleft()
                slot.done = position_after(worker.position)
                reader.free(size)
            elif slot is not None and slot.late is not None:
                self._report_late(slot.late)
            worker.is_stale = False
            self._clear_worker(worker)

    def give_back(self, worker: WorkerState) -> None:
        """Return the worker's record or change unprocessed, to be delivered again."""
        with self._lock:
            self._end_batch()
            self._clear_worker(worker)
            self._wake_workers(len(self._idle))

    def cursor(self, number: int) -> Position | None:
        """Return the position below which a slot is processed, or None if it is not owned."""
        with self._lock:
            self._end_batch()
            slot = (
                self._gaining().get(number) or self._reported.get(number) or self._slots.get(number)
            )
            return None if slot is None else slot.cursor

    @property
    def has_lease(self) -> bool:
        """Whether the lease is valid. This takes no lock."""
        return self.now() < self._lease_until

    @property
    def has_work_in_progress(self) -> bool:
        """Whether a worker is processing a record or an assignment change."""
        return bool(self._busy or self._batch_worker or self._reporting_worker)

    # Helpers, called with the lock held.

    def _apply_to_all_slots(self, reply: GroupHeartbeatReply) -> None:
        """Apply the parts of a reply that concern all slots."""
        self._answered = self._heartbeats
        cursors = (run.cursor for run in reply.ranges)
        self._lowest_cursor = min(cursors, default=ORIGIN)
        # The mapping changes only together with the fences of all slots.
        self.mapping, self._empty = reply.mapping, reply.empty
        self._isolation.on_reply(reply.suspects)
        self._is_serial &= self.mapping.is_leaving_stored

    def _apply_purge_version(self, version: int) -> None:
        """After a purge, read all records again that are not in progress."""
        if version == self._purge_version:
            return
        self._purge_version = version
        self._update_done()
        for worker in self._busy.values():
            worker.is_stale = True
        for slot in self._slots.values():
            self._drop_waiting(slot)
            slot.paused &= bool(slot.queue)
        self._recompute()

    def _keep_late_cursor(self, slot: _Slot, fence: int) -> None:
        cursor = RangeCursor(slot.number, slot.number + 1, fence, slot.cursor)
        self._report_late(cursor)
        if (worker := self._busy.get(slot.number)) is not None and worker.slot is slot:
            last = slot.queue[worker.count - 1][0]
            slot.late = cursor._replace(cursor=position_after(last.position))

    def _report_late(self, cursor: RangeCursor) -> None:
        if not self._late:
            self.wake_heartbeat()
        self._late[cursor.first] = cursor

    def _unread(self, batch: RecordSequence, reader: ReaderState) -> RecordSequence:
        """Return a batch without the records that their slots have read before."""
        if not batch or batch[0].position >= reader.highest_start:
            return batch
        return [each for each in batch if each.position >= self._slots[each.slot].read]

    def _start_batch(self, worker: WorkerState, reader: ReaderState, now: float) -> BatchIterator:
        """Give a worker a reader's oldest batch. No slot may have a queued record."""
        assert worker.iterator is not None
        self._batch_worker, worker.batch_of = worker, reader
        worker.since, worker.crashes = now, 0
        batch = reader.pending[0]
        worker.iterator.start(batch.records, batch.first, min(now + BATCH_S, self._lease_until))
        return worker.iterator

    def _end_batch(self, *, is_done: bool = False) -> None:
        """Stop the batch in progress. Unless `is_done`, its last record remains in progress."""
        worker, self._batch_worker = self._batch_worker, None
        if worker is not None:
            self._stop_batch(worker, is_done=is_done)

    def _stop_batch(self, worker: WorkerState, *, is_done: bool) -> None:
        reader = worker.batch_of
        assert reader is not None
        assert worker.iterator is not None
        batch, end = reader.pending[0], worker.iterator.stop()
        if end > batch.first:
            record = batch.records[end - 1]
            reader.done = position_after(record.position) if is_done else record.position
            if not is_done:
                worker.slot, worker.position = self._slots[record.slot], record.position
                self._busy[record.slot] = worker
                self._enqueue(record, reader)
            reader.advance(end)
        worker.batch_of = None

    def _enqueue(self, record: StreamRecord, reader: ReaderState) -> None:
        slot, size = self._slots[record.slot], record_bytes(record)
        reader.queued_bytes += size
        slot.queue.append((record, reader, size))
        if len(slot.queue) == 1 and self._may_deliver(slot):
            heappush(self._ready[slot.lagging], (record.position, slot.number))

    def _enqueue_for_turn(self, reader: ReaderState, ready: list[tuple[Position, int]]) -> None:
        """Queue a reader's next record if it has none ready, or all records if no slot is ready."""
        if not ready and reader.pending:
            batch = reader.pending[0]
            self._enqueue(batch.records[batch.first], reader)
            reader.advance(batch.first + 1)
        if not (self._ready[0] or self._ready[1]):
            self._enqueue_pending()

    def _enqueue_pending(self) -> None:
        """Move all pending records to their slots' queues."""
        self._end_batch()
        for reader in (self.front, self.catch_up):
            while reader.pending:
                batch = reader.pending[0]
                for record in itertools.islice(batch.records, batch.first, None):
                    self._enqueue(record, reader)
                reader.advance(len(batch.records))

    def _update_done(self) -> None:
        """Apply the progress of batches to the slots. Call this before a slot leaves its reader."""
        self._end_batch()
        for reader in (self.front, self.catch_up):
            done, reader.done = reader.done, None
            if done is not None:
                # This is an upper bound for each slot, and is not above any of their cursors.
                for slot in self._slots.values():
                    if slot.reader is reader and slot.done < done:
                        slot.done = done

    def _take_record(
        self, worker: WorkerState, ready: list[tuple[Position, int]], now: float
    ) -> StreamRecord | None:
        if self._isolation.is_enabled or self._isolation.blocks_others:
            ready = self._ready_in_isolation(ready, now)
        if not ready or now >= self._lease_until or (self._is_serial and self._busy):
            self._idle[worker] = None
            return None
        worker.position, number = heappop(ready)
        slot = worker.slot = self._slots[number]
        worker.since, worker.crashes = now, self._isolation.crashes(worker.position)
        self._busy[number] = worker
        return with_fence(slot.queue[0][0], self._fences)

    def _ready_in_isolation(
        self, ready: list[tuple[Position, int]], now: float
    ) -> list[tuple[Position, int]]:
        """Return the heap from which a record may be taken, or [] if the worker must wait."""
        isolation = self._isolation
        if isolation.wanted is not None and self._busy:
            return []
        for heap in self._ready:
            if heap and isolation.is_suspect(heap[0][1], heap[0][0], now):
                if self._busy:
                    return []
                self._isolate(SlotPosition(heap[0][1], heap[0][0]))
                return heap if isolation.confirmed == isolation.wanted else []
        self._isolate(None)
        return [] if isolation.blocks_others else ready

    def _isolate(self, record: SlotPosition | None) -> None:
        if record != self._isolation.wanted:
            self._isolation.wanted = record
            self.wake_heartbeat()

    def _clear_worker(self, worker: WorkerState) -> None:
        slot = worker.slot
        if slot is not None:
            self._busy.pop(slot.number, None)
            if self._isolation.wanted is not None:
                self._isolate(None)
            must_detach = worker.must_detach
            worker.slot, worker.is_stale = None, False
            if must_detach:
                slot.paused = False
                slot.truncate(0)
                self._recompute()
            elif slot.queue:
                heappush(self._ready[slot.lagging], (slot.queue[0][0].position, slot.number))
            elif slot.reader is self.front:
                slot.lagging = False
        elif worker.change is not None:
            worker.change = self._reporting_worker = None
            self._recompute()

    def _close(self, slot: _Slot) -> None:
        slot.closed = True
        self._drop_waiting(slot)

    def _drop_waiting(self, slot: _Slot) -> None:
        """Detach a slot from its reader, and keep only its records in progress."""
        worker = self._busy.get(slot.number)
        slot.truncate(worker.count if worker is not None and worker.slot is slot else 0)

    def _may_deliver(self, slot: _Slot) -> bool:
        reported = not self._reports_changes or self._reported.get(slot.number) is slot
        return reported and slot.number not in self._busy

    def _free(self) -> set[int]:
        """Return the slots that can be given to another member immediately."""
        return self._closed.difference(self._busy, self._reported, self._gaining())

    def _gaining(self) -> dict[int, _Slot]:
        """Return the gained slots that are being reported to the program right now."""
        worker = self._reporting_worker
        return {} if worker is None or worker.change is None else worker.change.gained

    def _wake_workers(self, count: int) -> None:
        for _ in range(min(count, len(self._idle))):
            self._idle.popitem()[0].wake()

    def _has_stuck_record(self) -> bool:
        now = self.now()
        return any(now - worker.since >= STUCK_S for worker in self._busy.values())

    def _handle_stuck(self) -> None:
        """Abandon stuck records that the group skipped, and shrink the queues of stuck slots."""
        now = self.now()
        full = [reader for reader in (self.front, self.catch_up) if reader.is_full]
        may_pause = bool(self._idle) and not self.mapping.is_leaving_stored
        for number, worker in list(self._busy.items()):
            slot = self._slots.get(number)
            if slot is None or now - worker.since < STUCK_S:
                continue
            if worker.position < slot.done:
                del self._busy[number]
                worker.slot, worker.is_stale = None, False
                worker.skipped()
            elif may_pause and any(reader in full for _, reader, _ in slot.queue):
                sums = itertools.accumulate(size for _, _, size in slot.queue)
                keep = max(worker.count, 1 + sum(total <= _KEPT_BYTES for total in sums))
                if keep < len(slot.queue):
                    slot.paused = True
                    slot.truncate(keep)

    def _recompute(self) -> None:
        """Recompute all state that depends on the set of slots, and wake the affected callers."""
        self._update_done()
        owned = {number: slot for number, slot in self._slots.items() if not slot.closed}
        self._closed, self._ranges = self._slots.keys() - owned.keys(), None
        self.slots = frozenset(owned).union(self._busy)
        self._assign_readers([slot for slot in owned.values() if not slot.paused])
        self._ready = ([], [])
        for number, slot in owned.items():
            if slot.queue and self._may_deliver(slot):
                self._ready[slot.lagging].append((slot.cursor, number))
        for ready in self._ready:
            heapify(ready)
        self._change = self._unreported_change(owned) if self._reports_changes else None
        self._wake_workers(len(self._idle))
        if self._free() - self._reported_free:
            self.wake_heartbeat()

    def _unreported_change(self, owned: dict[int, _Slot]) -> AssignmentChange | None:
        reported, busy = self._reported, self._busy
        lost = frozenset(n for n, slot in reported.items() if slot.closed and n not in busy)
        gained = {
            n: slot for n, slot in owned.items() if reported.get(n) is not slot and n not in busy
        }
        return AssignmentChange(gained, lost) if gained or lost else None

    def _assign_readers(self, slots: list[_Slot]) -> None:
        """Give each slot to one of the readers. The front reader never rewinds for a new slot."""
        for slot in slots:
            slot.read = slot.reached
        positions = sorted({slot.read for slot in slots})
        boundary = self.front.reached
        if positions and self.mapping.is_leaving_stored:
            # Rule `one-owner-below-barrier`: one reader keeps all slots in log order.
            boundary = positions[0]
        elif positions and not (
            positions[0] < boundary and any(s.reader is self.front for s in slots)
        ):
            boundary = positions[0]
            if any(slot.reader is None for slot in slots):
                gaps = [
                    (high.offset - low.offset, high) for low, high in itertools.pairwise(positions)
                ]
                if gaps and max(gaps)[0] > _NEAR_OFFSETS:
                    boundary = max(gaps)[1]
        self._assign(self.front, [slot for slot in slots if slot.read >= boundary])
        self._assign(self.catch_up, [slot for slot in slots if slot.read < boundary])

    def _assign(self, reader: ReaderState, slots: list[_Slot]) -> None:
        reader.wake()
        had = 0 if reader.reading is None else len(reader.reading.slots)
        if len(slots) == had and all(slot.reader is reader for slot in slots):
            return
        reader.reading = reader.error = None
        # Reading these records again costs less than sorting them into the slots' queues.
        reader.discard_pending()
        if slots:
            reader.reached = reader.received = min(slot.read for slot in slots)
            reader.highest_start = max(slot.read for slot in slots)
            numbers = frozenset(slot.number for slot in slots)
            reader.reading = ReadPlan(reader.reached, numbers, self.mapping)
        for slot in slots:
            slot.reader = reader
            slot.lagging = reader is self.catch_up or (slot.lagging and bool(slot.queue))
        self.wake_readers()

    def _cursor_ranges(self, free: set[int], stuck: set[int]) -> tuple[RangeCursor, ...]:
        """Return cursor ranges, merging adjacent slots of one reader under their top fence."""
        ranges = self._ranges
        if ranges is None or free or stuck:
            ranges = _slot_ranges(
                [self._slots[n] for n in sorted(self._slots.keys() - free)], stuck
            )
            self._ranges = None if free or stuck else ranges
        runs: list[RangeCursor] = []
        for run in ranges:
            first, end = run.slots[0].number, run.slots[-1].number + 1
            # All these fences came in one reply, so any later assignment has a higher one.
            fence = max(self._fences[first:end])
            self._fences[first:end] = [fence] * (end - first)
            runs.append(RangeCursor(first, end, fence, run.cursor))
        return tuple(runs)

    def _released_ranges(self, slots: Iterable[_Slot]) -> tuple[RangeCursor, ...]:
        """Return exact ranges: all records below each cursor are processed, and none above."""
        runs: list[RangeCursor] = []
        done = ORIGIN
        for slot in slots:
            number, fence = slot.number, self._fences[slot.number]
            if runs and (runs[-1].end, runs[-1].fence) == (number, fence):
                done, cursor = max(done, slot.done), min(runs[-1].cursor, slot.cursor)
                if done <= cursor:
                    runs[-1] = RangeCursor(runs[-1].first, number + 1, fence, cursor)
                    continue
            done = slot.done
            runs.append(RangeCursor(number, number + 1, fence, slot.cursor))
        return tuple(runs)


def _slot_ranges(slots: list[_Slot], stuck: set[int]) -> list[_SlotRange]:
    """Group sorted slots into ranges. Stuck slots are kept apart, to hold back no other cursor."""
    groups = itertools.groupby(
        enumerate(slots), lambda at: (at[1].number - at[0], at[1].reader, at[1].number in stuck)
    )
    runs = ([slot for _, slot in neighbours] for _, neighbours in groups)
    return [_SlotRange(run, min(run, key=attrgetter("read"))) for run in runs]


def _merged(ranges: list[RangeCursor]) -> tuple[RangeCursor, ...]:
    merged: list[RangeCursor] = []
    for each in ranges:
        extends = merged and merged[-1][1:] == (each.first, each.fence, each.cursor)
        merged.append(each._replace(first=merged.pop().first) if extends else each)
    return tuple(merged)


def _has_foreign_slot(record: StreamRecord) -> bool:
    """Return True if a record's stored slot is not the native hash of its key."""
    return record.key is not None and record.slot != slot_of(record.key)


def position_after(position: Position) -> Position:
    """Return the lowest position that is above `position`."""
    return Position(position.offset, position.index + 1)

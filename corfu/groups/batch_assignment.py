"""An `Assignment` that also delivers batches, whose records are all in progress at once. No I/O.

A batch takes the records in the slots' queues first, and then the readers' pending records. These
stay pending while the batch is in progress, so no cursor passes them, and nothing is done for each
record. Any call that depends on the records in progress first moves them to their slots' queues.
Each slot of the batch is then busy, and has a `WorkerState` that counts its records.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from heapq import heapify, heappop, heapreplace

from corfu.groups.assignment import Assignment, AssignmentChange, WorkerState, position_after
from corfu.groups.member_batch import MemberBatch, RecordRange
from corfu.stream_records import StreamRecord


class BatchAssignment(Assignment):
    """The hash slots of a member whose only worker may take batches. Methods are thread-safe."""

    def take_batch(
        self, worker: WorkerState, size: int, *, partial: bool
    ) -> Sequence[StreamRecord] | AssignmentChange | None:
        """Like `take`, for up to `size` records.

        Unless `partial`, the result is an empty list while fewer records are available and more may
        arrive. It is None if no record is available. In both cases the worker is woken later.
        """
        with self._lock:
            self._end_batch()
            if self._change is not None and self._reporting_worker is None:
                worker.change, self._reporting_worker = self._change, worker
                return worker.change
            now, readers = self.now(), (self.front, self.catch_up)
            for reader in readers:
                if reader.error is not None and not reader.queued_bytes and now < self._lease_until:
                    raise reader.error
            if self._busy or self._change is not None or self._isolation.is_active:
                self._enqueue_pending()
            available = self._available(now) if size else 0
            if available and self._must_isolate(now):
                record = self._take_record(worker, self._ready[0] or self._ready[1], now)
                return None if record is None else [record]
            may_grow = not any(reader.is_full or reader.error for reader in readers)
            if not available or (available < size and may_grow and not partial):
                self._idle[worker] = None
                return [] if available else None
            worker.since = now
            queued = self._take_queued(worker, size, now)
            ranges = [RecordRange(queued, 0, len(queued))] if queued else []
            ranges += self._take_pending(worker, size - len(queued))
            # A suspect record is always queued.
            worker.crashes = self._isolation.crashes(queued[0].position) if queued else 0
            return MemberBatch(ranges, self._fences.copy())

    def finish_batch(
        self, worker: WorkerState, *, is_done: bool, rest: Sequence[StreamRecord] = ()
    ) -> None:
        """Mark the worker's batch, if any, as processed, or return it to be delivered again.

        `rest` are the batch's last records, which are returned even if it `is_done`.
        """
        returned = Counter([record.slot for record in rest])
        with self._lock:
            self._end_batch(is_done=is_done and not rest and worker is self._batch_worker)
            parts = [(part, slot) for part in (worker, *worker.parts) if (slot := part.slot)]
            has_changed = False
            for part, slot in parts if is_done else ():
                if slot.late is not None and slot.number not in returned:
                    self._report_late(slot.late)
                # If the slot was lost or reset meanwhile, its queue is empty and no cursor moves.
                for _ in range(min(part.count - returned[slot.number], len(slot.queue))):
                    record, reader, size = slot.queue.popleft()
                    slot.done = position_after(record.position)
                    reader.free(size)
            worker.count, worker.parts = 1, []
            for part, slot in parts:
                if part.must_detach:
                    # `_clear_worker` would recompute the assignment for each of these slots.
                    del self._busy[slot.number]
                    part.slot, part.is_stale = None, False
                    slot.paused, has_changed = False, True
                    slot.truncate(0)
                else:
                    self._clear_worker(part)
            if has_changed:
                self._isolate(None)
                self._recompute()

    def _available(self, now: float) -> int:
        """Return the number of records that may be delivered."""
        if now >= self._lease_until or (self._is_serial and self._busy):
            return 0
        queued = sum(len(self._slots[number].queue) for heap in self._ready for _, number in heap)
        return queued + self.front.pending_count + self.catch_up.pending_count

    def _must_isolate(self, now: float) -> bool:
        """Return True if the next record must be delivered alone, or not yet."""
        isolation = self._isolation
        firsts = (heap[0] for heap in self._ready if heap)
        return isolation.blocks_others or any(isolation.is_suspect(n, at, now) for at, n in firsts)

    def _take_queued(self, worker: WorkerState, size: int, now: float) -> list[StreamRecord]:
        """Take records from the slots' queues in log order, up to the first suspect one."""
        records: list[StreamRecord] = []
        heap = [*self._ready[0], *self._ready[1]]
        if not heap:
            return records
        heapify(heap)
        while heap and len(records) < size:
            position, number = heap[0]
            if self._isolation.is_suspect(number, position, now):
                break
            queue, part = self._slots[number].queue, self._busy.get(number)
            record = queue[0 if part is None else part.count][0]
            records.append(record)
            if (count := self._add_in_progress(worker, record)) < len(queue):
                heapreplace(heap, (queue[count][0].position, number))
            else:
                heappop(heap)
        for ready in self._ready:
            ready[:] = [each for each in ready if each[1] not in self._busy]
            heapify(ready)
        return records

    def _take_pending(self, worker: WorkerState, size: int) -> list[RecordRange]:
        """Take the readers' oldest pending records. All queued ones must be in the batch."""
        # Alternate, so that an inherited backlog does not starve the member's other keys.
        turn = self._lagging_turn = not self._lagging_turn
        ranges, taken, left = [], [], size
        for reader in (self.catch_up, self.front) if turn else (self.front, self.catch_up):
            before = left
            for batch in reader.pending:
                if not left:
                    break
                end = min(batch.first + left, len(batch.records))
                ranges.append(RecordRange(batch.records, batch.first, end))
                left -= end - batch.first
            if left < before:
                taken.append((reader, before - left))
        if taken:
            worker.pending, worker.batch_of, self._batch_worker = tuple(taken), taken[0][0], worker
        return ranges

    def _stop_batch(self, worker: WorkerState, *, is_done: bool) -> None:
        taken, worker.pending = worker.pending, ()
        if not taken:
            super()._stop_batch(worker, is_done=is_done)
            return
        for reader, count in taken:
            left = count
            while left:
                batch = reader.pending[0]
                end = min(batch.first + left, len(batch.records))
                left -= end - batch.first
                if is_done:
                    reader.done = position_after(batch.records[end - 1].position)
                else:
                    for record in map(batch.records.__getitem__, range(batch.first, end)):
                        self._add_in_progress(worker, record)
                        self._enqueue(record, reader)
                reader.advance(end)
        worker.batch_of = None

    def _add_in_progress(self, worker: WorkerState, record: StreamRecord) -> int:
        """Add a record to the worker's batch. Return how many of its slot the batch now has."""
        if (part := self._busy.get(record.slot)) is not None:
            part.count += 1
            return part.count
        part = worker
        if worker.slot is not None:
            part = WorkerState(worker.wake, worker.skipped, since=worker.since)
            worker.parts.append(part)
        part.slot, part.position = self._slots[record.slot], record.position
        self._busy[record.slot] = part
        return 1

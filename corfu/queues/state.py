"""The state of a work queue with one owner, such as a Pulsar subscription. No I/O.

Every record below the cursor is finished, unless it is *parked*: it then has a row with its due
time and its number of deliveries. A queue that is consumed in order therefore stores only cursors.

The owner of a queue reads the stream from `read_position`, and calls `add` for each record. It
delivers what `take` returns, and answers each record with `ack` or `release`. It stores the results
of `next_write` under its fence, each in one append and one at a time. If it cannot be sure that a
write was stored, it must discard this object and load the rows again.

The queue holds no payloads. One position may stand for a whole batch of records, whose unfinished
members are the bits of a mask.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice, takewhile
from types import MappingProxyType
from typing import NamedTuple

from corfu.queues.heaps import ascending
from corfu.queues.position_ranges import position_after
from corfu.types import Position

UNFINISHED_MAX = 1_000_000
"""Reading pauses at this many unfinished records."""

WRITE_INTERVAL_S = 0.1
"""How often an owner stores a queue that is changing."""

WHOLE_BATCH = -1
"""The mask that has a bit for every record of any batch."""

_ROUND_RECORDS_MAX = 50_000
"""The most overdue records that one call sorts into log order, which bounds its time."""


class Unfinished(NamedTuple):
    """An unfinished record or batch.

    Attributes:
        due: It is not delivered before this time, in Unix seconds. 0 means no delay.
        deliveries: The number of its earlier deliveries that have been counted.
        mask: Bit n is set if record n of the batch is unfinished. 1 for a single record.
    """

    due: float = 0.0
    deliveries: int = 0
    mask: int = 1


class QueueCursor(NamedTuple):
    """The contents of a queue's cursor row.

    Attributes:
        position: The records below this position are finished or parked.
        generation: Increases with each reset. Parked rows of other generations are obsolete.
        dropped: The number of parked records that retention removed before they were finished.
    """

    position: Position
    generation: int = 0
    dropped: int = 0


class QueueWrite(NamedTuple):
    """Changes of a queue's rows, which must be stored in one append.

    Attributes:
        cursor: The new cursor, or None if the queue is removed.
        rows: The new value of each changed parked row, or None to delete it.
        version: The value of `QueueState.stored_version` once this write is stored.
    """

    cursor: QueueCursor | None
    rows: dict[Position, Unfinished | None]
    version: int


_NEW = Unfinished()
_NO_ROWS: Mapping[Position, Unfinished] = MappingProxyType({})


class QueueState:
    """The state of one queue, in the memory of its owner.

    Attributes:
        read_position: The position from which the owner must continue to read.
        version: Increases with each change that has to be stored.
        stored_version: The changes up to this version are durable. A receipt waits until this
            reaches the `version` after its acknowledgement.
        dropped: See `QueueCursor`.
        is_removed: Whether the queue does not exist. Its remaining writes only delete rows.
    """

    def __init__(
        self,
        cursor: QueueCursor,
        parked: Mapping[Position, Unfinished] = _NO_ROWS,
        obsolete: Iterable[Position] = (),
    ) -> None:
        """Load a stored queue. The next writes delete the rows of `obsolete`.

        To create a queue that is not stored yet, call `reset` afterwards.
        """
        self.read_position = self._cursor = self._wanted_cursor = cursor.position
        self.dropped = cursor.dropped
        self.is_removed = False
        self._generation = cursor.generation
        self._unparked: dict[Position, Unfinished] = {}
        """The unfinished records that have no row, in log order. None is below the cursor."""
        self._parked = dict(parked)
        self._parked_heap = sorted(parked)
        """Finds the lowest parked position. It may also hold finished ones."""
        self._changed_rows = dict.fromkeys(obsolete)
        self._ready: deque[Position] = deque()
        self._taken: set[Position] = set()
        self._waiting = sorted((each.due, at) for at, each in parked.items())
        """A heap of delayed and released records. Like `_ready`, it may hold finished ones."""
        self._round: list[Position] = []
        """A heap of the records that were due together. Those that become due later wait for it."""
        self._round_due = 0.0
        """The latest due time in the round. A released record with no later one joins it."""
        self.version = 1 if self._changed_rows else 0
        self.stored_version = self._written_version = 0
        self._is_writing = False

    def __len__(self) -> int:
        """Return the number of unfinished positions that have been read or loaded."""
        return len(self._unparked) + len(self._parked)

    def __bool__(self) -> bool:
        return True

    @property
    def cursor(self) -> Position:
        """The cursor of the latest write."""
        return self._cursor

    @property
    def is_full(self) -> bool:
        """Whether reading must pause, because `UNFINISHED_MAX` records are unfinished."""
        return len(self) >= UNFINISHED_MAX

    @property
    def taken(self) -> Collection[Position]:
        """The positions that `take` has returned, and that are neither finished nor released."""
        return self._taken

    @property
    def next_due(self) -> float:
        """The time from which `take` may return something, or infinity."""
        if self._ready or self._round:
            return 0.0
        return self._waiting[0][0] if self._waiting else math.inf

    @property
    def first_unfinished(self) -> Position:
        """All records below this position are finished. Pulsar's mark-delete position is below."""
        heap = self._parked_heap
        while heap and heap[0] not in self._parked:
            heapq.heappop(heap)
        return min(*heap[:1], next(iter(self._unparked), self.read_position), self.read_position)

    @property
    def has_changes(self) -> bool:
        """Whether there are changes that `next_write` has not yet returned."""
        return self._written_version < self.version

    def get(self, position: Position) -> Unfinished | None:
        """Return the state of a record, or None if it is finished or has not been read."""
        return self._unparked.get(position) or self._parked.get(position)

    def unfinished(self) -> dict[Position, Unfinished]:
        """Return all unfinished records that have been read or loaded."""
        return self._parked | self._unparked

    # Reading.

    def add(self, position: Position, *, mask: int = 1, due: float = 0.0) -> bool:
        """Add the next record or batch. Return False, and ignore it, if it was read before.

        Pass `due` only if it is in the future, because a delayed record gets a row.
        """
        if position < self.read_position or position in self._parked:
            return False
        self.read_position = position_after(position)
        self._unparked[position] = Unfinished(due, 0, mask)
        if due:
            heapq.heappush(self._waiting, (due, position))
            self.version += 1
        else:
            self._ready.append(position)
        return True

    def advance(self, reached: Position) -> None:
        """Record that the stream has no further records for this queue below `reached`."""
        self.read_position = max(self.read_position, reached)

    # Delivery.

    def take(self, now: float, count: int) -> list[Position]:
        """Return up to `count` records to deliver: first those that are due, then new ones.

        Records that are overdue together are in log order, so each entry is read once for them.
        """
        ready, parked, unparked = self._ready, self._parked, self._unparked
        found: list[Position] = []
        while len(found) < count and (self._round or self._begin_round(now)):
            position = heapq.heappop(self._round)
            if position in parked or position in unparked:
                found.append(position)
        while ready and len(found) < count:
            some = [ready.popleft() for _ in range(min(len(ready), count - len(found)))]
            found += [each for each in some if each in unparked or each in parked]
        self._taken.update(found)
        return found

    def _begin_round(self, now: float) -> bool:
        waiting, round_ = self._waiting, self._round
        while waiting and waiting[0][0] <= now and len(round_) < _ROUND_RECORDS_MAX:
            self._round_due, position = heapq.heappop(waiting)
            round_.append(position)
        heapq.heapify(round_)
        return bool(round_)

    def upcoming(self, until: float) -> Iterator[Position]:
        """Yield what `take` would return by a time, roughly in order. Some may be finished."""
        yield from ascending(self._round)
        yield from self._ready
        for due, position in ascending(self._waiting):
            if due > until:
                return
            yield position

    def count_delivery(self, position: Position) -> None:
        """Count a delivery of an unfinished record, and have the count stored."""
        if (old := self.get(position)) is not None:
            self._update(position, old._replace(deliveries=old.deliveries + 1))

    def release(self, position: Position, *, due: float = 0.0, counts: bool = True) -> bool:
        """Have a taken record delivered again, from `due` on. Return False if it is not taken.

        Without `counts`, this delivery is not counted, and the record keeps its due time unless
        `due` is later.
        """
        if position not in self._taken or (old := self.get(position)) is None:
            return False
        self._taken.remove(position)
        new = Unfinished(max(due, old.due), old.deliveries + counts, old.mask)
        if new != old:
            self._update(position, new)
        if self._round and not due and new.due <= self._round_due:
            heapq.heappush(self._round, position)
        else:
            heapq.heappush(self._waiting, (new.due, position))
        return True

    def rewind(self, *, ignores_delays: bool = False) -> None:
        """Release all taken records without counting, and deliver again in log order."""
        records = sorted(self.unfinished().items())
        self._taken.clear()
        self._round.clear()
        self._ready = deque(
            position for position, each in records if ignores_delays or not each.due
        )
        self._waiting = sorted(
            (each.due, position) for position, each in records if each.due and not ignores_delays
        )

    # Acknowledgements.

    def ack(self, position: Position, mask: int = WHOLE_BATCH) -> bool:
        """Finish a record, or those of a batch in `mask`. Return False if nothing changes.

        A record need not be taken, but it must have been read.
        """
        old = self.get(position)
        if old is None or not old.mask & mask:
            return False
        if left := old.mask & ~mask:
            self._update(position, old._replace(mask=left))
        else:
            self.ack_all((position,))
        return True

    def ack_all(self, positions: Collection[Position]) -> None:
        """Finish whole records or batches. Those that are not unfinished are ignored."""
        unparked, parked = self._unparked, self._parked
        if newest := [each for each in positions if unparked.pop(each, None)]:
            self._mark_changed(max(newest))
        if len(newest) < len(positions):
            for position in positions:
                if parked.pop(position, None):
                    self._changed_rows[position] = None
                    self.version += 1
        self._taken.difference_update(positions)

    def ack_below(self, end: Position) -> None:
        """Finish all records and batches whose position is below `end`, read or not."""
        finished = list(takewhile(end.__gt__, self._unparked))
        while self._parked_heap and self._parked_heap[0] < end:
            finished.append(heapq.heappop(self._parked_heap))
        self.ack_all(finished)
        if end > self.read_position:
            self.read_position = self._wanted_cursor = end
            self.version += 1

    def drop(self, position: Position) -> None:
        """Finish and count a record or batch that retention has removed."""
        if (old := self.get(position)) is not None:
            self.dropped += old.mask.bit_count()
            self.ack_all((position,))

    def reset(self, position: Position) -> None:
        """Forget all acknowledgements and parked records, and continue from `position`.

        The next write stores the reset atomically. The old rows may take several more to delete.
        """
        self._changed_rows |= dict.fromkeys(self._parked)
        self._unparked, self._parked, self._parked_heap, self._waiting = {}, {}, [], []
        self._ready.clear()
        self._taken.clear()
        self._round.clear()
        self.read_position = self._cursor = self._wanted_cursor = position
        self._generation += 1
        self.is_removed = False
        self.version += 1

    def remove(self) -> None:
        """Remove the queue with the next write. `reset` creates it again."""
        self.reset(self.read_position)
        self.is_removed, self.dropped = True, 0

    def _update(self, position: Position, new: Unfinished) -> None:
        if position in self._parked:
            self._parked[position] = new
            self._changed_rows[position] = None
            self.version += 1
        else:
            self._unparked[position] = new
            self._mark_changed(position)

    def _mark_changed(self, position: Position) -> None:
        """Record a change of an unparked record, which is stored once the cursor passes it."""
        self._wanted_cursor = max(self._wanted_cursor, position_after(position))
        self.version += 1

    # Storing.

    def next_write(self, rows_max: int, *, force: bool = False) -> QueueWrite | None:
        """Return the next changes to store, or None if there are none or a write is in flight.

        Args:
            rows_max: The most parked rows to change. The cursor advances only as far as they reach.
            force: Return a write even without changes, to store how far the stream was read.
        """
        if self._is_writing or not (self.has_changes or force):
            return None
        rows: dict[Position, Unfinished | None] = {}
        # Half of the rows are left for the cursor, so that neither kind of change waits forever.
        self._take_changed_rows(rows, rows_max // 2)
        self._advance_cursor(rows, rows_max)
        self._take_changed_rows(rows, rows_max)
        if not self._changed_rows and not self._must_park(self._cursor):
            self._written_version = self.version
        self._is_writing = True
        cursor = QueueCursor(self._cursor, self._generation, self.dropped)
        return QueueWrite(None if self.is_removed else cursor, rows, self._written_version)

    def on_stored(self, write: QueueWrite) -> None:
        """Record that the write in flight is durable."""
        self._is_writing = False
        self.stored_version = write.version

    def _must_park(self, position: Position) -> bool:
        """Return True if the cursor must pass the record at this position, once it gets there.

        A delayed record does not pull the cursor past earlier records, which would all need rows.
        """
        return position < self._wanted_cursor or bool(self._unparked.get(position, _NEW).due)

    def _take_changed_rows(self, rows: dict[Position, Unfinished | None], rows_max: int) -> None:
        for position in list(islice(self._changed_rows, max(0, rows_max - len(rows)))):
            del self._changed_rows[position]
            rows[position] = self._parked.get(position)

    def _advance_cursor(self, rows: dict[Position, Unfinished | None], rows_max: int) -> None:
        """Park the records that the cursor passes."""
        cursor, passed = self.read_position, {}
        for position, record in self._unparked.items():
            if self._must_park(position) and len(rows) < rows_max:
                rows[position] = passed[position] = record
            else:
                cursor = position
                break
        self._parked |= passed
        for position in passed:
            del self._unparked[position]
            heapq.heappush(self._parked_heap, position)
        if len(self._parked_heap) > 2 * len(self._parked) + 1000:
            self._parked_heap = sorted(self._parked)
        self._cursor = cursor

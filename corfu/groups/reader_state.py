"""State of a group member's reader: what it reads, and the batches that it has received."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

from msgspec import Struct, field

from corfu.messages import GroupMapping
from corfu.stream_records import RecordSequence, StreamRecord
from corfu.types import Offset, Position

QUEUED_BYTES_MAX = 8 << 20
"""A reader pauses while this many bytes of its records are unprocessed."""

ORIGIN = Position(Offset(0), 0)

_OBJECT_BYTES = 300
"""Approximate memory overhead of a queued record, and of each of its headers."""


def no_op() -> None:
    """Placeholder for a callback that has not been set."""


class ReadPlan(NamedTuple):
    """The start position and the slots that a reader should follow, and their mapping."""

    start: Position
    slots: frozenset[int]
    mapping: GroupMapping


class ReceivedBatch(Struct):
    """Records in log order. Those from the index `first` on are in no slot's queue yet."""

    records: RecordSequence
    size: int
    first: int = 0


class ReaderState(Struct, eq=False):
    """State of one of the two readers: the front reader or the catch-up reader."""

    reading: ReadPlan | None = None
    received: Position = ORIGIN
    """The reader has returned all records below this position."""
    reached: Position = ORIGIN
    """All records below this position are processed or in their slots' queues."""
    pending: deque[ReceivedBatch] = field(default_factory=deque)
    """The records from `reached` up to `received`."""
    pending_count: int = 0
    highest_start: Position = ORIGIN
    """Below this position, some of the reader's slots have been read already."""
    done: Position | None = None
    """The position after the last record that was processed without entering a slot's queue."""
    queued_bytes: int = 0
    error: Exception | None = None
    """The error that stopped the reader. It is raised after the records before it."""
    wake: Callable[[], None] = no_op
    """Called when the reader may resume."""

    @property
    def is_full(self) -> bool:
        """Whether the reader must pause."""
        return self.queued_bytes >= QUEUED_BYTES_MAX

    def add(self, batches: Iterable[RecordSequence], received: Position) -> None:
        """Append the batches that complete all records below `received`."""
        for records in filter(None, batches):
            self.pending.append(ReceivedBatch(records, _batch_bytes(records)))
            self.queued_bytes += self.pending[-1].size
            self.pending_count += len(records)
        self.received = max(self.received, received)
        self._update_reached()

    def advance(self, first: int) -> None:
        """Remove the records of the oldest pending batch that are before the index `first`."""
        batch = self.pending[0]
        self.pending_count -= first - batch.first
        batch.first = first
        if first == len(batch.records):
            self.free(self.pending.popleft().size)
        self._update_reached()

    def discard_pending(self) -> None:
        """Forget the pending records. Call this only when `reading` is replaced."""
        self.free(sum(batch.size for batch in self.pending))
        self.pending.clear()
        self.pending_count = 0
        self.received = self.reached

    def free(self, size: int) -> None:
        """Subtract from `queued_bytes`, and wake the reader if it may now resume."""
        self.queued_bytes -= size
        if self.queued_bytes < QUEUED_BYTES_MAX <= self.queued_bytes + size:
            self.wake()

    def _update_reached(self) -> None:
        batch = self.pending[0] if self.pending else None
        self.reached = self.received if batch is None else batch.records[batch.first].position


def record_bytes(record: StreamRecord) -> int:
    """Return the approximate memory use of a queued record."""
    size = _OBJECT_BYTES + len(record.data or b"") + len(record.key or b"")
    for name, value in record.headers:
        size += _OBJECT_BYTES + len(name) + len(value or b"")
    return size


def _batch_bytes(records: RecordSequence) -> int:
    """Return the memory use of a batch, allowing for the records that may be created from it."""
    if isinstance(records, (list, tuple)):
        return sum(map(record_bytes, records))
    return records.entry_bytes + _OBJECT_BYTES * (len(records) + records.header_count)

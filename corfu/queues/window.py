"""`RecordWindow`: the records around a queue's first unclaimed job, in memory. No I/O."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from operator import attrgetter

from corfu.queues.position_ranges import position_after
from corfu.queues.ranges import UNSET
from corfu.stream_records import StreamRecord, payload_bytes
from corfu.types import Position

_RECORDS_MAX, _BYTES_MAX = 16_000, 8 << 20
"""The limits of the records that are read ahead, and of those that are kept for retries."""

_KEPT_S = 10.0
"""A parked job's record is read again after this time, since retention may have deleted it."""

_FAR_OFFSETS = 1000
"""A reader that is this far behind the first unclaimed job starts again from there."""

_POSITION = attrgetter("position")


class RecordWindow:
    """All records of the queue's streams in `[start, reached)`, and their positions."""

    def __init__(self, start: Position = UNSET, purge_version: int = 0) -> None:
        """`purge_version` is the one that the worker knew before any of the records was read."""
        self.purge_version = purge_version
        self.start = self.reached = self._wanted = start
        self.is_loading = True
        """Whether the first read has yet to return."""
        self.records: list[StreamRecord] = []
        self.positions: list[Position] = []
        self._capacity = 16
        self._read_at: deque[tuple[float, Position]] = deque()
        """The time and the first position of each recent `add`."""

    @property
    def is_full(self) -> bool:
        """Whether reading must pause."""
        positions, capacity = self.positions, self._capacity
        return len(positions) >= capacity and positions[-capacity] >= self._wanted

    def indexes(self, start: Position, end: Position) -> range:
        """Return the indexes of the records in `[start, end)`."""
        stop = len(self.positions) if end == UNSET else bisect_left(self.positions, end)
        return range(bisect_left(self.positions, start), stop)

    def add(self, records: Sequence[StreamRecord], reached: Position, now: float) -> None:
        """Add the next records. The streams have no others below `reached`."""
        self.is_loading = False
        if records:
            size = 1 + sum(map(payload_bytes, records)) // len(records)
            self._capacity = min(max(2, _BYTES_MAX // size), _RECORDS_MAX)
            self.records += records
            self.positions += map(_POSITION, records)
            self._read_at.append((now, records[0].position))
            self._expire(now)
            self._drop_passed()
            reached = max(reached, position_after(records[-1].position))
        self.reached = max(self.reached, reached)

    def move_to(self, wanted: Position) -> bool:
        """Set the first unclaimed position. Return False if that needs a new window."""
        self._wanted = wanted
        return self.start <= wanted and wanted.offset - self.reached.offset < _FAR_OFFSETS

    def recent(self, position: Position, now: float) -> StreamRecord | None:
        """Return the record at a position, if it was read recently."""
        self._expire(now)
        index = bisect_left(self.positions, position)
        is_recent = self._read_at and self._read_at[0][1] <= position
        is_found = is_recent and self.positions[index : index + 1] == [position]
        return self.records[index] if is_found else None

    def _expire(self, now: float) -> None:
        while self._read_at and self._read_at[0][0] < now - _KEPT_S:
            self._read_at.popleft()

    def _drop_passed(self) -> None:
        if (count := bisect_left(self.positions, self._wanted) - self._capacity) > 0:
            del self.records[:count], self.positions[:count]
            self.start = self.positions[0]

"""The cursors of a native queue, which are stored by hash slot range. No I/O.

A record's slot is a hash of its position. Normally one *shared* range has all slots, and all
workers claim jobs from it. A reset writes a range that is not shared, and a stored table may have
ranges that a worker of release 0.3 owned. A dispatcher first shares those. Each reset and each
sharing writes the row `FENCE_KEY`, which every write reads, so no write is committed after a later
fence (rule `queue-fence-first`).

A trim may remove any rows that were written below the trim mark. That loses nothing, because those
rows describe only records that the trim has removed too.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

from corfu.errors import WireError
from corfu.messages import GROUP_SLOTS, RangeCursor, SlotRange
from corfu.queues.rows import PARKED_PREFIX, Row, decode_parked
from corfu.queues.state import Unfinished
from corfu.types import OFFSET_MAX, Position

FENCE_KEY = b"F"

RANGE_KEYS = tuple(b"R%b" % first.to_bytes(2) for first in range(GROUP_SLOTS))
"""The key of a range's row, by its first slot."""

_FIRST_SLOTS = {key: first for first, key in enumerate(RANGE_KEYS)}

NO_WORKER = 0

UNSET = Position(OFFSET_MAX, 0)
"""The cursor of a removed queue. A worker replaces it with the start of the new group."""

SHARED = 2**64 - 1
"""The value of `QueueRange.writes` in a range that all workers serve."""

_RANGE = struct.Struct(">QIHQQQQIQ")


class QueueRange(NamedTuple):
    """The row of the hash slots `[first, end)`.

    Attributes:
        cursor: The records of these slots below this position are finished or parked.
        fence: The fence of the last sharing, change of ownership, or reset. Fences increase.
        worker: The id of the worker of release 0.3 that owned it, or `NO_WORKER`.
        reset_fence: The fence of the queue's last reset. Parked rows of lower fences are obsolete.
        writes: The number of the owner's writes under this fence, or `SHARED`.
        deaths: How many owners in a row have ended without releasing the range.
        dropped: A part of the queue's number of dropped records, which is the sum over all ranges.
    """

    first: int
    cursor: Position
    end: int
    fence: int
    worker: int = NO_WORKER
    reset_fence: int = 0
    writes: int = 0
    deaths: int = 0
    dropped: int = 0

    @property
    def is_shared(self) -> bool:
        """Whether any worker may claim the jobs of these slots."""
        return self.writes == SHARED

    def encode(self) -> bytes:
        """Return the value of the range's row."""
        return _RANGE.pack(*self.cursor, *self[2:])

    def clipped(self, first: int, end: int) -> list[QueueRange]:
        """Return the part of this range within `[first, end)`, if there is one."""
        first, end = max(first, self.first), min(end, self.end)
        dropped = self.dropped if first == self.first else 0
        return [self._replace(first=first, end=end, dropped=dropped)] if first < end else []


def slot_bits(ranges: Iterable[QueueRange | RangeCursor | SlotRange]) -> int:
    """Return the slots of disjoint ranges, as bits."""
    return sum((1 << each.end) - (1 << each.first) for each in ranges)


def position_slot(position: Position) -> int:
    """Return the hash slot of a record. Consecutive records are spread evenly over all slots."""
    offset, index = position
    return ((offset * 0x9E3779B97F4A7C15 >> 54) + index * 633) % GROUP_SLOTS


def stored_ranges(rows: Mapping[bytes, bytes]) -> list[QueueRange]:
    """Return a queue's ranges in ascending order. Slots may lack one. Raises WireError."""
    found = []
    # The intersection iterates over the smaller dict.
    for key in sorted(_FIRST_SLOTS.keys() & rows.keys()):
        if len(value := rows[key]) < _RANGE.size:
            raise WireError(f"the row {key!r} is not a slot range of a queue")
        offset, index, *fields = _RANGE.unpack_from(value)
        found.append(QueueRange(_FIRST_SLOTS[key], Position(offset, index), *fields))
    if all(left.end <= right.first for left, right in pairwise(found)):
        return found
    # This client still has rows that were trimmed, and that a later claim has therefore not seen.
    ranges: list[QueueRange] = []
    for each in sorted(found, key=attrgetter("fence", "writes")):
        ranges = _replaced(ranges, each.first, each.end, [each])
    return ranges


def _replaced(
    ranges: list[QueueRange], first: int, end: int, new: list[QueueRange]
) -> list[QueueRange]:
    before = [part for each in ranges for part in each.clipped(0, first)]
    return [*before, *new, *(part for each in ranges for part in each.clipped(end, GROUP_SLOTS))]


class RangeChange(NamedTuple):
    """A transaction that depends on the rows `reads`."""

    reads: Sequence[bytes]
    rows: list[Row]


def share_ranges(
    rows: Mapping[bytes, bytes], wanted: Iterable[RangeCursor], fence: int
) -> RangeChange:
    """Make some slots shared. Those without a stored cursor get the one in `wanted`."""
    ranges, has_gap = stored_ranges(rows), False
    reset_fence = max((each.reset_fence for each in ranges), default=0)
    for first, end, _, start in wanted:
        parts = [QueueRange(first, UNSET, end, 0)]
        for old in [part for each in ranges for part in each.clipped(first, end)]:
            parts = _replaced(parts, old.first, old.end, [old])
        has_gap |= not all(each.fence for each in parts)
        shared = [
            each._replace(
                cursor=start if each.cursor == UNSET else each.cursor,
                fence=fence,
                worker=NO_WORKER,
                reset_fence=reset_fence,
                writes=SHARED,
                deaths=0,
            )
            for each in parts
        ]
        ranges = _replaced(ranges, first, end, shared)
    change = _change(rows, ranges, fence)
    # A dispatcher may be writing a trimmed row again, under a key that this client cannot know.
    return change._replace(reads=(FENCE_KEY, *RANGE_KEYS)) if has_gap else change


def reset_ranges(rows: Mapping[bytes, bytes], cursor: Position, fence: int) -> RangeChange:
    """Return the reset of a whole queue, which fences its workers. `UNSET` removes the queue."""
    dropped = 0 if cursor == UNSET else sum(each.dropped for each in stored_ranges(rows))
    whole = QueueRange(0, cursor, GROUP_SLOTS, fence, reset_fence=fence, dropped=dropped)
    return _change(rows, [whole], fence)


def _change(rows: Mapping[bytes, bytes], ranges: list[QueueRange], fence: int) -> RangeChange:
    values = {RANGE_KEYS[each.first]: each.encode() for each in ranges}
    changed: list[Row] = [(FENCE_KEY, fence.to_bytes(8))]
    changed += [(key, values.get(key)) for key in RANGE_KEYS if values.get(key) != rows.get(key)]
    # Each write of cursors changes all shared ranges, so reading the changed rows detects it.
    return RangeChange([key for key, _ in changed], changed)


def parked_records(
    rows: Mapping[bytes, bytes], ranges: Sequence[QueueRange]
) -> tuple[dict[Position, Unfinished], list[Position]]:
    """Return the parked records of some ranges, and the positions of their obsolete rows."""
    slots = {slot for each in ranges for slot in range(each.first, each.end)}
    reset_fence = max((each.reset_fence for each in ranges), default=0)
    parked, obsolete = {}, []
    for key, value in rows.items():
        if key.startswith(PARKED_PREFIX):
            _, position, fence, record = decode_parked(key, value)
            if position_slot(position) not in slots:
                continue
            if fence < reset_fence:
                obsolete.append(position)
            else:
                parked[position] = record
    return parked, obsolete

"""How the workers of a native queue share it: hash slot ranges with fences and cursors. No I/O.

A record's slot is a hash of its position. Each range has a row in the queue's table. A worker
*claims* its slots by rewriting their rows with a new fence, and only then loads their parked rows.
Every claim and reset writes the row `FENCE_KEY`, which every write reads, so no write is committed
after a later claim of its slots (rule `queue-fence-first`).

A trim may remove any rows that were written below the trim mark. That loses nothing, because those
rows describe only records that the trim has removed too.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

from corfu.errors import WireError
from corfu.messages import GROUP_SLOTS, RangeCursor, SlotRange
from corfu.queues.rows import PARKED_PREFIX, Row, decode_parked, encode_parked, rows_per_write
from corfu.queues.state import QueueCursor, QueueState, QueueWrite, Unfinished
from corfu.types import OFFSET_MAX, Position

FENCE_KEY = b"F"

RANGE_KEYS = tuple(b"R%b" % first.to_bytes(2) for first in range(GROUP_SLOTS))
"""The key of a range's row, by its first slot."""

NO_WORKER = 0

UNSET = Position(OFFSET_MAX, 0)
"""The cursor of a removed queue. A claim replaces it with the start of the new group."""

SHARED = 2**64 - 1
"""The value of `QueueRange.writes` in a range that all workers serve."""

_RANGE = struct.Struct(">QIHQQQQIQ")
_ROWS_MAX = rows_per_write(b"", 30_000)
"""This leaves room for 1,024 range rows, and for the labels of dead letters."""


class QueueRange(NamedTuple):
    """The row of the hash slots `[first, end)`.

    Attributes:
        cursor: The records of these slots below this position are finished or parked.
        fence: The fence of the last claim or reset. Fences increase.
        worker: The id of the owner, or `NO_WORKER` once it has stored everything and left.
        reset_fence: The fence of the queue's last reset. Parked rows of lower fences are obsolete.
        writes: The number of the owner's writes under this fence.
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
    for first, value in enumerate(map(rows.get, RANGE_KEYS)):
        if value is not None:
            if len(value) < _RANGE.size:
                raise WireError(f"the row {RANGE_KEYS[first]!r} is not a slot range of a queue")
            offset, index, *fields = _RANGE.unpack_from(value)
            found.append(QueueRange(first, Position(offset, index), *fields))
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
    """A claim or a reset: a transaction that depends on the rows `reads`.

    Attributes:
        ranges: The ranges that have the new fence.
    """

    reads: Sequence[bytes]
    rows: list[Row]
    ranges: list[QueueRange]


def claim_ranges(
    rows: Mapping[bytes, bytes], wanted: Iterable[RangeCursor], fence: int, worker: int
) -> RangeChange:
    """Return the claim of some slots. Those without a stored cursor get the one in `wanted`."""
    ranges, has_gap = stored_ranges(rows), False
    reset_fence = max((each.reset_fence for each in ranges), default=0)
    for first, end, _, start in wanted:
        parts = [QueueRange(first, UNSET, end, 0)]
        for old in [part for each in ranges for part in each.clipped(first, end)]:
            parts = _replaced(parts, old.first, old.end, [old])
        has_gap |= not all(each.fence for each in parts)
        claimed = [
            each._replace(
                cursor=start if each.cursor == UNSET else each.cursor,
                fence=fence,
                worker=worker,
                reset_fence=reset_fence,
                writes=0,
                deaths=each.deaths + (each.worker not in (NO_WORKER, worker)),
            )
            for each in parts
        ]
        ranges = _replaced(ranges, first, end, claimed)
    change = _change(rows, ranges, fence)
    # The owner of a trimmed row may be writing it again, under a key that this client cannot know.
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
    # Each write of an owner changes all its rows, so reading the changed ones detects it.
    return RangeChange(
        [key for key, _ in changed], changed, [each for each in ranges if each.fence == fence]
    )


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


class RangeWrite(NamedTuple):
    """One write of a worker: a transaction that depends on the rows `reads`."""

    reads: Sequence[bytes]
    rows: list[Row]
    changes: QueueWrite


class OwnedRanges:
    """The ranges that one worker has claimed, and the one `QueueState` that serves them all.

    The state starts at the lowest cursor. A range keeps its own cursor until the state's has passed
    it, and adjacent ranges are then merged (rule `queue-merge-at-equal-cursors`).

    Attributes:
        deaths: The value of `QueueRange.deaths` that the next write stores.
    """

    def __init__(
        self, ranges: list[QueueRange], rows: Mapping[bytes, bytes], taken: Iterable[Position] = ()
    ) -> None:
        """Load the result of a claim, from rows that were read after it was committed."""
        self.fence = ranges[0].fence
        self.deaths = max(each.deaths for each in ranges)
        self._ranges = ranges
        self._cursors = [UNSET] * GROUP_SLOTS
        """The claimed cursor of each slot. The slots of other workers have the highest position."""
        for each in ranges:
            self._cursors[each.first : each.end] = [each.cursor] * (each.end - each.first)
        parked, obsolete = parked_records(rows, ranges)
        self._known_until = max([*self._cursors, *parked])
        cursor = QueueCursor(min(self._cursors), self.fence, sum(each.dropped for each in ranges))
        self.state = QueueState(cursor, parked, obsolete, taken)

    def is_new(self, position: Position) -> bool:
        """Return True if a record that the reader has reached must be added to the state."""
        return position >= self._cursors[position_slot(position)] and not self.state.get(position)

    def are_all_new(self, start: Position) -> bool:
        """Return True if `is_new` holds for every record from `start` on."""
        return start > self._known_until

    def next_write(
        self, finish: Collection[Position] = (), *, force: bool = False, release: bool = False
    ) -> RangeWrite | None:
        """See `QueueState.next_write`. `release` marks the ranges as having no owner."""
        changes = self.state.next_write(_ROWS_MAX, finish=finish, force=force or release)
        if changes is None or changes.cursor is None:
            return None
        old = self._ranges
        new = old[0]._replace(
            worker=NO_WORKER if release else old[0].worker,
            writes=old[0].writes + 1,
            deaths=self.deaths,
            dropped=0,
        )
        merged: list[QueueRange] = []
        for each in old:
            cursor = max(each.cursor, changes.cursor.position)
            if merged and (merged[-1].end, merged[-1].cursor) == (each.first, cursor):
                merged[-1] = merged[-1]._replace(end=each.end)
            else:
                merged.append(new._replace(first=each.first, end=each.end, cursor=cursor))
        merged[0] = merged[0]._replace(dropped=changes.cursor.dropped)
        self._ranges = merged
        rows: dict[bytes, bytes | None] = {RANGE_KEYS[each.first]: None for each in old}
        rows |= {RANGE_KEYS[each.first]: each.encode() for each in merged}
        reads = FENCE_KEY, RANGE_KEYS[merged[0].first]
        return RangeWrite(reads, [*rows.items(), *encode_parked(b"", changes)], changes)

    def is_fenced(self, rows: Mapping[bytes, bytes]) -> bool:
        """Return True if a later claim or reset has taken any of the slots."""
        later = [each for each in stored_ranges(rows) if each.fence > self.fence]
        return any(each.clipped(own.first, own.end) for each in later for own in self._ranges)

    def is_stored(self, rows: Mapping[bytes, bytes]) -> bool:
        """Return True if the table has the latest write, whose outcome may have been unknown."""
        return rows.get(RANGE_KEYS[self._ranges[0].first]) == self._ranges[0].encode()

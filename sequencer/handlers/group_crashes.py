"""The leader's record of the members of a group that died, and of the records that they had.

No I/O. The record exists only in the leader's memory. A new leader starts counting again, which
delays a dead letter but never causes one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from corfu.messages import (
    CrashCount,
    GroupHeartbeat,
    IsolatedHeartbeat,
    RangeCursor,
    SlotRange,
    Suspects,
)
from corfu.sequencer.state.groups import OwnedRange
from corfu.types import Offset, Position

_RECORDS_MAX = 64
"""The most records of a group whose crashes are counted. The oldest count is dropped first."""


class CrashTracker:
    """Narrows down which records of one group crash its members (rule `crash-counts-alone`).

    One death proves nothing, because machines fail. A slot is suspect once two of its owners have
    died before its cursor reached the tail as of the latest death. Sets of slots are bit masks.
    """

    def __init__(self) -> None:
        self._died_once = self._died_twice = 0
        self._until = Offset(0)
        self._deaths = 0
        self._crashes: dict[Position, int] = {}

    def record_death(
        self, owned: Sequence[RangeCursor], last: GroupHeartbeat | None, tail: Offset
    ) -> None:
        """Record that a member with these ranges and this last heartbeat has timed out."""
        slots = _mask(each for each in owned if each.cursor.offset < tail)
        if not slots:
            return
        self._died_twice |= self._died_once & slots
        self._died_once |= slots
        self._until = tail
        self._deaths += 1
        if isinstance(last, IsolatedHeartbeat):
            position = last.in_progress[0].position
            self._crashes[position] = self._crashes.pop(position, 0) + 1
            if len(self._crashes) > _RECORDS_MAX:
                del self._crashes[next(iter(self._crashes))]

    def record_progress(self, ranges: Iterable[OwnedRange]) -> None:
        """Forget the deaths in slots whose cursors have passed every record involved."""
        if self._died_once:
            behind = _mask(each for each in ranges if each.cursor.offset < self._until)
            self._died_once &= behind
            self._died_twice &= behind
            if not self._died_once:
                self._deaths = 0
                self._crashes.clear()

    def suspects(self, owned: Sequence[RangeCursor]) -> Suspects | None:
        """Return the suspect records in a member's ranges; None if there are none."""
        slots = self._died_twice and self._died_twice & _mask(owned)
        if not slots:
            return None
        crashes = tuple(CrashCount(*each) for each in self._crashes.items())
        return Suspects(tuple(_ranges(slots)), self._until, self._deaths, crashes)


def _mask(ranges: Iterable[RangeCursor | OwnedRange]) -> int:
    return sum((1 << each.end) - (1 << each.first) for each in ranges)


def _ranges(mask: int) -> Iterator[SlotRange]:
    while mask:
        lowest = mask & -mask
        # The addition carries through the lowest run of ones, and sets the bit after it.
        carried = mask + lowest
        yield SlotRange(lowest.bit_length() - 1, (carried & -carried).bit_length() - 1)
        mask &= carried

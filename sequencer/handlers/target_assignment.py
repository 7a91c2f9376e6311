"""The target assignment of a consumer group: the hash slots that each member should own.

No I/O. Gateways share their hash slots by the same code.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import groupby, pairwise, starmap
from operator import sub

from corfu.messages import GROUP_SLOTS, NO_MEMBER, MemberId, RangeCursor, SlotRange
from corfu.sequencer.state.groups import OwnedRange

NO_SLOTS = SlotRange(0, 0)

_TOLERANCE = 0.1
"""Each range differs from the average size by at most this fraction, rounded up to whole slots."""


def _size_bounds(members: int) -> tuple[int, int]:
    """Return the fewest and the most slots that each of this many members may have."""
    average = GROUP_SLOTS / members
    return max(1, math.floor(average * (1 - _TOLERANCE))), math.ceil(average * (1 + _TOLERANCE))


class TargetAssignment:
    """The target assignment of a group: one contiguous range of hash slots per member.

    Together the ranges cover all slots, unless the group has no members. A consumer group's
    assignment moves few slots. With `is_even`, the ranges instead differ by at most one slot, which
    suits gateways: the busiest one limits their capacity.
    """

    def __init__(self, ranges: Iterable[OwnedRange], *, is_even: bool = False) -> None:
        """Give each owner its longest current range, and split the gaps between neighbours."""
        longest: dict[MemberId, SlotRange] = {}
        for member, neighbours in groupby(ranges, lambda slots: slots.member):
            own, known = list(neighbours), longest.get(member, NO_SLOTS)
            if member != NO_MEMBER and own[-1].end - own[0].first > known.end - known.first:
                longest[member] = SlotRange(own[0].first, own[-1].end)
        self._is_even = is_even
        self._of = longest
        self._order = sorted(longest, key=longest.__getitem__)
        self._close_gaps()
        self._rebalance()

    def __len__(self) -> int:
        return len(self._order)

    @property
    def is_full(self) -> bool:
        """Whether each member has only one slot, so that no other can join."""
        return len(self._order) == GROUP_SLOTS

    @property
    def first_member(self) -> MemberId:
        """The member whose range starts at slot 0, if any. It changes only when that one leaves."""
        return self._order[0] if self._order else NO_MEMBER

    def of(self, member: MemberId) -> SlotRange:
        """Return a member's target range; `NO_SLOTS` if it has none."""
        return self._of.get(member, NO_SLOTS)

    def join(self, member: MemberId) -> list[MemberId]:
        """Give a new member its share, from as few adjacent ranges as possible.

        Returns the members that must give up slots.
        """
        assert not self.is_full
        order, before = self._order, dict(self._of)
        if not order:
            self._order, self._of = [member], {member: SlotRange(0, GROUP_SLOTS)}
            return []
        low, high = (0, len(order)) if self._is_even else self._find_donors()
        slots = before[order[high - 1]].end - before[order[low]].first
        # A range in the middle shifts the others least.
        order.insert((low + high + 1) // 2, member)
        self._split_evenly(order[low : high + 1], slots)
        self._rebalance()
        return self._donors(before)

    def _find_donors(self) -> tuple[int, int]:
        """Return the index range of the fewest adjacent members that can spare a new share."""
        least, _ = _size_bounds(len(self) + 1)
        borders = [0, *(self._of[each].end for each in self._order)]
        for count in range(1, len(self)):
            sizes = list(map(sub, borders[count:], borders))
            if (largest := max(sizes)) >= least * (count + 1):
                low = sizes.index(largest)
                return low, low + count
        return 0, len(self)

    def leave(self, member: MemberId) -> list[MemberId]:
        """Give a member's range, if it has one, to its neighbours, and even out the ranges.

        Returns the members that must give up slots.
        """
        if self._of.pop(member, None) is None:
            return []
        self._order.remove(member)
        before = dict(self._of)
        self._close_gaps()
        self._rebalance()
        return self._donors(before)

    def _donors(self, before: dict[MemberId, SlotRange]) -> list[MemberId]:
        """Return the members that have lost a part of these earlier ranges."""
        return [
            each
            for each, (first, end) in before.items()
            if self._of[each].first > first or self._of[each].end < end
        ]

    def split_by_owner(self, slots: RangeCursor) -> Iterator[tuple[MemberId, RangeCursor]]:
        """Split a range at the assignment's boundaries; yield each target owner with its part."""
        if not self._order:
            yield NO_MEMBER, slots
            return
        first = slots.first
        while first < slots.end:
            new_owner = self._order[bisect_right(self._order, first, key=lambda m: self._of[m].end)]
            end = min(slots.end, self._of[new_owner].end)
            yield new_owner, slots._replace(first=first, end=end)
            first = end

    def _close_gaps(self) -> None:
        """Split each gap so that its two neighbours become as equal in size as possible."""
        order, of = self._order, self._of
        if order:
            of[order[0]] = of[order[0]]._replace(first=0)
            of[order[-1]] = of[order[-1]]._replace(end=GROUP_SLOTS)
        for left, right in pairwise(order):
            (first, gap), (gap_end, end) = of[left], of[right]
            if gap < gap_end:
                border = min(max((first + end) // 2, gap), gap_end)
                of[left], of[right] = SlotRange(first, border), SlotRange(border, end)

    def _rebalance(self) -> None:
        """Bring every range within `_TOLERANCE` of the average size.

        A range outside the tolerance is evened out with as few neighbours as possible, because
        each slot that moves costs its members their local state.
        """
        order = self._order
        if not order:
            return
        if self._is_even:
            self._split_evenly(order, GROUP_SLOTS)
            return
        average = GROUP_SLOTS / len(order)
        least, most = _size_bounds(len(order))
        for index, member in enumerate(order):
            low, high, slots = index, index + 1, self._size(member)
            while not least * (high - low) <= slots <= most * (high - low):
                # Add the neighbour that brings the ranges closer to the average.
                excess = slots - average * (high - low)
                neighbours = [at for at in (low - 1, high) if 0 <= at < len(order)]
                at = min(neighbours, key=lambda at: excess * self._size(order[at]))
                low, high, slots = min(low, at), max(high, at + 1), slots + self._size(order[at])
            if high - low > 1:
                self._split_evenly(order[low:high], slots)

    def _split_evenly(self, members: list[MemberId], slots: int) -> None:
        """Give adjacent members equal parts of the `slots` slots that they have together."""
        first, count = self._of[members[0]].first, len(members)
        borders = pairwise(first + slots * part // count for part in range(count + 1))
        self._of.update(zip(members, starmap(SlotRange, borders), strict=True))

    def _size(self, member: MemberId) -> int:
        return self._of[member].end - self._of[member].first

"""The target assignment of a consumer group: the hash slots that each member should own.

No I/O. Gateways share their hash slots by the same code.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import groupby, pairwise, starmap

from corfu.messages import GROUP_SLOTS, NO_MEMBER, MemberId, RangeCursor, SlotRange
from corfu.sequencer.state.groups import OwnedRange

NO_SLOTS = SlotRange(0, 0)

_TOLERANCE = 0.25
"""After a member leaves, each range differs from the average size by at most this fraction."""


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
        # Joins alone leave ranges of up to twice the average, which a failover must not move.
        if is_even or max(map(self._size, self._order), default=0) * len(self) > 2 * GROUP_SLOTS:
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
        """Give a new member half of the largest range, or an even share.

        Returns the members that must give up slots.
        """
        if not self._order:
            self._order, self._of = [member], {member: SlotRange(0, GROUP_SLOTS)}
            return []
        if self._is_even:
            before = dict(self._of)
            # A range in the middle shifts the others least.
            self._order.insert((len(self) + 1) // 2, member)
            self._rebalance()
            return self._donors(before)
        donor = max(self._order, key=self._size)
        first, end = self._of[donor]
        middle = (first + end) // 2
        self._of[donor], self._of[member] = SlotRange(first, middle), SlotRange(middle, end)
        self._order.insert(self._order.index(donor) + 1, member)
        return [donor]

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
        least = max(1, math.floor(average * (1 - _TOLERANCE)))
        most = math.ceil(average * (1 + _TOLERANCE))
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

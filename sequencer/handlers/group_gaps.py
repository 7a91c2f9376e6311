"""What the leader knows about the log ranges in which a group has no records.

No I/O. `leader/group_scanner.py` finds these ranges. They are facts about decided offsets, so they
stay true whatever happens to the group. Slots are sets of `Filter.slots` bits.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from corfu.formats.filters import ALL_SLOTS
from corfu.messages import GROUP_SLOTS, RangeCursor
from corfu.sequencer.state.groups import OwnedRange
from corfu.types import OFFSET_MAX, Offset, Range

SLOT_BITS = ALL_SLOTS.bit_length()
_SLOTS_PER_BIT = GROUP_SLOTS // SLOT_BITS


def bits_of(slots: RangeCursor | OwnedRange, uses_stored_slots: bool) -> int:
    """Return the filter bits of the entries that may have records of a slot range."""
    if not uses_stored_slots:
        return ALL_SLOTS
    return (2 << (slots.end - 1) // _SLOTS_PER_BIT) - (1 << slots.first // _SLOTS_PER_BIT)


class Frontier(NamedTuple):
    """Where the search for a group's first pending record stands.

    No record below `offset` is pending. `bits` are those that have not got further. If
    `is_pending`, the entry at `offset` is known to match them.
    """

    offset: Offset
    bits: int
    is_pending: bool

    def needs_scan(self, trim_mark: Offset, end: Offset) -> bool:
        """Return True if a scan up to `end` could move the frontier."""
        return not self.is_pending and trim_mark <= self.offset < end


class GroupGaps:
    """For each filter bit, log ranges without an entry that has this bit and the group's streams.

    Each bit has two ranges: one that ends at a trim mark, and one that starts at a cursor.
    """

    def __init__(self) -> None:
        nothing = Range(Offset(0), Offset(0))
        self._trimmed = [nothing] * SLOT_BITS
        self._scanned = [nothing] * SLOT_BITS
        self._match = (OFFSET_MAX, 0)
        """The offset and the bits of the entry at which the latest forward scan stopped."""
        self._cached: tuple[object, bool, Frontier] | None = None

    def frontier(self, ranges: Sequence[OwnedRange], uses_stored_slots: bool) -> Frontier:
        """Return the lowest offset that may have a pending record, given the group's cursors."""
        if (
            self._cached is None
            or self._cached[0] is not ranges
            or self._cached[1] is not uses_stored_slots
        ):
            self._cached = ranges, uses_stored_slots, self._find_frontier(ranges, uses_stored_slots)
        return self._cached[2]

    def _find_frontier(self, ranges: Sequence[OwnedRange], uses_stored_slots: bool) -> Frontier:
        lowest: dict[int, Offset] = {}
        for slots in ranges:
            bits = bits_of(slots, uses_stored_slots)
            lowest[bits] = min(lowest.get(bits, OFFSET_MAX), slots.cursor.offset)
        starts = [OFFSET_MAX] * SLOT_BITS
        for bits, cursor in lowest.items():
            for bit in each_bit(bits):
                starts[bit] = min(starts[bit], cursor)
        for known in (self._trimmed, self._scanned, self._trimmed):
            starts = [
                end if start <= at < end else at
                for at, (start, end) in zip(starts, known, strict=True)
            ]
        offset = min(starts)
        bits = sum(1 << bit for bit, at in enumerate(starts) if at == offset)
        return Frontier(offset, bits, self._match[0] == offset and self._match[1] & bits > 0)

    def add_scanned(self, frontier: Frontier, end: Offset, match_bits: int) -> None:
        """Record that no entry from the frontier up to `end` matches its bits.

        `match_bits` has the bits of the entry at `end` if that matches, and is otherwise 0.
        """
        self._match, self._cached = (end, match_bits), None
        # Bits with equal ranges share one object, since there may be 10,000 groups.
        extended = {
            known: Range(known.start, max(known.end, end))
            if known.start <= frontier.offset <= known.end
            else Range(frontier.offset, end)
            for known in set(self._scanned)
        }
        for bit in each_bit(frontier.bits):
            self._scanned[bit] = extended[self._scanned[bit]]

    def add_trimmed(self, starts: Sequence[Offset], mark: Offset) -> None:
        """Record for each bit that no entry from its start up to `mark` has it."""
        self._cached = None
        for bit, start in enumerate(starts):
            known = self._trimmed[bit]
            if mark > known.end:
                is_joined = known.start <= start <= known.end
                self._trimmed[bit] = Range(known.start if is_joined else start, mark)

    def trimmed_without(
        self, owned: Sequence[RangeCursor], uses_stored_slots: bool
    ) -> Range | None:
        """Return a range up to a trim mark that has no record of these slots, if it is of use."""
        end = self._trimmed[0].end
        if all(slots.cursor.offset >= end for slots in owned):
            return None
        bits = 0
        for slots in owned:
            bits |= bits_of(slots, uses_stored_slots)
        return Range(max(self._trimmed[bit].start for bit in each_bit(bits)), end)


def each_bit(bits: int) -> list[int]:
    """Return the numbers of the bits that are set."""
    lowest = max(0, (bits & -bits).bit_length() - 1)
    return [bit for bit in range(lowest, bits.bit_length()) if bits >> bit & 1]

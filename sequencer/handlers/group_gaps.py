"""What the leader knows about the log ranges in which a group has no records.

No I/O. `leader/group_scanner.py` finds these ranges. They are facts about decided offsets, so they
stay true whatever happens to the group. Slots are sets of `Filter.slots` bits.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from corfu.filters import ALL_SLOTS
from corfu.messages import GROUP_SLOTS, RangeCursor, SlotMapping
from corfu.sequencer.state.groups import OwnedRange
from corfu.types import OFFSET_MAX, Offset, Range

SLOT_BITS = ALL_SLOTS.bit_length()
_SLOTS_PER_BIT = GROUP_SLOTS // SLOT_BITS


def bits_of(slots: RangeCursor | OwnedRange, mapping: SlotMapping) -> int:
    """Return the filter bits of the entries that may have records of a slot range."""
    if mapping is SlotMapping.KEY:
        return ALL_SLOTS
    return (2 << (slots.end - 1) // _SLOTS_PER_BIT) - (1 << slots.first // _SLOTS_PER_BIT)


class Frontier(NamedTuple):
    """Where the search for a group's first pending record stands.

    No record below `offset` is pending. Entries in `[offset, until)` are pending if they match
    `bits`. If `is_pending`, the entry at `offset` is known to match.
    """

    offset: Offset
    bits: int
    until: Offset
    is_pending: bool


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

    def frontier(self, ranges: Iterable[OwnedRange], mapping: SlotMapping) -> Frontier:
        """Return the lowest offset that may have a pending record, given the group's cursors."""
        lowest: dict[int, Offset] = {}
        for slots in ranges:
            bits = bits_of(slots, mapping)
            lowest[bits] = min(lowest.get(bits, OFFSET_MAX), slots.cursor.offset)
        starts = [OFFSET_MAX] * SLOT_BITS
        for bits, cursor in lowest.items():
            for bit in _each_bit(bits):
                starts[bit] = min(starts[bit], cursor)
        for known in (self._trimmed, self._scanned):
            starts = [
                end if start <= at < end else at
                for at, (start, end) in zip(starts, known, strict=True)
            ]
        offset = min(starts)
        bits = sum(1 << bit for bit, at in enumerate(starts) if at == offset)
        until = min((at for at in starts if at > offset), default=OFFSET_MAX)
        return Frontier(offset, bits, until, self._match[0] == offset and self._match[1] & bits > 0)

    def add_scanned(self, frontier: Frontier, end: Offset, match_bits: int) -> None:
        """Record that no entry from the frontier up to `end` matches its bits.

        `match_bits` has the bits of the entry at `end` if that matches, and is otherwise 0.
        """
        self._match = end, match_bits
        for bit in _each_bit(frontier.bits):
            known = self._scanned[bit]
            if known.start <= frontier.offset <= known.end:
                self._scanned[bit] = Range(known.start, max(known.end, end))
            else:
                self._scanned[bit] = Range(frontier.offset, end)

    def add_trimmed(self, starts: Sequence[Offset], mark: Offset) -> None:
        """Record for each bit that no entry from its start up to `mark` has it."""
        for bit, start in enumerate(starts):
            known = self._trimmed[bit]
            if mark > known.end:
                is_joined = known.start <= start <= known.end
                self._trimmed[bit] = Range(known.start if is_joined else start, mark)

    def trimmed_without(self, owned: Sequence[RangeCursor], mapping: SlotMapping) -> Range | None:
        """Return a range up to a trim mark that has no record of these slots, if it is of use."""
        end = self._trimmed[0].end
        if all(slots.cursor.offset >= end for slots in owned):
            return None
        bits = 0
        for slots in owned:
            bits |= bits_of(slots, mapping)
        return Range(max(self._trimmed[bit].start for bit in _each_bit(bits)), end)


def _each_bit(bits: int) -> Iterable[int]:
    lowest = (bits & -bits).bit_length() - 1
    return [bit for bit in range(lowest, bits.bit_length()) if bits >> bit & 1]

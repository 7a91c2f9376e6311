"""The bounds of the units that leave the layout: rule `bound-covers-held`. No I/O.

A value that all remaining units of a chain hold at their seal is final. If the unit that leaves
holds a value at that offset, it is the same one (rule `held-above-first`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from corfu.cluster.layout import Layout
from corfu.config import BLOCK_OFFSETS
from corfu.messages import Sealed
from corfu.sequencer.state.closing import OpenRange, open_ranges
from corfu.sequencer.state.model import ReplicaState
from corfu.types import Offset, UnitId

from .seal_check import chain_mask


def raised_bounds(
    state: ReplicaState, layout: Layout, sealed: Mapping[UnitId, Sealed]
) -> Iterator[tuple[UnitId, Offset]]:
    """Yield each unit that `layout` drops, with its bound, if that is above its closed offsets."""
    listed = {(unit.id, unit.incarnation) for unit in layout.units}
    for unit in state.active.units:
        if (unit.id, unit.incarnation) in listed:
            continue
        bound = closed = state.closed_until_of(unit.id)
        for part in (each for each in open_ranges(state) if unit.id in each.chain):
            if part.start >= layout.first_offset:
                break
            granted = part._replace(end=min(part.end, layout.first_offset))
            survivors = layout.segment_of(part.start).chains[part.stripe]
            ends = (_held_until(state.active, granted, sealed.get(id_)) for id_ in survivors)
            bound = min(ends, default=part.start)
            if bound < part.end:
                break
        if bound > closed:
            assert bound <= layout.first_offset
            yield unit.id, bound


def _held_until(layout: Layout, part: OpenRange, reply: Sealed | None) -> Offset:
    """Return the end of the prefix of a range in which a unit holds every offset of the chain."""
    if reply is None:
        return part.start
    segment = layout.segment_of(part.start)
    held = {block.number: int.from_bytes(block.bitmap, "little") for block in reply.blocks}
    for number in range(part.start // BLOCK_OFFSETS, (part.end - 1) // BLOCK_OFFSETS + 1):
        if missing := chain_mask(segment, part.stripe, number, part.start) & ~held.get(number, 0):
            hole = number * BLOCK_OFFSETS + (missing & -missing).bit_length() - 1
            if hole < part.end:
                return max(part.start, Offset(hole - part.stripes + 1))
    return part.end

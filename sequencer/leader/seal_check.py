"""Checks of the seal replies, which detect units that have lost data.

No I/O. Each unit is compared with the sequencer's records and with the later units of its chains.
The invariant is that whatever a unit holds, every earlier unit of the chain holds durably.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from corfu.cluster.layout import Layout, Segment
from corfu.config import BLOCK_OFFSETS
from corfu.messages import Block, Sealed
from corfu.sequencer.handlers.outdated_state import LOST_OWN_STATE
from corfu.sequencer.state.model import ReplicaState
from corfu.types import Offset, UnitId


class SealProblem(NamedTuple):
    """A reason not to activate a layout; `lost` is the unit that has lost data, if any."""

    text: str
    lost: UnitId | None = None


def seal_problems(
    state: ReplicaState, layout: Layout, sealed: Mapping[UnitId, Sealed]
) -> list[SealProblem]:
    """Return the reasons not to activate the layout; an empty list if there are none.

    Args:
        state: The applied state, whose active layout is still the previous one.
        layout: The layout of the pending intent.
        sealed: The seal replies by unit. They cover the live chains that can still change.
    """
    return (
        _epochs_lost(state, sealed)
        + _tails_too_high(state, layout, sealed)
        + [
            problem
            for segment in layout.segments
            if segment.end is None or segment.end > state.closed_until
            for index in range(len(segment.chains))
            for problem in _chain_problems(state, segment, index, sealed)
        ]
    )


def _epochs_lost(state: ReplicaState, sealed: Mapping[UnitId, Sealed]) -> list[SealProblem]:
    # ActivateLayout recorded that the unit was durably sealed for that epoch. A unit that reports
    # an older epoch has lost its disk, or was restored from an old copy.
    return [
        SealProblem(
            f"unit {before.unit} was sealed for epoch {before.epoch} and now says "
            f"{answer.epoch_before}: it has lost state",
            before.unit,
        )
        for before in state.sealed_for
        if (answer := sealed.get(before.unit)) is not None
        and answer.incarnation == before.incarnation
        and answer.epoch_before < before.epoch
    ]


def _tails_too_high(
    state: ReplicaState, layout: Layout, sealed: Mapping[UnitId, Sealed]
) -> list[SealProblem]:
    """Return a problem for the units that hold offsets which were never granted."""
    high = [
        id_ for id_, answer in sorted(sealed.items()) if answer.local_tail > state.reserved_until
    ]
    chains = [chain for each in layout.segments for chain in each.chains if {*chain} & {*high}]
    if len(high) > 1 or any(len(chain) == 1 for chain in chains):
        # One unit may be damaged, if another unit of its chain disagrees. Otherwise the sequencer
        # granted these offsets and has lost its own state. Skipping ahead would hide that.
        return [
            SealProblem(f"units {high} hold offsets above {state.reserved_until}: {LOST_OWN_STATE}")
        ]
    return [
        SealProblem(f"unit {id_} holds offsets above {state.reserved_until}: damaged", id_)
        for id_ in high
    ]


def _chain_problems(
    state: ReplicaState, segment: Segment, index: int, sealed: Mapping[UnitId, Sealed]
) -> list[SealProblem]:
    chain = segment.chains[index]
    found: list[SealProblem] = []
    for position, earlier_id in enumerate(chain):
        earlier = sealed.get(earlier_id)
        # A unit that cannot list its doubtful offsets may hold anything. Its doubt is resolved
        # later.
        if earlier is None or earlier.doubt:
            continue
        for later_id in chain[position + 1 :]:
            later = sealed.get(later_id)
            if later is None:
                continue
            found += _compare(state, segment, index, earlier, later)
    return found


def _compare(
    state: ReplicaState, segment: Segment, index: int, earlier: Sealed, later: Sealed
) -> list[SealProblem]:
    """Return a problem if `earlier` lacks, or differs in, an entry that `later` holds intact."""
    blocks = {block.number: block for block in earlier.blocks}
    start = max(
        segment.start, state.closed_until, earlier.closed_until, earlier.trim_mark,
        later.closed_until,
    )  # fmt: skip
    for theirs in later.blocks:
        mask = chain_mask(segment, index, theirs.number, start)
        if not mask:
            # The block belongs to another segment, where these units may not share a chain.
            continue
        own = blocks.get(theirs.number)
        held = int.from_bytes(own.bitmap, "little") if own is not None else 0
        named = _named(own)
        lacking = int.from_bytes(theirs.bitmap, "little") & mask & ~held & ~named
        if lacking:
            offset = theirs.number * BLOCK_OFFSETS + (lacking & -lacking).bit_length() - 1
            return [
                SealProblem(
                    f"unit {earlier.unit} does not hold offset {offset}, which unit {later.unit} "
                    "after it in the chain holds: it has lost state",
                    earlier.unit,
                )
            ]
        if own is not None and own.bitmap == theirs.bitmap and own.digest != theirs.digest:
            return [
                SealProblem(
                    f"units {earlier.unit} and {later.unit} hold different values between "
                    f"{theirs.number * BLOCK_OFFSETS} and {(theirs.number + 1) * BLOCK_OFFSETS}"
                )
            ]
    return []


def _named(block: Block | None) -> int:
    """Return a bitmap of the block's offsets that are damaged or in doubt."""
    bits = 0
    if block is not None:
        for offset in block.named:
            place = offset - block.number * BLOCK_OFFSETS
            if 0 <= place < BLOCK_OFFSETS:
                bits |= 1 << place
    return bits


def chain_mask(segment: Segment, index: int, number: int, start: Offset) -> int:
    """Return a bitmap of the block's offsets that belong to the chain, from `start` on."""
    step = len(segment.chains)
    first = number * BLOCK_OFFSETS
    end = first + BLOCK_OFFSETS if segment.end is None else min(first + BLOCK_OFFSETS, segment.end)
    begin = max(first, start)
    begin += (index - begin) % step
    bits = 0
    for offset in range(begin, end, step):
        bits |= 1 << (offset - first)
    return bits

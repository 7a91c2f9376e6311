"""Planning of the chains that take over the closed segments of retired chains. No I/O."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Set
from typing import NamedTuple

from corfu.cluster.layout import Segment, Unit
from corfu.cluster.placement import Chain
from corfu.cluster.retirement import moving_units, retired_units, retirements, segments_with
from corfu.sequencer.state.machine import is_trimmed
from corfu.sequencer.state.model import ReplicaState
from corfu.sequencer.state.restriping import copied_until, keeps_lost_offsets
from corfu.sequencer.state.retirement import newest_chains
from corfu.sequencer.state.unsealed import unsealed_units
from corfu.types import Offset, UnitId

from .detached import substitutes
from .read_only import Spaces


class Stripe(NamedTuple):
    """The offsets of a segment that a unit will serve, in chain `chain` of `chains`."""

    unit: Unit
    segment: Segment
    chains: int
    chain: int
    reached: Offset


def target_chains(state: ReplicaState, segment: Segment) -> tuple[Chain, ...]:
    """Return the chains that a segment gets when a retired chain leaves it."""
    retired = retired_units(state.goals)
    opened = tuple(filter(retired.isdisjoint, state.active.open_segment.chains))
    moving = moving_units(state.goals)
    leaving = [chain for chain in segment.chains if not moving.isdisjoint(chain)]
    members = {id_ for chain in segment.chains for id_ in chain}
    free = list(filter(members.isdisjoint, opened))
    is_whole = len(leaving) == len(segment.chains)
    if is_whole or is_trimmed(state, segment) or len(free) < len(leaving):
        return opened
    # The segment's other chains keep their offsets, and copy nothing.
    return tuple(free.pop(0) if chain in leaving else chain for chain in segment.chains)


def move_obstacle(state: ReplicaState) -> str | None:
    """Return why no entries can be moved in this layout (rule `move-yields`); else None."""
    layout = state.active
    retired = retired_units(state.goals)
    if not any(map(retired.isdisjoint, layout.open_segment.chains)):
        return "no other chain takes appends"
    if down := sorted(unsealed_units(state)):
        return f"the chains of units {down} are down: start them"
    temporary = substitutes(state, layout.open_segment.chains).union(state.drained)
    for chain in filter(retired.isdisjoint, newest_chains(state)):
        if len({*chain} - temporary) < state.wanted_replicas:
            return (
                f"the chain of unit {chain[0]} has fewer than {state.wanted_replicas} permanent "
                "units: start the missing ones, or add spares"
            )
    for segment in reversed(segments_with(layout, moving_units(state.goals))):
        if segment.end and not keeps_lost_offsets(state, segment, target_chains(state, segment)):
            return (
                f"the offsets below {segment.end} include those of an abandoned chain, and cannot "
                "be restriped: trim them first"
            )
    return None


def moved_stripes(state: ReplicaState) -> list[Stripe]:
    """Return the stripes that the moves copy, unless they must wait."""
    moving = moving_units(state.goals)
    if not moving or move_obstacle(state) is not None:
        return []
    segments = segments_with(state.active, moving)
    if state.active.open_segment in segments:
        return []
    untrimmed = (segment for segment in segments if not is_trimmed(state, segment))
    return [stripe for segment in untrimmed for stripe in _stripes(state, segment)]


def _stripes(state: ReplicaState, segment: Segment) -> Iterator[Stripe]:
    chains = target_chains(state, segment)
    for index, chain in enumerate(chains):
        if len(chains) != len(segment.chains) or chain != segment.chains[index]:
            for unit in map(state.active.unit, chain):
                reached = copied_until(state, unit, segment, len(chains), index)
                yield Stripe(unit, segment, len(chains), index, reached)


def restriped_chains(
    state: ReplicaState, unhealthy: Set[UnitId]
) -> tuple[tuple[Chain, ...], ...] | None:
    """Return each segment's chains without the retired ones that can be removed; None if none can.

    All moves end in one epoch, so that they can be undone until then.
    """
    layout = state.active
    opened = layout.open_segment.chains
    if not opened or not all(map(unhealthy.isdisjoint, opened)):
        return None
    ready: set[Segment] = set()
    for goal in retirements(state.goals):
        segments = segments_with(layout, goal.units)
        if all(is_trimmed(state, segment) for segment in segments):
            ready.update(segments)
    stripes = moved_stripes(state)
    if stripes and all(stripe.reached == stripe.segment.end for stripe in stripes):
        ready.update(segments_with(layout, moving_units(state.goals)))
    if not ready:
        return None
    return tuple(target_chains(state, s) if s in ready else s.chains for s in layout.segments)


def bytes_to_copy(state: ReplicaState, spaces: Spaces) -> dict[UnitId, int]:
    """Estimate what each unit copies in the moves. All entries of a unit count as equally large."""
    layout = state.active

    def offsets(segment: Segment) -> int:
        return max(0, (segment.end or state.reserved_until) - max(segment.start, state.trim_mark))

    served: defaultdict[UnitId, float] = defaultdict(float)
    for segment in layout.segments:
        for id_ in (id_ for chain in segment.chains for id_ in chain):
            served[id_] += offsets(segment) / len(segment.chains)
    found: Counter[UnitId] = Counter()
    for segment in filter(offsets, segments_with(layout, moving_units(state.goals))):
        targets = target_chains(state, segment)
        period = math.lcm(len(segment.chains), len(targets))
        for residue in range(period):
            sources = segment.chain_of(Offset(residue))
            # A unit may also store entries that it no longer serves.
            sizes = [space.used / served[id_] for id_ in sources if (space := spaces.get(id_))]
            for id_ in {*targets[residue % len(targets)]}.difference(sources):
                found[id_] += round(min(sizes, default=0) * offsets(segment) / period)
    return found

"""The rule for restriping: a closed segment gets other chains, possibly another number of them.

Clients reject a layout that has a unit in two chains of a segment. The entries of a retired chain
can therefore move to the other chains of their segment only if all its offsets are assigned again.
"""

from __future__ import annotations

from corfu.cluster.goals import GoalKind
from corfu.cluster.layout import Segment, Unit
from corfu.cluster.placement import Chain
from corfu.types import Offset

from .model import ProposeLayout, ReplicaState


def copied_until(
    state: ReplicaState, unit: Unit, segment: Segment, chains: int, chain: int
) -> Offset:
    """Return the offset up to which a unit has the untrimmed entries of one stripe of a segment.

    The stripe is that of the index `chain` among `chains` chains.
    """
    assert segment.end is not None
    if chains == len(segment.chains) and unit.id in segment.chains[chain]:
        return segment.end
    reached = max(segment.start, state.trim_mark)
    place = (unit.incarnation, chains, chain)
    for done in state.rebuilt:
        is_next = done.unit == unit.id and done.start <= reached < done.end
        if is_next and (done.incarnation, done.chains, done.chain) == place:
            reached = done.end
    return min(reached, segment.end)


def keeps_lost_offsets(state: ReplicaState, segment: Segment, chains: tuple[Chain, ...]) -> bool:
    """Return True if the same untrimmed offsets have no chain: rule `lost-stays-lost`."""
    assert segment.end is not None
    if all(chains) and (all(segment.chains) or segment.end <= state.trim_mark):
        return bool(chains)
    return [*map(bool, chains)] == [*map(bool, segment.chains)]


def may_restripe(
    state: ReplicaState, command: ProposeLayout, segment: Segment, chains: tuple[Chain, ...]
) -> bool:
    """Return True if a proposal may give a segment these chains: rule `restriped-once-copied`."""
    # Only replicas that know this rule accept such a goal.
    if all(record.goal.kind is not GoalKind.RETIRE_CHAIN for record in state.goals):
        return False
    # Closed values never change, so the order of the units does not matter, and the former chains
    # need no seal: they serve the same values to clients with an older layout.
    if segment.end is None or segment.end > state.closed_until:
        return False
    units = {unit.id: unit for unit in command.units if state.listed(unit) is not None}
    return keeps_lost_offsets(state, segment, chains) and all(
        id_ in units and copied_until(state, units[id_], segment, len(chains), index) == segment.end
        for index, chain in enumerate(chains)
        for id_ in chain
    )

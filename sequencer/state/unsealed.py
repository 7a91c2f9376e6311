"""Chains that are down, and that a new epoch therefore leaves unsealed. No I/O.

Such a chain leaves the open segment, and keeps its offsets below T. It may only be partitioned, and
still complete the writes of its old epoch. That is safe, because no other unit decides its offsets.
"""

from __future__ import annotations

from corfu.cluster.layout import Layout, Unit
from corfu.types import UnitId

from .closing import unclosed_chains
from .model import ReplicaState


def units_of_down_chains(
    state: ReplicaState, unavailable: frozenset[UnitId], *, includes_open: bool
) -> frozenset[UnitId]:
    """Return the units of the chains that can still change and have only unavailable units.

    Without `includes_open`, the units of such a chain in the open segment are left out.
    """
    layout = state.active
    chains = filter(unavailable.issuperset, unclosed_chains(state, layout))
    down = frozenset(id_ for chain in chains for id_ in chain)
    if includes_open:
        return down
    return down.difference(*filter(unavailable.issuperset, layout.open_segment.chains))


def units_to_seal(state: ReplicaState, layout: Layout, down: frozenset[UnitId]) -> tuple[Unit, ...]:
    """Return the units whose seals the activation of a layout waits for."""
    live = [chain for chain in unclosed_chains(state, layout) if not down.issuperset(chain)]
    ids = {id_ for chain in (*live, *layout.open_segment.chains) for id_ in chain}
    return tuple(unit for unit in layout.units if unit.id in ids)


def unsealed_units(state: ReplicaState) -> frozenset[UnitId]:
    """Return the units of the chains that the active epoch has left unsealed."""
    layout = state.active
    # The epoch of a `LoseOffsets` seals nothing, so the newest seal counts.
    newest = max((each.epoch for each in state.sealed_for), default=0)
    sealed = {each.unit for each in state.sealed_for if each.epoch == newest}
    needed = frozenset(id_ for chain in unclosed_chains(state, layout) for id_ in chain)
    return needed.difference(sealed, *layout.open_segment.chains)

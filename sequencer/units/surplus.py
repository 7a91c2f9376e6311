"""The units that chains keep, and release, when the number of copies is lowered. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence, Set

from corfu.cluster.layout import Segment
from corfu.cluster.placement import Chain, UnitLocation, overlap_of
from corfu.cluster.retirement import retired_units
from corfu.sequencer.state.model import ReplicaState
from corfu.sequencer.state.replication_factor import copies_change
from corfu.types import UnitId

from .pins import pinned_units


def without_surplus(
    state: ReplicaState,
    chains: Sequence[Sequence[UnitId]],
    healthy: Set[UnitId],
    locations: Mapping[UnitId, UnitLocation],
) -> list[list[UnitId]]:
    """Return the newest chains with at most the wanted number of units, apart from drained ones.

    A chain stays as it is until all its units are healthy and have reported their locations.
    """
    result = [list(chain) for chain in chains]
    if copies_change(state) is None:
        return result
    kept_on: Counter[str] = Counter()
    for chain in result:
        copies = [id_ for id_ in chain if id_ not in state.drained]
        is_known = all(id_ in healthy and id_ in locations for id_ in copies)
        if len(copies) > state.wanted_replicas and is_known:
            kept = _best_units(state, copies, locations, kept_on)
            kept_on.update(locations[id_].machine for id_ in kept)
            chain[:] = [id_ for id_ in chain if id_ in kept or id_ not in copies]
    return result


def _best_units(
    state: ReplicaState,
    units: Sequence[UnitId],
    locations: Mapping[UnitId, UnitLocation],
    kept_on: Mapping[str, int],
) -> list[UnitId]:
    """Choose by placement, completeness, an operator's choice, and then the load of machines.

    Choosing one unit at a time is optimal, because machines are nested in zones.
    """
    pinned = pinned_units(state)
    # A retired chain keeps its own units, because no other chain can use them.
    retired = retired_units(state.goals)
    kept: list[UnitId] = []
    while len(kept) < state.wanted_replicas:
        ranks = {
            id_: (
                id_ not in retired,
                overlap_of([(*kept, id_)], locations),
                -_served_offsets(state, id_),
                id_ not in pinned,
                kept_on.get(locations[id_].machine, 0),
            )
            for id_ in units
            if id_ not in kept
        }
        kept.append(min(ranks, key=ranks.__getitem__))
    return kept


def _served_offsets(state: ReplicaState, id_: UnitId) -> int:
    """Return the untrimmed length of the closed segments in which a unit is in a chain."""
    return sum(
        max(0, segment.end - max(segment.start, state.trim_mark))
        for segment in state.active.segments
        if segment.end is not None and any(id_ in chain for chain in segment.chains)
    )


def may_release(state: ReplicaState, segment: Segment, kept: Chain, healthy: Set[UnitId]) -> bool:
    """Return True unless rule `surplus-leaves-last` keeps a closed chain from shrinking to `kept`.

    Unlike a replacement, this change needs no rebuild, which would show that the segment is closed
    and that the units work.
    """
    assert segment.end is not None
    if copies_change(state) is None:
        return True
    return segment.end <= state.closed_until_of(*kept) and all(id_ in healthy for id_ in kept)

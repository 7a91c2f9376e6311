"""Lineages: which open chain continues each chain of an older segment. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from corfu.cluster.layout import Layout
from corfu.cluster.lineages import connected_units, distinct_open_chains, outside_chains
from corfu.cluster.placement import Chain
from corfu.cluster.retirement import retired_units
from corfu.sequencer.state.model import (
    ReplicaState,
)
from corfu.types import UnitId


def open_chain_indexes(
    state: ReplicaState, chains: Sequence[Chain], opened: Sequence[Sequence[UnitId]]
) -> list[int | None]:
    """Return, for each chain of a segment, the index of the open chain of its lineage."""
    found = distinct_open_chains(state.active, chains, opened)
    # A chain may no longer share any unit with its newest chain. It is then matched by its index,
    # or else with an open chain that no other chain of the segment matches.
    free = [number for number in range(len(opened)) if number not in found]
    alone = [index for index, number in enumerate(found) if number is None and chains[index]]
    for index in sorted(alone, key=lambda each: each not in free):
        if len(opened) < len(chains) or not free:
            break
        if len(opened) < state.wanted_chains and _may_be_missing_chain(state, chains[index]):
            continue
        likely = free
        if len(chains) < len(opened):
            # The segment lacks some lineages, so its indexes are not those of the open chains.
            others = _parallel_units(state.active, chains[index])
            likely = [number for number in free if others.isdisjoint(opened[number])] or free
        if (retired := retired_units(state.goals)).isdisjoint(chains[index]):
            # A retired chain must not take units that an open chain may need.
            likely = [number for number in likely if retired.isdisjoint(opened[number])] or likely
        found[index] = number = index if index in likely else likely[0]
        free.remove(number)
    return found


def _may_be_missing_chain(state: ReplicaState, chain: Chain) -> bool:
    """Return False if a chain is too short for appends, and every wanted lineage is another one."""
    layout = state.active
    if len(chain) >= layout.min_replicas:
        return True
    outside = outside_chains(layout, state.wanted_chains, state.drained, retired_units(state.goals))
    connected = connected_units(layout, chain)
    return not all(map(connected.isdisjoint, layout.open_segment.chains + outside))


def _parallel_units(layout: Layout, chain: Chain) -> set[UnitId]:
    """Return the units of the other chains in the segments that have `chain`."""
    segments = (segment for segment in layout.segments if chain in segment.chains)
    return {id_ for segment in segments for each in segment.chains for id_ in each} - {*chain}

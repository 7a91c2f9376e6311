"""The planner's rules for the units of retired chains. No I/O."""

from __future__ import annotations

from collections.abc import Sequence, Set

from corfu.cluster.goals import Goal
from corfu.cluster.maintenance import detached_units
from corfu.cluster.retirement import REMOVED, is_retirement, retired_units, retirements
from corfu.sequencer.state.model import ReplicaState
from corfu.types import UnitId


def retired_members(state: ReplicaState, goal: Goal) -> frozenset[UnitId]:
    """Return the units that a retirement names, and the spares that have joined their chain."""
    named = frozenset(goal.units)
    layout = state.active
    chains = (chain for segment in layout.segments for chain in segment.chains)
    members = named.union(*(chain for chain in chains if not named.isdisjoint(chain)))
    return members.difference(*filter(named.isdisjoint, layout.open_segment.chains))


def retired_positions(state: ReplicaState, chains: Sequence[Sequence[UnitId]]) -> dict[int, Goal]:
    """Return the indexes of the retired chains among the lineages' newest, with their goals."""
    found: dict[int, Goal] = {}
    for goal in retirements(state.goals):
        members = retired_members(state, goal)
        found |= {at: goal for at, chain in enumerate(chains) if not members.isdisjoint(chain)}
    return found


def with_retired_units(
    state: ReplicaState,
    chains: Sequence[Sequence[UnitId]],
    positions: dict[int, Goal],
    available: Set[UnitId],
) -> list[list[UnitId]]:
    """Return the chains with each available retired unit in its own chain, and in no other.

    Such a unit displaces a spare, which the other chains may need.
    """
    retired = retired_units(state.goals)
    result: list[list[UnitId]] = []
    for at, chain in enumerate(chains):
        own = positions[at].units if at in positions else ()
        result.append([id_ for id_ in chain if id_ in own or id_ not in retired])
    for at, goal in positions.items():
        units = result[at]
        for id_ in sorted(({*goal.units} & available).difference(state.drained, *result)):
            copies = [each for each in units if each not in state.drained]
            spares = [each for each in copies if each not in goal.units]
            if len(copies) < state.wanted_replicas:
                units.append(id_)
            elif spares:
                units.remove(spares[-1])
                units.append(id_)
    return result


def removed_units(state: ReplicaState) -> frozenset[UnitId]:
    """Return the units of removed chains that are still listed: rule `restriped-before-leaving`."""
    goals = (record.goal for record in state.goals if is_retirement(record))
    named = frozenset(id_ for goal in goals if REMOVED in goal.parameters for id_ in goal.units)
    if not named:
        return named
    return named.intersection(state.drained, (unit.id for unit in detached_units(state.active)))

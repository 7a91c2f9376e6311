"""The state machine's rules for RETIRE_CHAIN. `corfu/cluster/retirement.py` describes the goals.

A retired chain counts in `wanted_chains` until it is removed. Its units then become drained units.
"""

from __future__ import annotations

from msgspec.structs import replace
from xxhash import xxh3_128_digest

from corfu.cluster.goals import NO_REPLICA, Goal, GoalKind, GoalRecord, GoalStatus
from corfu.cluster.layout import Layout, overlap
from corfu.cluster.lineages import connected_units, outside_chains
from corfu.cluster.placement import Chain
from corfu.cluster.retirement import (
    MOVE,
    REMOVED,
    is_retirement,
    retired_units,
    retirements,
    segments_with,
)
from corfu.types import GoalId, Range, UnitId

from .goal_rules import GoalRules, active_goals
from .model import ReplicaState


class RetirementRules(GoalRules):
    """The rules of RETIRE_CHAIN."""

    def problem(self, state: ReplicaState, goal: Goal) -> str | None:
        """Return why the chains of the goal's units cannot be retired; None if they can."""
        has_replica = goal.replica is not None or goal.replaced != NO_REPLICA
        if not goal.units or has_replica or goal.parameters not in ((), (MOVE,)):
            return "it names no unit, a replica, or an unknown parameter"
        for other in active_goals(state, GoalKind.ADD_CHAIN, GoalKind.ABANDON_CHAIN):
            return f"the number of chains is changing: wait for the {other}"
        for id_ in goal.units:
            if not segments_with(state.active, [id_]) and id_ not in retired_units(state.goals):
                return f"unit {id_} is not in any chain"
            if _chain_of(state, id_) is None:
                return f"unit {id_} is changing chains: wait until the rebuilds are done"
        retired = retired_units(state.goals).union(*_chains_of(state, goal))
        if not any(map(retired.isdisjoint, newest_chains(state))):
            return "the last chain cannot be retired: first add another with corfu chain add"
        return None

    def on_added(self, state: ReplicaState, goal: Goal, /) -> ReplicaState:
        """Return the state with one goal for each chain, instead of its earlier one."""
        others = tuple(record for record in state.goals if record.goal.id != goal.id)
        chains = _chains_of(replace(state, goals=others), goal)
        superseded = [each for each in retirements(others) if each.units in chains]
        records = [record for record in others if record.goal not in superseded]
        for chain in chains:
            id_ = goal.id if chain == chains[0] else _derived_id(goal, b"chain", chain[0])
            records.append(GoalRecord(replace(goal, id=id_, units=chain), GoalStatus.ACTIVE, ""))
        return replace(state, goals=tuple(records))

    def is_reached(self, state: ReplicaState, goal: Goal) -> bool:
        """Return True if the chain takes no appends; for a move, if its units have left."""
        if MOVE in goal.parameters:
            listed = {unit.id for unit in state.active.units}.intersection(state.drained)
            return REMOVED in goal.parameters and listed.isdisjoint(goal.units)
        return all(each.end is not None for each in segments_with(state.active, goal.units))

    def cancel_problem(self, state: ReplicaState, record: GoalRecord) -> str | None:
        """Return why the chain cannot take appends again; None if it can."""
        goal = record.goal
        is_leaving = state.intent is not None and not segments_with(state.intent.layout, goal.units)
        if is_leaving or REMOVED in goal.parameters:
            return (
                "the chain has no entries any more: make each unit a spare with corfu unit drain "
                "UNIT --undo, and then run corfu chain add"
            )
        return None


def writable_chain_count(state: ReplicaState) -> int:
    """Return the number of wanted chains that are not retired."""
    return state.wanted_chains - len(retirements(state.goals))


def retirement_of(state: ReplicaState, id_: UnitId) -> GoalRecord | None:
    """Return the goal that has retired a unit's chain; None if there is none in effect."""
    for record in filter(is_retirement, reversed(state.goals)):
        goal = record.goal
        if REMOVED in goal.parameters:
            if id_ in goal.units and id_ in state.drained:
                return record
        elif id_ in goal.units or _chain_of(state, id_) == goal.units:
            return record
    return None


def newest_chains(state: ReplicaState) -> tuple[Chain, ...]:
    """Return the open chains of the active layout, and the newest chain of each other lineage."""
    layout = state.active
    outside = outside_chains(layout, state.wanted_chains, state.drained, retired_units(state.goals))
    return layout.open_segment.chains + outside


def _chain_of(state: ReplicaState, id_: UnitId) -> Chain | None:
    """Return the units to retire together with this one; None if its lineage is ambiguous."""
    known = [goal.units for goal in retirements(state.goals)]
    if own := next((units for units in known if id_ in units), None):
        return own
    lineage = connected_units(state.active, (id_,))
    if state.intent is not None:
        lineage = connected_units(state.intent.layout, tuple(lineage))
    chains = [chain for chain in newest_chains(state) if not lineage.isdisjoint(chain)]
    if len(chains) != 1:
        return None
    return next((units for units in known if not lineage.isdisjoint(units)), chains[0])


def _chains_of(state: ReplicaState, goal: Goal) -> list[Chain]:
    return list(dict.fromkeys(filter(None, (_chain_of(state, id_) for id_ in goal.units))))


def _derived_id(goal: Goal, purpose: bytes, id_: UnitId) -> GoalId:
    return GoalId(xxh3_128_digest(b"%b%b%d" % (goal.id, purpose, id_)))


def with_updated_retirements(state: ReplicaState, before: Layout) -> ReplicaState:
    """Update the goals of the retired chains after the successor of `before` was activated."""
    for goal in retirements(state.goals):
        updated = replace(goal, units=goal.units + _successors(state, before, goal))
        if not segments_with(state.active, updated.units):
            updated = replace(goal, parameters=(*goal.parameters, REMOVED))
            state = _with_drained_units(state, goal)
        records = (replace(r, goal=updated) if r.goal.id == goal.id else r for r in state.goals)
        state = replace(state, goals=tuple(records))
    return state


def _successors(state: ReplicaState, before: Layout, goal: Goal) -> Chain:
    """Return the units of a retired chain whose named units were all replaced.

    Other spares that have repaired the chain are not named, so that they become spares again.
    """
    named = set(goal.units)
    taken = retired_units(state.goals).union(*state.active.open_segment.chains)
    found: set[UnitId] = set()
    for old in segments_with(before, named):
        for new in state.active.segments:
            start, end = overlap(old, Range(new.start, new.end or state.active.first_offset))
            if start == end or len(old.chains) != len(new.chains):
                continue
            for was, now in zip(old.chains, new.chains, strict=True):
                is_merged = end <= state.trim_mark and {*was}.isdisjoint(now)
                if not named.isdisjoint(was) and taken.isdisjoint(now) and not is_merged:
                    found.update(now)
    return tuple(sorted(found))


def _with_drained_units(state: ReplicaState, goal: Goal) -> ReplicaState:
    """Return the state without a removed chain. Each unit's drain can be undone as usual."""
    drains = (
        Goal(_derived_id(goal, b"drain", id_), GoalKind.DRAIN_UNIT, (id_,))
        for id_ in goal.units
        if id_ not in state.drained
    )
    records = tuple(GoalRecord(each, GoalStatus.DONE, "its chain was retired") for each in drains)
    return replace(
        state,
        goals=state.goals + records,
        drained=tuple(sorted({*state.drained, *goal.units})),
        wanted_chains=max(1, state.wanted_chains - 1, len(state.active.open_segment.chains)),
    )

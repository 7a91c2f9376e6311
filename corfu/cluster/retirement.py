"""Retired chains: the definitions that servers and tools share. No I/O.

Each retired chain has one RETIRE_CHAIN goal, which names its units. The chain is *removed* once no
segment has it. The goal's `parameters` are (), or (1,) for a move; a removal appends a 2.
"""

from __future__ import annotations

from collections.abc import Iterable

from corfu.cluster.goals import Goal, GoalKind, GoalRecord, GoalStatus
from corfu.cluster.layout import Layout, Segment
from corfu.types import UnitId

MOVE = 1
REMOVED = 2


def is_retirement(record: GoalRecord) -> bool:
    """Return True for the goal of a chain that is retired or removed."""
    return record.goal.kind is GoalKind.RETIRE_CHAIN and record.status is not GoalStatus.CANCELLED


def retirements(records: Iterable[GoalRecord]) -> tuple[Goal, ...]:
    """Return the goals of the retired chains that are not yet removed."""
    goals = (record.goal for record in records if is_retirement(record))
    return tuple(goal for goal in goals if REMOVED not in goal.parameters)


def retired_units(records: Iterable[GoalRecord]) -> frozenset[UnitId]:
    """Return the units that the `retirements` name. They may join no other chain."""
    return frozenset(id_ for goal in retirements(records) for id_ in goal.units)


def moving_units(records: Iterable[GoalRecord]) -> frozenset[UnitId]:
    """Return the `retired_units` whose entries are moved."""
    return retired_units(record for record in records if MOVE in record.goal.parameters)


def segments_with(layout: Layout, units: Iterable[UnitId]) -> list[Segment]:
    """Return the segments that have one of these units."""
    ids = frozenset(units)
    return [each for each in layout.segments if not all(map(ids.isdisjoint, each.chains))]

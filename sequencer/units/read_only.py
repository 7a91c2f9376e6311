"""Read-only chains: lineages that are kept complete, but left out of the open segment. No I/O.

A read-only chain counts in `wanted_chains`, and the planner forms it like an open chain. No segment
records the result, so a unit that is *joining* it is listed outside all chains until it is rebuilt.
The unit's rebuild records tell the next leader its place, as they do for a detached unit.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence, Set

from corfu.cluster.capacity import SEGMENTS_MAX, DiskSpace, SpaceLevel
from corfu.cluster.goals import GoalKind
from corfu.cluster.layout import Layout
from corfu.cluster.maintenance import detached_units
from corfu.cluster.placement import Chain
from corfu.sequencer.state.goal_rules import active_goals
from corfu.sequencer.state.model import ReplicaState
from corfu.sequencer.state.retirement import writable_chain_count
from corfu.text.display import size_text
from corfu.types import Offset, UnitId

from .lineages import open_chain_indexes

_SIMILAR_SIZE_FACTOR = 1.2

Spaces = Mapping[UnitId, DiskSpace | None]
"""The space of each unit; None while the leader waits for the unit's first report."""


def joining_units(state: ReplicaState) -> frozenset[UnitId]:
    """Return the listed units that have not yet been in a chain, unlike those in maintenance."""
    unplaced = {(unit.id, unit.incarnation) for unit in detached_units(state.active)}
    found: set[UnitId] = set()
    for layout in reversed(state.history):
        if not unplaced:
            break
        found.update(id_ for id_, _ in unplaced - {(u.id, u.incarnation) for u in layout.units})
        unplaced &= {(unit.id, unit.incarnation) for unit in detached_units(layout)}
    return frozenset(found)


def space_levels(
    state: ReplicaState, spaces: Spaces, chains: Sequence[Sequence[UnitId]], outside: Set[UnitId]
) -> list[SpaceLevel]:
    """Return the level of each lineage's next chain, after the rebuilds that it needs.

    `outside` has the units of the chains that are not in the active open segment.
    """
    segment_count = len(state.active.segments)
    # Only a segment records a chain, so the first epoch opens even a full one.
    is_first = not state.active.epoch
    if is_first or len(chains) < 2 or not spaces:
        return [SpaceLevel.NORMAL] * len(chains)
    levels = []
    for chain, size in zip(chains, _stored_bytes(state, spaces, chains), strict=True):
        is_open = outside.isdisjoint(chain)
        found = (_unit_level(spaces[id_], size, is_open=is_open) for id_ in chain if id_ in spaces)
        level = max(found, default=SpaceLevel.NORMAL)
        if segment_count >= SEGMENTS_MAX:
            # No chain leaves any more, so one that returned without room would stop all appends.
            level = SpaceLevel.NORMAL if is_open else level
        elif 2 * segment_count >= SEGMENTS_MAX and level is not SpaceLevel.FULL:
            is_half_empty = all(2 * each.room > each.capacity for each in _known(spaces, chain))
            level = SpaceLevel.NORMAL if is_open or is_half_empty else SpaceLevel.LOW
        levels.append(level)
    return levels


def _unit_level(space: DiskSpace | None, chain_bytes: int, *, is_open: bool) -> SpaceLevel:
    if space is None:
        # A new leader changes nothing until the units have reported.
        return SpaceLevel.NORMAL if is_open else SpaceLevel.FULL
    return space.after_copying(chain_bytes).level(is_open=is_open)


def _stored_bytes(
    state: ReplicaState, spaces: Spaces, chains: Sequence[Sequence[UnitId]]
) -> list[int]:
    """Return the size of each lineage's entries in the closed segments."""
    sizes = [0] * len(chains)
    for closed in {segment.chains for segment in state.active.segments[:-1]}:
        for chain, number in zip(closed, open_chain_indexes(state, closed, chains), strict=True):
            if number is not None:
                # A unit may also store entries of a chain that it has left.
                size = min((space.used for space in _known(spaces, chain)), default=0)
                sizes[number] = max(sizes[number], size)
    return sizes


def _known(spaces: Spaces, units: Iterable[UnitId]) -> list[DiskSpace]:
    return [space for id_ in units if (space := spaces.get(id_)) is not None]


def chains_to_open(
    state: ReplicaState, levels: Mapping[Chain, SpaceLevel], outside: Set[UnitId]
) -> tuple[Chain, ...]:
    """Return those of the complete chains that take appends (rule `full-chain-leaves`)."""
    if active_goals(state, GoalKind.ADD_CHAIN) and len(levels) >= writable_chain_count(state):
        # The state machine ends this goal only in an epoch in which all chains are open.
        return tuple(levels)
    lowest = min(levels.values(), default=SpaceLevel.NORMAL)
    chosen = tuple(chain for chain, level in levels.items() if level is lowest)
    if lowest is SpaceLevel.FULL:
        # The open chains stay: they tell clients that the disks are full, and serve the gateways.
        return tuple(filter(outside.isdisjoint, chosen)) or chosen
    return chosen


def missing_space(spaces: Spaces, unit: UnitId, sources: Iterable[UnitId]) -> int:
    """Return how much space a unit lacks for a rebuild from `sources`; 0 if that is not known."""
    own = spaces.get(unit)
    others = _known(spaces, (id_ for id_ in sources if id_ != unit))
    return 0 if own is None else own.missing_for_rebuild(others)


def space_refusal(state: ReplicaState, spaces: Spaces, end: Layout) -> str | None:
    """Return which unit has no room for a chain that it joins in `end` (`rebuild-must-fit`)."""
    # The units that are already being rebuilt must not prevent their own replacement.
    members = {unit.id for unit in state.active.units}
    for segment in state.active.segments:
        if not segment.holds(start := max(segment.start, state.trim_mark)):
            continue
        for offset in map(Offset, range(start, start + len(segment.chains))):
            sources = segment.chain_of(offset)
            for id_ in sorted({*end.segment_of(start).chain_of(offset)} - members):
                if missing := missing_space(spaces, id_, sources):
                    return (
                        f"unit {id_} needs {size_text(missing)} more free disk for the entries of "
                        f"its chain: add space, or exclude it with corfu unit drain {id_}"
                    )
    return None


def size_rank(spaces: Spaces, chain: Iterable[UnitId], spare: UnitId) -> tuple[bool, int]:
    """Return a spare's sort key: the smallest disk that is as large as the chain's comes first.

    The smallest disk limits a chain. A new chain begins with the largest spare.
    """
    own = spaces.get(spare)
    if own is None:
        return False, 0
    largest = max(space.capacity for space in _known(spaces, spaces))
    wanted = min((space.capacity for space in _known(spaces, chain)), default=largest)
    steps = round(math.log(own.capacity / wanted, _SIMILAR_SIZE_FACTOR))
    return steps < 0, abs(steps)

"""The entries that detached units hold, and the places to which they return. No I/O.

Everything is derived from the replicated state, so every leader comes to the same result. A
*substitute* is the unit that takes a detached unit's new entries. It copies no old ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import pairwise

from corfu.generations import generation_of
from corfu.layout import Layout, Segment, Unit
from corfu.maintenance import detached_units
from corfu.placement import Chain
from corfu.sequencer.state.machine import is_rebuilt, join_ranges
from corfu.sequencer.state.model import Rebuilt, RecordRebuilt, ReplicaState
from corfu.types import OFFSET_MAX, Offset, Range, UnitId

from .lineages import open_chain_indexes


def retained_ranges(state: ReplicaState, unit: Unit) -> list[Rebuilt]:
    """Return the ranges that a unit held each time that it was detached.

    Rule `detached-once-closed`: they were all below closed_until then, so the unit has their final
    values, exactly as after a rebuild. Layouts from before a forced recovery prove nothing.
    """
    return [
        held
        for held in _ranges_at_detachment(state.history, state.active)
        if (held.unit, held.incarnation) == (unit.id, unit.incarnation)
        and held.end <= state.closed_until
    ]


# Each plan needs this many times, and token requests wait while the leader plans.
@lru_cache(maxsize=4)
def _ranges_at_detachment(history: tuple[Layout, ...], active: Layout) -> tuple[Rebuilt, ...]:
    return tuple(
        held
        for before, after in pairwise((*history, active))
        if generation_of(before.epoch) == generation_of(active.epoch)
        for unit in detached_units(after)
        for held in _served_ranges(before, unit)
    )


def unrecorded_ranges(state: ReplicaState) -> list[RecordRebuilt]:
    """Return the commands that record retained ranges as rebuilt, where a closed chain needs them.

    They cannot be recorded once and for all: an activation discards the records of a range that
    has been merged into the open segment.
    """
    layout = state.active
    closed = layout.segments[:-1]
    return [
        RecordRebuilt(
            layout.epoch, unit.id, unit.incarnation, held.start, held.end, held.chains, held.chain
        )
        for unit in layout.units
        if any(all(unit.id not in chain for chain in segment.chains) for segment in closed)
        for held in retained_ranges(state, unit)
        if any(unit.id not in chain for chain in _chains_in(closed, held))
        and not _is_recorded(state, held)
    ]


def held_chains(state: ReplicaState, unit: Unit) -> list[Chain]:
    """Return the active chains of which a unit has entries, whether it is in them or not."""
    segments = state.active.segments
    return [chain for held in _held_ranges(state, unit) for chain in _chains_in(segments, held)]


def with_returned(
    state: ReplicaState, opened: Sequence[Sequence[UnitId]], units: Iterable[Unit]
) -> list[list[UnitId]]:
    """Return the open chains with these detached units, and without their substitutes.

    A unit is omitted if its chain is unknown, or is full of units that hold as much as it does.
    """
    chains = [list(chain) for chain in opened]
    for unit in units:
        newest = max(_held_ranges(state, unit), key=lambda held: held.end, default=None)
        if newest is None:
            continue
        segment = state.active.segment_of(Offset(newest.end - 1))
        number = open_chain_indexes(state, segment.chains, opened)[newest.chain]
        if number is None:
            continue
        chain = chains[number]
        chain.append(unit.id)
        copies = [id_ for id_ in chain if id_ not in state.drained]
        if len(copies) > state.wanted_replicas:
            ranks = {id_: _seniority(state, id_, newest.end) for id_ in reversed(copies)}
            chain.remove(min(ranks, key=ranks.__getitem__))
    return chains


def substitutes(state: ReplicaState, opened: Sequence[Chain]) -> frozenset[UnitId]:
    """Return the units that will leave these open chains when the detached units return."""
    members = frozenset(id_ for chain in opened for id_ in chain)
    absent = [unit for unit in detached_units(state.active) if unit.id not in members]
    return members.difference(*with_returned(state, opened, absent))


def _served_ranges(layout: Layout, unit: Unit) -> list[Rebuilt]:
    """Return the ranges of the chains that a unit is in."""
    key = (unit.id, unit.incarnation)
    return [
        Rebuilt(*key, segment.start, segment.end or OFFSET_MAX, len(segment.chains), index)
        for segment in layout.segments
        for index, chain in enumerate(segment.chains)
        if unit.id in chain and layout.unit(unit.id).incarnation == unit.incarnation
    ]


def _held_ranges(state: ReplicaState, unit: Unit) -> list[Rebuilt]:
    rebuilt = (done for done in state.rebuilt if done.unit == unit.id)
    return [*_served_ranges(state.active, unit), *rebuilt, *retained_ranges(state, unit)]


def _seniority(state: ReplicaState, id_: UnitId, end: Offset) -> tuple[int, int]:
    """Return a sort key: how far back a unit's ranges below `end` reach, and their total length."""
    ranges = [
        Range(held.start, min(held.end, end))
        for unit in state.active.units
        if unit.id == id_
        for held in _held_ranges(state, unit)
        if held.start < end
    ]
    first = min((each.start for each in ranges), default=end)
    return end - first, sum(each.end - each.start for each in join_ranges(ranges))


def _chains_in(segments: Iterable[Segment], held: Rebuilt) -> list[Chain]:
    """Return the chains that store a range, except abandoned ones."""
    return [
        segment.chains[held.chain]
        for segment in segments
        if segment.start < held.end
        and held.start < (segment.end or OFFSET_MAX)
        and segment.chains[held.chain]
    ]


def _is_recorded(state: ReplicaState, held: Rebuilt) -> bool:
    bounds = Segment(held.start, held.end, state.active.segment_of(held.start).chains)
    return is_rebuilt(state, (held.unit, held.incarnation), bounds, held.chain)

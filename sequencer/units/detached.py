"""The places to which units return after a maintenance or a failure. No I/O.

A *substitute* is the unit that takes an absent unit's new entries. It gives up its place to a
returning unit that holds more of the old ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from corfu.cluster.layout import Unit, join_ranges
from corfu.cluster.maintenance import detached_units
from corfu.cluster.placement import Chain
from corfu.sequencer.state.model import Rebuilt, ReplicaState
from corfu.sequencer.state.retained import parts_in, ranges_at_detachment, served_ranges
from corfu.types import Offset, Range, UnitId

from .lineages import open_chain_indexes


def held_chains(state: ReplicaState, unit: Unit) -> list[Chain]:
    """Return the active chains of which a unit has entries, whether it is in them or not."""
    segments = state.active.segments
    return [
        segment.chains[held.chain]
        for held in _held_ranges(state, unit)
        for segment, _ in parts_in(segments, held)
    ]


def with_returned(
    state: ReplicaState, opened: Sequence[Sequence[UnitId]], units: Iterable[Unit]
) -> list[list[UnitId]]:
    """Return the open chains with these returning units, and without their substitutes.

    A unit is omitted if its chain is unknown, or is full of units that hold as much as it does.
    """
    chains = [list(chain) for chain in opened]
    for unit in units:
        newest = max(_held_ranges(state, unit), key=lambda held: held.end, default=None)
        if newest is None:
            continue
        segment = state.active.segment_of(Offset(newest.end - 1))
        if len(segment.chains) != newest.chains:
            continue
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


def returning_spares(
    state: ReplicaState, spares: Iterable[Unit], retained: Iterable[Rebuilt]
) -> list[Unit]:
    """Return the spares that retain entries which have fewer copies than wanted."""
    needed = {
        (held.unit, held.incarnation)
        for held in retained
        for segment, part in parts_in(state.active.segments, held)
        if len(segment.chains[held.chain]) < state.wanted_replicas and part.end > state.trim_mark
    }
    return [unit for unit in spares if (unit.id, unit.incarnation) in needed]


def substitutes(state: ReplicaState, opened: Sequence[Chain]) -> frozenset[UnitId]:
    """Return the units that will leave these open chains when the detached units return."""
    members = frozenset(id_ for chain in opened for id_ in chain)
    absent = [unit for unit in detached_units(state.active) if unit.id not in members]
    return members.difference(*with_returned(state, opened, absent))


def _held_ranges(state: ReplicaState, unit: Unit) -> list[Rebuilt]:
    rebuilt = (done for done in state.rebuilt if done.unit == unit.id)
    return [*served_ranges(state.active, unit), *rebuilt, *ranges_at_detachment(state, unit)]


def _seniority(state: ReplicaState, id_: UnitId, end: Offset) -> tuple[int, int]:
    """Return a sort key: how far back a unit's ranges below `end` reach, and their total length."""
    ranges = [
        Range(held.start, min(held.end, end))
        for unit in (*state.active.units, *state.registered)
        if unit.id == id_
        for held in _held_ranges(state, unit)
        if held.start < end
    ]
    first = min((each.start for each in ranges), default=end)
    return end - first, sum(each.end - each.start for each in join_ranges(ranges))

"""Planning of the copies that serve a closed range once its chain has no live unit. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import pairwise

from msgspec.structs import asdict, replace

from corfu.cluster.layout import Layout, Unit, overlap
from corfu.messages import OffsetRun
from corfu.sequencer.state.model import ProposeLayout, ProposeWithCopies, Rebuilt, ReplicaState
from corfu.sequencer.state.retained import (
    FinalRange,
    joined,
    parts_in,
    proven_ranges,
    served_ranges,
)
from corfu.types import Offset, Range, UnitId


def with_last_copies(
    state: ReplicaState,
    proposal: ProposeLayout,
    retained: Iterable[Rebuilt],
    *,
    dead: frozenset[UnitId],
    running: Collection[UnitId],
) -> ProposeLayout:
    """Add the units that have entries of a dead or abandoned chain: rule `last-copy-serves`.

    An abandoned chain also takes units that are not running, as its entries would be LOST.
    """
    segments = state.active.segments
    planned = dict(zip(segments, proposal.chains_below, strict=True))
    known = (*state.registered, *state.active.units, *proposal.units)
    units: dict[UnitId, Unit] = {each.id: each for each in known}
    reformatted = {unit.id for unit in state.registered} & {unit.id for unit in state.active.units}
    gone = reformatted.union(proposal.abandoned)
    places: dict[tuple[UnitId, int], int] = {}
    copies: list[Rebuilt] = []
    for held in joined((*state.rebuilt, *retained)):
        unit = units.get(held.unit)
        if unit is None or unit.incarnation != held.incarnation or unit.id in gone:
            continue
        for segment, part in parts_in(segments, held):
            chain = planned[segment][held.chain]
            is_needed = not chain or (dead.issuperset(chain) and unit.id in running)
            if not is_needed or part.end <= state.trim_mark:
                continue
            # A unit cannot be in two chains of a segment.
            is_free = all(unit.id not in each for each in planned[segment])
            if is_free and places.setdefault((unit.id, segment.start), held.chain) == held.chain:
                copies.append(part)
    if not copies:
        return proposal
    ids = {unit.id for unit in proposal.units} | {copy.unit for copy in copies}
    proposal = replace(proposal, units=tuple(units[id_] for id_ in sorted(ids)))
    return ProposeWithCopies(**asdict(proposal), copies=tuple(copies))


def lost_runs(state: ReplicaState, new: Layout) -> Iterator[OffsetRun]:
    """Yield the untrimmed offsets that have a chain in the active layout, but none in `new`."""
    for now in new.segments:
        if now.end is None:
            continue
        step = len(now.chains)
        granted = Range(max(now.start, state.trim_mark), min(now.end, state.reserved_until))
        for old in state.active.segments:
            start, end = overlap(old, granted)
            # A restriped segment has no LOST offsets.
            for index, chain in enumerate(old.chains if len(old.chains) == step else ()):
                if start < end and chain and not now.chains[index]:
                    first = Offset(start + (index - start) % step)
                    if first < end:
                        yield OffsetRun(first, end, step)


def former_unit_notes(
    state: ReplicaState,
    lost: Sequence[OffsetRun],
    older: Sequence[FinalRange],
    abandoned: Collection[UnitId],
    present: Collection[UnitId],
) -> list[str]:
    """Describe the units that are not abandoned, but whose folders may have entries of `lost`."""
    layouts = (*state.history, state.active)
    final = _first_lost({each.held for each in (*older, *proven_ranges(state, layouts))}, lost)
    served = {
        replace(held, end=min(held.end, after.first_offset))
        for before, after in pairwise(layouts)
        for unit in before.units
        for held in served_ranges(before, unit)
    }
    # The directory keeps only the final part of an older range, so add the chain's next offset.
    served |= {replace(each.held, end=each.held.end + each.held.chains) for each in older}
    notes: list[str] = []
    for id_, first in sorted((final | _first_lost(served, lost)).items()):
        if id_ in abandoned:
            continue
        if id_ in final and id_ not in present:
            notes.append(
                f"unit {id_} does not answer, but had some of these entries: if its folder still "
                "exists, start it first"
            )
        else:
            notes.append(
                f"unit {id_} may have stored some of these entries, from offset {first} on, before "
                "it left the chain: they cannot be proven final, and are given up too"
            )
    return notes


def _first_lost(ranges: Iterable[Rebuilt], lost: Sequence[OffsetRun]) -> dict[UnitId, Offset]:
    """Return, for each unit, the first offset of `lost` that lies in one of its ranges."""
    found: dict[UnitId, Offset] = {}
    for held in ranges:
        for run in lost:
            start = max(held.start, run.start)
            first = Offset(start + (run.start - start) % run.step)
            is_same_chain = (held.chains, held.chain) == (run.step, run.start % run.step)
            if is_same_chain and first < min(held.end, run.end):
                found[held.unit] = min(first, found.get(held.unit, first))
    return found

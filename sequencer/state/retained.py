"""The entries that units retain from chains that they have left. No I/O.

The history of layouts shows where an incarnation held final values, whether it then failed or was
detached for maintenance. `leader/retained.py` asks the unit which of them its folder still has.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise

from msgspec import Struct
from msgspec.structs import replace

from corfu.cluster.generations import generation_of
from corfu.cluster.layout import Layout, Segment, Unit, join_ranges, overlap, segments_in
from corfu.cluster.maintenance import detached_units
from corfu.types import OFFSET_MAX, Epoch, Incarnation, Offset, Range, SyncMode, UnitId

from .closing import open_ranges
from .model import Rebuilt, ReplicaState


class FinalRange(Struct, frozen=True):
    """A closed range that was final while a unit was in its chain, in the layout of `epoch`."""

    epoch: Epoch
    held: Rebuilt


def served_ranges(layout: Layout, unit: Unit) -> list[Rebuilt]:
    """Return the ranges of the chains that a unit is in."""
    key = (unit.id, unit.incarnation)
    return [
        Rebuilt(*key, segment.start, segment.end or OFFSET_MAX, len(segment.chains), index)
        for segment in layout.segments
        for index, chain in enumerate(segment.chains)
        if unit.id in chain and layout.unit(unit.id).incarnation == unit.incarnation
    ]


def final_ranges(
    state: ReplicaState,
    unit: Unit,
    older: Iterable[FinalRange] = (),
    sealed: Mapping[Incarnation, Epoch] | None = None,
) -> list[Rebuilt]:
    """Return the ranges in which every value that a unit's folder has is final.

    `older` has the ranges from before the history. `sealed` has the folder's incarnations, each
    with its last sealed epoch. With None, the result is the most that any folder of this unit can
    have.
    """
    return joined(
        replace(each.held, incarnation=unit.incarnation)
        for each in (*older, *proven_ranges(state, (*state.history, state.active), unit.id))
        if each.held.unit == unit.id
        # Rule `retained-by-this-folder`.
        and (sealed is None or sealed.get(each.held.incarnation, 0) >= each.epoch)
    )


def proven_ranges(
    state: ReplicaState, layouts: Sequence[Layout], only: UnitId | None = None
) -> Iterator[FinalRange]:
    """Yield the final ranges that consecutive layouts prove, for all units or `only` one."""
    for before, after, closed in _ended_epochs(state, layouts):
        for unit in before.units:
            if not closed or only not in (None, unit.id):
                continue
            # A unit that stays attached may resume after a power loss as the same incarnation.
            if before.sync is SyncMode.OS and served_ranges(after, unit):
                continue
            # Rule `retained-below-closed`.
            for held in served_ranges(before, unit):
                chain = before.segment_of(held.start).chains[held.chain]
                end = min(held.end, max(closed.get(id_, Offset(0)) for id_ in chain))
                if end > state.closed_until:
                    end = min(end, _closed_end(state, held))
                if held.start < end:
                    yield FinalRange(before.epoch, replace(held, end=end))


def _closed_end(state: ReplicaState, held: Rebuilt) -> Offset:
    """Return where a range stops being closed. A chain may fail before it closes up to a bound."""
    starts = (
        each.start
        for each in open_ranges(state)
        if (each.stripes, each.stripe) == (held.chains, held.chain) and held.start < each.end
    )
    return min(starts, default=held.end)


def _ended_epochs(
    state: ReplicaState, layouts: Sequence[Layout]
) -> Iterator[tuple[Layout, Layout, Mapping[UnitId, Offset]]]:
    """Yield each past layout, its successor, and how far each unit's chains were final by then.

    A unit's bound proves nothing about other chains, because those may have been unsealed. Layouts
    from before a forced recovery prove nothing at all.
    """
    bounds = {(gone.unit, gone.incarnation): gone.bound for gone in state.left}
    closed: dict[UnitId, Offset] = {}
    for before, after in pairwise(layouts):
        if generation_of(before.epoch) != generation_of(state.active.epoch):
            continue
        left = {(unit.id, unit.incarnation) for unit in before.units}
        left -= {(unit.id, unit.incarnation) for unit in after.units}
        known = [(key[0], bounds.get(key) or Offset(0)) for key in left]
        known += [
            (held.unit, held.end)
            for held in _detached_between(before, after)
            if held.end <= state.closed_until_of(held.unit)
        ]
        for id_, end in known:
            if closed.get(id_, 0) < end:
                closed[id_] = end
        yield before, after, closed


def _detached_between(before: Layout, after: Layout) -> list[Rebuilt]:
    """Rule `detached-once-closed`: these ranges were all closed."""
    return [held for unit in detached_units(after) for held in served_ranges(before, unit)]


def ranges_at_detachment(state: ReplicaState, unit: Unit) -> list[Rebuilt]:
    """Return the final ranges that are known without a reply: those that a unit handed over."""
    return [
        held
        for held in _all_detachments(state.history, state.active)
        if (held.unit, held.incarnation) == (unit.id, unit.incarnation)
        and held.end <= state.closed_until_of(unit.id)
    ]


# Each plan needs this many times, and token requests wait while the leader plans.
@lru_cache(maxsize=4)
def _all_detachments(history: tuple[Layout, ...], active: Layout) -> tuple[Rebuilt, ...]:
    return tuple(
        held
        for before, after in pairwise((*history, active))
        if generation_of(before.epoch) == generation_of(active.epoch)
        for held in _detached_between(before, after)
    )


def joined(ranges: Iterable[Rebuilt]) -> list[Rebuilt]:
    """Return the union of the ranges of each unit and chain."""
    places: dict[Rebuilt, list[Range]] = defaultdict(list)
    for held in ranges:
        places[replace(held, start=0, end=0)].append(Range(held.start, held.end))
    return [
        replace(place, start=start, end=end)
        for place, parts in places.items()
        for start, end in join_ranges(parts)
    ]


def parts_in(segments: Sequence[Segment], held: Rebuilt) -> Iterator[tuple[Segment, Rebuilt]]:
    """Yield each segment that stores a part of a range, with that part. LOST parts are omitted."""
    for segment in segments_in(segments, held.start, held.end):
        start, end = overlap(segment, Range(held.start, held.end))
        if start < end and len(segment.chains) == held.chains and segment.chains[held.chain]:
            yield segment, replace(held, start=start, end=end)


def unserved(segments: Sequence[Segment], ranges: Iterable[Rebuilt]) -> list[Rebuilt]:
    """Return the parts of these ranges whose chain does not have their unit."""
    return joined(
        part
        for held in ranges
        for segment, part in parts_in(segments, held)
        if held.unit not in segment.chains[held.chain]
    )

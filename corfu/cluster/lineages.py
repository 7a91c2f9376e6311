"""Lineages: the chains of a layout, over all segments, that share units. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence, Set
from functools import partial
from typing import NamedTuple

from corfu.cluster.layout import Layout
from corfu.cluster.placement import Chain
from corfu.types import UnitId


class OutsideChain(NamedTuple):
    """The newest chain of a lineage outside the open segment, with its segment's number."""

    units: Chain
    segment: int
    position: int


def outside_chains(
    layout: Layout,
    wanted_chains: int,
    drained: Collection[UnitId],
    retired: Set[UnitId] = frozenset(),
) -> tuple[Chain, ...]:
    """Return the newest chain of each lineage that is wanted, but not in the open segment.

    Such a chain is read-only, is down, or has fewer than `min_replicas` units.
    """
    found = locate_outside_chains(layout, wanted_chains, drained, retired)
    return tuple(each.units for each in found)


def locate_outside_chains(
    layout: Layout,
    wanted_chains: int,
    drained: Collection[UnitId],
    retired: Set[UnitId] = frozenset(),
) -> list[OutsideChain]:
    """Return the `outside_chains` with their places, beginning with the last one to have left."""
    known = list(layout.open_segment.chains)
    missing = wanted_chains - len(known)
    if missing <= 0:
        return []
    found: list[OutsideChain] = []
    for number in reversed(range(len(layout.segments) - 1)):
        chains = layout.segments[number].chains
        if all(chain in known for chain in chains):
            continue
        for position, match in enumerate(distinct_open_chains(layout, chains, known)):
            if match is not None:
                continue
            if units := tuple(id_ for id_ in chains[position] if all(id_ not in c for c in known)):
                known.append(units)
                found.append(OutsideChain(units, number, position))
    # The last unit of a chain may have failed, while former units have continued the chain.
    likely = sorted(found, key=lambda each: _is_short_during_outage(layout, each, wanted_chains))
    # A chain whose units were all replaced at once shares none with its successor.
    likely.sort(key=lambda c: (_was_replaced(layout, c), {*c.units} <= {*drained}))
    # A retired chain is known to have no successor.
    likely.sort(key=lambda each: retired.isdisjoint(each.units))
    return [each for each in found if each in likely[:missing]]


def _is_short_during_outage(layout: Layout, chain: OutsideChain, wanted_chains: int) -> bool:
    """Return True if a chain is too short for appends, and its segment lacks another chain."""
    is_short = len(chain.units) < layout.min_replicas
    return is_short and len(layout.segments[chain.segment].chains) < wanted_chains


def _was_replaced(layout: Layout, chain: OutsideChain) -> bool:
    """Return True if the next segment has a new lineage in the place of this chain."""
    own, following = layout.segments[chain.segment : chain.segment + 2]
    if len(own.chains) != len(following.chains):
        return False
    successor = set(following.chains[chain.position])
    earlier = (c for segment in layout.segments[: chain.segment + 1] for c in segment.chains)
    return all(map(successor.isdisjoint, earlier))


def distinct_open_chains(
    layout: Layout, chains: Sequence[Chain], opened: Sequence[Sequence[UnitId]]
) -> list[int | None]:
    """Match the chains of a segment with connected open chains, using each at most once.

    After an exchange, a chain shares units with two open chains, so the most shared units decide.
    """
    found: list[int | None] = [None] * len(chains)
    place = {id_: number for number, each in enumerate(opened) for id_ in each}
    for widen in (set, partial(connected_units, layout)):
        shared = Counter(
            (index, place[id_])
            for index, chain in enumerate(chains)
            if found[index] is None
            for id_ in widen(chain)
            if id_ in place
        )
        for index, number in sorted(shared, key=lambda at: (-shared[at], at[0] != at[1], at)):
            if found[index] is None and number not in found:
                found[index] = number
    return found


def connected_units(layout: Layout, chain: Chain) -> set[UnitId]:
    """Return all units that are connected to `chain` through shared chains, transitively."""
    connected = set(chain)
    chains = [set(c) for c in {c for segment in layout.segments for c in segment.chains}]
    while more := [
        each for each in chains if not each.isdisjoint(connected) and not each <= connected
    ]:
        connected.update(*more)
    return connected

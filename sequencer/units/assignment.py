"""The assignment of spares to several chains that has the lowest overlap. No I/O.

Giving each chain its best spare in turn can leave only a bad one for the last chain. The problem is
a minimum-cost flow from the chains, through zones and machines, to the spares. The n-th unit of a
chain in one zone or machine costs n - 1 there, so the flow's cost is the overlap. An assignment is
optimal exactly if the residual graph has no negative cycle.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import NamedTuple

from corfu.cluster.placement import UnitLocation, overlap_of
from corfu.types import UnitId

_ZONE_COST = 1 << 32
"""The cost of two copies in one zone, which exceeds that of any overlap on machines."""

_UNUSED = "unused spares"

Urgency = Callable[[int, int], Hashable | None]
"""Maps a chain's index and length to its need for another unit; None if that is not negotiable."""


class _Arc(NamedTuple):
    """An arc of the residual graph, on which `chain` may gain or lose a spare at a location."""

    source: Hashable
    target: Hashable
    cost: int = 0
    chain: int = 0
    gained: UnitLocation | None = None
    lost: UnitId | None = None


def best_assignment(
    chains: Sequence[Sequence[UnitId]],
    spares: Sequence[UnitId],
    locations: Mapping[UnitId, UnitLocation],
    urgency: Urgency,
) -> list[list[UnitId]]:
    """Return the chains with their spares reassigned, if that lowers the overlap.

    `spares` has the units that may change places, in chains or not, in order of preference. A chain
    gives up a spare without getting another only for a chain with the same urgency.
    """
    best = [list(chain) for chain in chains]
    fixed = overlap_of(([id_ for id_ in c if id_ not in spares] for c in chains), locations)
    while (overlap := overlap_of(best, locations)) > fixed:
        cycle = _negative_cycle(list(_arcs(best, spares, locations, urgency)))
        changed = _after_cycle(best, spares, locations, cycle)
        # The costs are inexact if the units of one machine report different zones.
        if overlap_of(changed, locations) >= overlap:
            break
        best = changed
    return best


def _zone(location: UnitLocation) -> Hashable:
    return location.zone or (location.machine,)


def _arcs(
    chains: Sequence[Sequence[UnitId]],
    spares: Sequence[UnitId],
    locations: Mapping[UnitId, UnitLocation],
    urgency: Urgency,
) -> Iterator[_Arc]:
    places = list(dict.fromkeys(locations[id_] for id_ in spares))
    unused = {locations[id_] for id_ in {*spares}.difference(*chains)}
    yield from (_Arc(_UNUSED, place) for place in places)
    yield from (_Arc(place, _UNUSED) for place in places if place in unused)
    for number, chain in enumerate(chains):
        assigned = [id_ for id_ in chain if id_ in spares]
        if (need := urgency(number, len(chain))) is not None:
            yield _Arc(("need", need), number)
        elif not assigned:
            continue
        if assigned and (need := urgency(number, len(chain) - 1)) is not None:
            yield _Arc(number, ("need", need))
        zones = Counter(_zone(locations[id_]) for id_ in chain)
        machines = Counter(locations[id_].machine for id_ in chain)
        for zone in dict.fromkeys(map(_zone, places)):
            yield _Arc(number, (number, zone), _ZONE_COST * zones[zone])
        for place in places:
            yield _Arc((number, _zone(place)), place, machines[place.machine], number, place)
        for id_ in assigned:
            place = locations[id_]
            zone = _zone(place)
            yield _Arc(place, (number, zone), 1 - machines[place.machine], number, lost=id_)
            yield _Arc((number, zone), number, _ZONE_COST * (1 - zones[zone]))


def _negative_cycle(arcs: Sequence[_Arc]) -> list[_Arc]:
    """Return the arcs of a cycle with a negative cost, or [] if there is none (Bellman-Ford)."""
    distances: dict[Hashable, int] = {}
    reached_by: dict[Hashable, _Arc] = {}
    while True:
        node = None
        for arc in arcs:
            distance = distances.get(arc.source, 0) + arc.cost
            if distance < distances.get(arc.target, 0):
                node = arc.target
                distances[node] = distance
                reached_by[node] = arc
        if node is None:
            return []
        path: list[Hashable] = []
        while node in reached_by and node not in path:
            path.append(node)
            node = reached_by[node].source
        if node in path:
            return [reached_by[each] for each in path[path.index(node) :]]


def _after_cycle(
    chains: Sequence[Sequence[UnitId]],
    spares: Sequence[UnitId],
    locations: Mapping[UnitId, UnitLocation],
    cycle: Sequence[_Arc],
) -> list[list[UnitId]]:
    lost = {arc.lost for arc in cycle}
    changed = [[id_ for id_ in chain if id_ not in lost] for chain in chains]
    for arc in cycle:
        if arc.gained is not None:
            unused = {*spares}.difference(*changed)
            spare = next(id_ for id_ in spares if id_ in unused and locations[id_] == arc.gained)
            changed[arc.chain].append(spare)
    return changed

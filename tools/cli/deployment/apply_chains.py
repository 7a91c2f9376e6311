"""The choice of units for the vacancies of chains, across machines and zones. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations, product

from corfu.cluster.placement import Chain, Overlap, Replacement, UnitLocation, overlap_of
from corfu.types import UnitId

Locations = Mapping[UnitId, UnitLocation]


def fill_chains(
    chains: Sequence[Chain], spares: Sequence[UnitId], copies: int, locations: Locations
) -> tuple[Chain, ...]:
    """Extend the chains to `copies` units, as far as the spares last, with little overlap.

    All chains are considered together, because the best spare for one may be the only good one for
    another. The spares are chosen greedily, and then exchanged while that lowers the overlap.
    """
    filled = [list(chain) for chain in chains]
    free = list(spares)
    for chain in filled:
        while free and len(chain) < copies:
            chain.append(_best_spare(chain, free, locations))
            free.remove(chain[-1])
    groups = [*zip(filled, map(len, chains), strict=True), (free, 0)]
    places = [(units, index) for units, kept in groups for index in range(kept, len(units))]
    has_improved = True
    while has_improved and any(overlap_of(filled, locations)):
        has_improved = False
        for (one, first), (other, second) in combinations(places, 2):
            if one is other:
                continue
            changed = [one] if other is free else [one, other]
            if not any(before := overlap_of(changed, locations)):
                continue
            one[first], other[second] = other[second], one[first]
            if overlap_of(changed, locations) < before:
                has_improved = True
            else:
                one[first], other[second] = other[second], one[first]
    return tuple(map(tuple, filled))


def _best_spare(chain: Sequence[UnitId], free: Sequence[UnitId], locations: Locations) -> UnitId:
    """Return the spare with the least overlap, from the zone and machine with the most spares."""
    zones = Counter(locations[id_].zone for id_ in free)
    machines = Counter(locations[id_].machine for id_ in free)

    def rank(id_: UnitId) -> tuple[Overlap, int, int]:
        own = locations[id_]
        return overlap_of([[*chain, id_]], locations), -zones[own.zone], -machines[own.machine]

    return min(free, key=rank)


def freeing_replacement(
    chains: Sequence[Chain], spares: Sequence[UnitId], copies: int, locations: Locations
) -> Replacement | None:
    """Return a replacement after which `fill_chains` has less overlap, if there is one.

    For example, if all spares are on one new machine, they must first take places in the existing
    chains. The replaced units can then form the new chain.
    """
    current = overlap_of(fill_chains(chains, spares, copies, locations), locations)
    if current == overlap_of(chains, locations):
        return None
    for each in _harmless_replacements(chains, spares, locations):
        changed = list(chains)
        changed[each.chain] = each.applied_to(chains[each.chain])
        free = sorted({*spares, each.outgoing} - {each.incoming})
        if overlap_of(fill_chains(changed, free, copies, locations), locations) < current:
            return each
    return None


def _harmless_replacements(
    chains: Sequence[Chain], spares: Sequence[UnitId], locations: Locations
) -> Iterator[Replacement]:
    """Yield the replacements that add no overlap to their chain, with one spare per location."""
    distinct = {locations[id_]: id_ for id_ in spares}.values()
    for number, chain in enumerate(chains):
        before = overlap_of([chain], locations)
        for outgoing, incoming in product(reversed(chain), distinct):
            each = Replacement(number, outgoing, incoming)
            differs = locations[outgoing] != locations[incoming]
            if differs and overlap_of([each.applied_to(chain)], locations) <= before:
                yield each


def shortened(chain: Chain, copies: int, locations: Locations) -> Chain:
    """Return the `copies` units of a chain that have the least overlap, preferring the head."""
    choices = combinations(chain, min(copies, len(chain)))
    return min(choices, key=lambda each: overlap_of([each], locations))

"""Lineages: which open chain continues each chain of an older segment. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial

from corfu.layout import Layout
from corfu.placement import Chain
from corfu.sequencer.state.model import (
    ReplicaState,
)
from corfu.types import UnitId


def open_chain_indexes(
    state: ReplicaState, chains: Sequence[Chain], opened: Sequence[Sequence[UnitId]]
) -> list[int | None]:
    """Return, for each chain of a segment, the index of the open chain of its lineage."""
    found = distinct_open_chains(state.active, chains, opened)
    # A chain may no longer share any unit with its newest chain. It is then matched by its index,
    # or else with an open chain that no other chain of the segment matches.
    free = [number for number in range(len(opened)) if number not in found]
    alone = [index for index, number in enumerate(found) if number is None and chains[index]]
    for index in sorted(alone, key=lambda each: each not in free):
        if len(opened) < max(len(chains), state.wanted_chains) or not free:
            # While an open chain is missing, this chain may belong to the missing one.
            break
        found[index] = free.pop(free.index(index) if index in free else 0)
    return found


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
    connected, chains = set(chain), [set(c) for segment in layout.segments for c in segment.chains]
    while more := [
        each for each in chains if not each.isdisjoint(connected) and not each <= connected
    ]:
        connected.update(*more)
    return connected

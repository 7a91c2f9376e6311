"""Machines and zones of the simulated units, and the check that placement has converged.

The check tries every replacement and exchange itself, so that it does not depend on the leader's
search for moves.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import combinations

from corfu.cluster.placement import UnitLocation
from corfu.sequencer.state.model import ReplicaState
from corfu.sequencer.units.pins import pinned_units
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.options import Options
from corfu.types import UnitId

_SHUFFLED_SHARE = 0.2
"""Fraction of the runs that start from a random placement instead of the worst one."""


def draw_locations(seed: int, options: Options, units: int) -> dict[UnitId, UnitLocation]:
    """Return a location for each unit; none if every unit has its own machine."""
    if not options.machines:
        return {}
    rng = generator("locations", seed)
    # Consecutive units form the first chains, so sorted machines are the worst placement.
    machines = sorted(number % options.machines for number in range(units))
    if rng.random() < _SHUFFLED_SHARE:
        rng.shuffle(machines)
    return {
        UnitId(id_): UnitLocation(f"m{at}", f"z{at % options.zones}" if options.zones else None)
        for id_, at in enumerate(machines, 1)
    }


def placement_problem(state: ReplicaState, locations: Mapping[UnitId, UnitLocation]) -> str | None:
    """Describe how the placement could still improve; None if it has converged."""
    if not locations:
        return None
    layout = state.active
    chains = layout.open_segment.chains
    newest = {frozenset(chain) for chain in chains}
    for segment in layout.segments:
        for chain in segment.chains:
            if chain and frozenset(chain) not in newest:
                return f"placement: chain {chain} of the segment at {segment.start} has not moved"
    # Units that have just left count too, because they return as spares.
    movable = sorted(locations.keys() - {*state.drained} - pinned_units(state))
    current = _shared_pairs(chains, locations)
    for one, other in combinations(movable, 2):
        swap = {one: other, other: one}
        if _shared_pairs([[swap.get(u, u) for u in c] for c in chains], locations) < current:
            return f"placement: units {one} and {other} should change places in {chains}"
    return None


def _shared_pairs(
    chains: Sequence[Sequence[UnitId]], locations: Mapping[UnitId, UnitLocation]
) -> tuple[int, int]:
    """Return how many pairs of copies share a zone, and how many share a machine."""
    pairs = [(locations[a], locations[b]) for chain in chains for a, b in combinations(chain, 2)]
    return (
        sum((a.zone or a.machine) == (b.zone or b.machine) for a, b in pairs),
        sum(a.machine == b.machine for a, b in pairs),
    )

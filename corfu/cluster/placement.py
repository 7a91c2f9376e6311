"""Placement of copies on machines and zones, and the moves that improve it. No I/O.

The leader uses this module to repair the placement, and the tools use it to report the placement,
so both agree on whether the cluster could do better.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import combinations
from typing import NamedTuple

from msgspec import Struct

from corfu.cluster.addresses import LOOPBACK_HOSTS, is_unspecified
from corfu.types import Address, UnitId

Chain = tuple[UnitId, ...]

REPAIR_COUNTER = "placement_repair"
"""Counter of a replica: 1 if it repairs placement, 0 if not."""


_ZONE_COUNTER, _MACHINE_COUNTER = "zone_", "machine_"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,252}")


def checked_name(text: str) -> str:
    """Return the name of a zone or machine. Raises ValueError if it is invalid."""
    if not _NAME.fullmatch(text):
        raise ValueError(
            f"invalid name {text!r}: expected up to 253 letters, digits, '.', '_' or '-', "
            "beginning with a letter or digit"
        )
    return text


def location_counters(zone: str | None, machine: str | None) -> dict[str, int]:
    """Return the counters with which a unit reports its configured zone and machine."""
    names = {_ZONE_COUNTER: zone, _MACHINE_COUNTER: machine}
    return {prefix + name: 1 for prefix, name in names.items() if name is not None}


class UnitLocation(Struct, frozen=True):
    """The failure domains of a storage unit: its machine, and its zone if one is configured."""

    machine: str
    zone: str | None = None

    def shares_zone(self, other: UnitLocation) -> bool:
        """Return True if both are known to be in one zone."""
        if self.zone is None or other.zone is None:
            return self.machine == other.machine
        return self.zone == other.zone


def location_of(address: Address, counters: Iterable[str] = ()) -> UnitLocation:
    """Return a unit's location, from its numeric address and the names of its counters."""
    local = address.host in LOOPBACK_HOSTS or is_unspecified(address)
    machine, zone = LOOPBACK_HOSTS[0] if local else address.host, None
    for name in counters:
        if name.startswith(_ZONE_COUNTER):
            zone = name.removeprefix(_ZONE_COUNTER)
        elif name.startswith(_MACHINE_COUNTER):
            machine = name.removeprefix(_MACHINE_COUNTER)
    return UnitLocation(machine, zone)


class Overlap(NamedTuple):
    """The pairs of copies that share a zone, and those that share a machine. Lower is better."""

    zones: int
    machines: int


def overlap_of(
    chains: Iterable[Sequence[UnitId]], locations: Mapping[UnitId, UnitLocation]
) -> Overlap:
    """Return the total overlap within these chains."""
    zones = machines = 0
    for chain in chains:
        for one, other in combinations([locations[id_] for id_ in chain], 2):
            zones += one.shares_zone(other)
            machines += one.machine == other.machine
    return Overlap(zones, machines)


class Replacement(NamedTuple):
    """One change to the open segment: `incoming` replaces `outgoing` in the chain `chain`."""

    chain: int
    outgoing: UnitId
    incoming: UnitId

    def applied_to(self, chain: Chain) -> Chain:
        """Return the chain after the change. A unit always joins at the end."""
        return (*(id_ for id_ in chain if id_ != self.outgoing), self.incoming)

    def __str__(self) -> str:
        return f"unit {self.incoming} replaces unit {self.outgoing} in chain {self.chain}"


Move = tuple[Replacement, ...]
"""The replacements that one epoch makes together, each in a different chain."""


def after_move(chains: Sequence[Chain], move: Move) -> tuple[Chain, ...]:
    """Return the chains after a move."""
    changed = list(chains)
    for each in move:
        changed[each.chain] = each.applied_to(chains[each.chain])
    return tuple(changed)


class Placement(Struct, frozen=True):
    """The input of placement repair.

    Attributes:
        chains: The chains of the open segment. Rebuilds make older segments equal to them.
        spares: The usable spares, in order of preference.
        locations: The location of each of those units.
        pinned: Units that an operator has placed, which stay in their chains.
    """

    chains: tuple[Chain, ...]
    spares: tuple[UnitId, ...]
    locations: Mapping[UnitId, UnitLocation]
    pinned: frozenset[UnitId] = frozenset()


def improving_moves(placement: Placement) -> list[Move]:
    """Return the moves that lower the overlap: the most effective first, then the smallest.

    A move replaces a unit with a spare, or with a unit of another chain. That chain receives the
    replaced unit or a spare in return, so no chain becomes shorter. Every move lowers the total
    overlap, so a sequence of moves ends, and never returns to an earlier placement.
    """
    changes = {move: _overlap_change(placement, move) for move in _candidates(placement)}
    better = [move for move, change in changes.items() if change < (0, 0)]
    return sorted(better, key=lambda move: (changes[move], len(move)))


def _overlap_change(placement: Placement, move: Move) -> tuple[int, int]:
    chains, locations = placement.chains, placement.locations
    before = overlap_of((chains[each.chain] for each in move), locations)
    after = overlap_of((each.applied_to(chains[each.chain]) for each in move), locations)
    return after.zones - before.zones, after.machines - before.machines


def _candidates(placement: Placement) -> Iterator[Move]:
    """Yield the moves whose first replacement improves its own chain."""
    chain_of = {
        id_: number
        for number, chain in enumerate(placement.chains)
        # Later units come first: they joined last, and the head stays if it can.
        for id_ in reversed(chain)
        if id_ not in placement.pinned
    }
    # One unit per location is enough to find out whether that location is better.
    by_location = {location: id_ for id_, location in placement.locations.items()}
    for outgoing, number in chain_of.items():
        chain = placement.chains[number]
        current = overlap_of([chain], placement.locations)
        rest = [id_ for id_ in chain if id_ != outgoing]
        if overlap_of([rest], placement.locations) == current:
            continue
        better = {
            location
            for location, id_ in by_location.items()
            if overlap_of([[*rest, id_]], placement.locations) < current
        }
        for incoming in (*placement.spares, *chain_of):
            if incoming in chain or placement.locations[incoming] not in better:
                continue
            first = Replacement(number, outgoing, incoming)
            if incoming not in chain_of:
                yield (first,)
                continue
            for returned in (*placement.spares, outgoing):
                yield first, Replacement(chain_of[incoming], incoming, returned)

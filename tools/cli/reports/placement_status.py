"""The placement of copies in `corfu status`, `corfu top` and the console. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from msgspec import structs

from corfu.admin.admin_client import Counts
from corfu.cluster.placement import (
    PINNED_COUNTER,
    REPAIR_COUNTER,
    SPACE_COUNTER,
    Move,
    Placement,
    UnitLocation,
    improving_moves,
    location_of,
)
from corfu.health.summary import Health, is_up
from corfu.text.display import size_text
from corfu.types import Address, UnitId


def with_placement(
    health: Health, counts: Counts, resolve: Callable[[Address], Address | None]
) -> Health:
    """Add the units' locations, and report each chain that could be spread better.

    Such a chain is a problem if the cluster repairs it automatically. It is only a remark if an
    operator has placed its units, or if a replica does not repair placement: a rolling upgrade
    waits until there are no problems.
    """
    locations = {
        unit.unit: location_of(resolve(unit.address) or unit.address, counts[unit.address])
        for unit in health.best.units
        if is_up(unit) and counts.get(unit.address)
    }
    remarks = [*health.remarks, *_missing_zones(locations, health.best.drained)]
    health = replace(health, locations=locations)
    leader = health.leader_counts(counts)
    placement = _placement(health, leader)
    if placement is None:
        return replace(health, remarks=tuple(remarks))
    moves = _best_per_chain(improving_moves(placement))
    unpinned = structs.replace(placement, pinned=frozenset())
    remarks += [
        f"{_shared_text(placement, move)}, and stays so because an operator chose its units or "
        "those of another chain: change it with corfu unit replace"
        for chain, move in _best_per_chain(improving_moves(unpinned)).items()
        if chain not in moves
    ]
    if (reason := _disabled_reason(health, counts)) is not None:
        remarks += [
            f"{_shared_text(placement, move)}, and {reason}{_manual_remedy(move)}"
            for move in moves.values()
        ]
        return replace(health, remarks=tuple(remarks))
    remedy = _automatic_remedy(leader)
    found = tuple(f"{_shared_text(placement, move)}: {remedy}" for move in moves.values())
    return replace(
        health, problems=(*health.problems, *found), remarks=tuple(remarks), misplaced=found
    )


def zone_lines(health: Health) -> list[str]:
    """Return a line for each zone, with its units."""
    zones: dict[str, list[str]] = {}
    for id_, location in sorted(health.locations.items()):
        if location.zone is not None:
            zones.setdefault(location.zone, []).append(str(id_))
    return [
        f"zone {zone}: unit{'s' if len(ids) > 1 else ''} {', '.join(ids)}"
        for zone, ids in sorted(zones.items())
    ]


def _placement(health: Health, leader: Mapping[str, int]) -> Placement | None:
    """Return the placement; None while a chain is short, or the leader or a unit is silent."""
    best = health.best
    chains = best.layout.open_segment.chains
    if not leader or not all(
        len({*chain} & health.locations.keys()) >= best.wanted_replicas for chain in chains
    ):
        return None
    spares = health.locations.keys() - {unit.id for unit in best.layout.units} - {*best.drained}
    pinned = frozenset(id_ for id_ in health.locations if f"{PINNED_COUNTER}{id_}" in leader)
    return Placement(chains, tuple(sorted(spares)), health.locations, pinned)


def _best_per_chain(moves: Iterable[Move]) -> dict[int, Move]:
    found: dict[int, Move] = {}
    for move in moves:
        found.setdefault(move[0].chain, move)
    return dict(sorted(found.items()))


def _shared_text(placement: Placement, move: Move) -> str:
    """Describe the machine or zone that the outgoing unit of a move shares with its chain."""
    number, outgoing, _ = move[0]
    chain, locations = placement.chains[number], placement.locations
    own = locations[outgoing]
    units = [id_ for id_ in chain if locations[id_].machine == own.machine]
    where = f"on one machine, {own.machine}"
    if len(units) == 1:
        units = [id_ for id_ in chain if locations[id_].shares_zone(own)]
        where = f"in one zone, {own.zone}"
    return f"chain {number} has units {', '.join(map(str, units[:-1]))} and {units[-1]} {where}"


def _disabled_reason(health: Health, counts: Counts) -> str | None:
    """Return why the cluster does not repair placement; None if it does."""
    for replica in health.replicas:
        if counts.get(replica.address, {}).get(REPAIR_COUNTER) == 0:
            return f"replica {replica.id} runs with repair_placement=false: remove that setting"
    return None


def _manual_remedy(move: Move) -> str:
    if len(move) > 1:
        return ""
    _, outgoing, incoming = move[0]
    return (
        f", or run corfu unit replace {outgoing} {incoming}; then "
        f"corfu unit drain {outgoing} --undo, to have a spare again"
    )


def _automatic_remedy(leader: Mapping[str, int]) -> str:
    needs = [
        f"unit {name.removeprefix(SPACE_COUNTER)} has {size_text(size)} of free disk"
        for name, size in leader.items()
        if name.startswith(SPACE_COUNTER)
    ]
    if needs:
        return f"no copy can move until {' and '.join(needs)}: make space, or add a spare"
    return "the cluster moves a copy automatically once all servers have been up for a while"


def _missing_zones(
    locations: Mapping[UnitId, UnitLocation], drained: Iterable[UnitId]
) -> list[str]:
    """Return a remark if only some units have a zone."""
    used = locations.keys() - {*drained}
    without = sorted(id_ for id_ in used if locations[id_].zone is None)
    if len(without) in (0, len(used)):
        return []
    return [
        f"only some units have a zone, so chains may share one unnoticed: start "
        f"unit{'s' if len(without) > 1 else ''} {', '.join(map(str, without))} with --zone"
    ]

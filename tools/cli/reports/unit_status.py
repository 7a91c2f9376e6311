"""The state of storage units, their positions in chains and their rebuilds."""

from __future__ import annotations

from dataclasses import dataclass

from corfu.health.summary import all_chains, is_detached, is_up, percent, silent_state
from corfu.messages import RebuildStatus, StatusIs, UnitStatus
from corfu.types import Offset, UnitId


@dataclass(frozen=True, slots=True)
class ChainUnit:
    """A unit of a chain, and the number of the chain's newest offsets that it lacks."""

    status: UnitStatus
    state: str
    behind: int


def chain_units(status: StatusIs, number: int) -> tuple[ChainUnit, ...]:
    """Return the units of one of `all_chains`, head first."""
    chains = all_chains(status)
    known = {each.unit: each for each in status.units}
    units = [known[id_] for id_ in chains[number]]
    step = max(1, len(status.layout.open_segment.chains))
    tail = max((each.local_tail for each in units), default=Offset(0))
    return tuple(
        ChainUnit(each, state_of(status, each), -(-(tail - each.local_tail) // step))
        for each in units
    )


Rebuilds = list[tuple[RebuildStatus, float | None]]
"""Rebuilds with their estimated seconds remaining; None if a rebuild made no progress."""


def rebuilds_of(before: StatusIs, after: StatusIs, elapsed_s: float) -> Rebuilds:
    """Return the rebuilds in progress, with time estimates from two status replies."""
    # A rebuild's start rises with the trim mark.
    older = {(each.unit, each.end): each.reached for each in before.rebuilds}
    found: Rebuilds = []
    for each in after.rebuilds:
        done = each.reached - max(each.start, older.get((each.unit, each.end), each.reached))
        found.append((each, None if done <= 0 else (each.end - each.reached) * elapsed_s / done))
    return found


@dataclass(frozen=True, slots=True)
class ChainPlace:
    """A unit's position: `index` in chain `number` of the segment from `start` to `end`."""

    start: Offset
    end: Offset | None
    number: int
    index: int
    chain: tuple[UnitId, ...]


def chain_places(status: StatusIs, id_: UnitId) -> tuple[ChainPlace, ...]:
    """Return a unit's chain positions, in offset order."""
    return tuple(
        ChainPlace(segment.start, segment.end, number, chain.index(id_), chain)
        for segment in status.layout.segments
        for number, chain in enumerate(segment.chains)
        if id_ in chain
    )


def state_of(status: StatusIs, each: UnitStatus) -> str:
    """Return a unit's state as short text. If several apply, the most severe is returned."""
    if is_detached(status, each):
        return "maintenance"
    if not is_up(each):
        return silent_state(status)
    if each.frozen:
        return "conflict"
    if all(listed.id != each.unit for listed in status.layout.units):
        # Check this before the states that matter only in a chain: a restarted spare is sealed when
        # it is used.
        return "drained" if each.unit in status.drained else "spare"
    if each.restarted:
        return "restarted"
    if each.doubt:
        return "in doubt"
    rebuilds = [rebuild for rebuild in status.rebuilds if rebuild.unit == each.unit]
    return f"rebuilding {rebuilt_percent(rebuilds)} %" if rebuilds else "up"


def rebuilt_percent(rebuilds: list[RebuildStatus]) -> int:
    """Return the percentage of offsets copied, over all of these rebuilds."""
    return percent(
        sum(each.reached - each.start for each in rebuilds),
        sum(each.end - each.start for each in rebuilds),
    )

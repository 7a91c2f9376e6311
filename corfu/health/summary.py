"""What follows from a replica's status reply about its units and chains. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from corfu.cluster.lineages import outside_chains
from corfu.cluster.maintenance import detached_units
from corfu.cluster.placement import Chain
from corfu.cluster.retirement import retired_units
from corfu.messages import ReplicaRole, StatusIs, UnitStatus
from corfu.types import UnitId

SILENT_MS = 2000
"""A server that is silent for longer counts as down. Probes are sent several times a second."""


FREE_BYTES_MIN = 256 << 20
"""Free space below which to warn. A unit refuses writes at one journal file (32 MiB) of space."""


SLOW_DISK_S = 0.25
"""A disk is slow, whatever the others do, if its commits take longer on average."""


def leader_of(answers: Sequence[StatusIs]) -> StatusIs | None:
    """Return the reply of the replica that grants tokens, preferring the newest epoch.

    Two replicas may claim to grant. A deposed leader that has not noticed yet is harmless, because
    its epoch is sealed.
    """
    granting = [answer for answer in answers if answer.granting]
    return max(granting, key=lambda answer: answer.layout.epoch, default=None)


def leads(answer: StatusIs) -> bool:
    """Return True if the replica has won an election. It may not grant tokens yet."""
    return answer.role is ReplicaRole.LEADS


def is_up(unit: UnitStatus) -> bool:
    """Return True if the unit has recently responded to the replica's probes."""
    return unit.heard_ms is not None and unit.heard_ms <= SILENT_MS


def silent_state(best: StatusIs) -> str:
    """Return the state of a unit that is not up. Only a leader can tell that it is down."""
    return "down" if leads(best) else "unreachable"


def _is_reformatted(best: StatusIs, unit: UnitStatus) -> bool:
    """Return True if the layout lists the unit's id with another folder, whose entries it lacks."""
    return any(e.id == unit.unit and e.incarnation != unit.incarnation for e in best.layout.units)


def up_ids(best: StatusIs) -> set[UnitId]:
    """Return the responsive units, without those that were formatted again while in the layout."""
    return {unit.unit for unit in best.units if is_up(unit) and not _is_reformatted(best, unit)}


def is_retired(best: StatusIs, unit: UnitStatus) -> bool:
    """Return True if the unit was drained and is in no chain, so that it may be shut down."""
    return unit.unit in best.drained and all(each.id != unit.unit for each in best.layout.units)


def is_detached(best: StatusIs, unit: UnitStatus) -> bool:
    """Return True if the unit has left its chains for maintenance."""
    if any(each.unit == unit.unit for each in best.rebuilds):
        return False  # it copies a read-only chain
    key = (unit.unit, unit.incarnation)
    return any((each.id, each.incarnation) == key for each in detached_units(best.layout))


def all_chains(best: StatusIs) -> tuple[Chain, ...]:
    """Return the open chains, followed by the newest chain of each other lineage."""
    retired = retired_units(best.goal_records)
    outside = outside_chains(best.layout, best.wanted_chains, best.drained, retired)
    return best.layout.open_segment.chains + outside


def read_only_chains(best: StatusIs) -> tuple[Chain, ...]:
    """Return the chains that are outside the open segment, although they have enough units."""
    up = up_ids(best)
    outside = all_chains(best)[len(best.layout.open_segment.chains) :]
    return tuple(each for each in outside if len(up.intersection(each)) >= best.layout.min_replicas)


def is_full_and_read_only(best: StatusIs, unit: UnitStatus) -> bool:
    """Return True if the unit is full, and its chain has left the open segment."""
    is_full = unit.free_bytes < FREE_BYTES_MIN
    return is_full and any(unit.unit in chain for chain in read_only_chains(best))


def down_chains(best: StatusIs) -> set[tuple[UnitId, ...]]:
    """Return the chains with offsets that are not closed, in which no unit responds."""
    up = up_ids(best)
    return {c for c in best.layout.chains_from(best.closed_until) if c and up.isdisjoint(c)}


def percent(done: int, all_: int) -> int:
    """Return a percentage, rounded down so that it is 100 only when everything is done."""
    return 100 * done // all_ if all_ else 100

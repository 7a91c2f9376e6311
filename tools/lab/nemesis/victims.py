"""Selects the processes that a fault can hit without voiding the log's guarantees. No I/O.

A fault is injected only if the log guarantees to survive it: a majority of replicas remains, and
every chain of every segment keeps another serving unit that has all of its entries. The cluster's
status of a recently hit process is ignored, because it may be stale.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from corfu.cluster.layout import Layout
from corfu.health.status import ClusterStatus
from corfu.messages import StatusIs, UnitStatus
from corfu.types import ReplicaId, UnitId

from .plan import ARCHIVER_KINDS, BANK_KINDS, GATEWAY_KINDS, GROUP_KINDS, FaultKind

HEARD_MS_MAX = 800
"""A unit that has not answered a probe (sent every 250 ms) for this long is not relied on."""

_CHAIN_POSITIONS = {
    FaultKind.KILL_HEAD: "head",
    FaultKind.STOP_HEAD: "head",
    FaultKind.KILL_MIDDLE: "middle",
    FaultKind.STOP_MIDDLE: "middle",
    FaultKind.KILL_TAIL: "tail",
    FaultKind.STOP_TAIL: "tail",
}

_NO_SERVER_KINDS = GROUP_KINDS | BANK_KINDS | GATEWAY_KINDS | ARCHIVER_KINDS
"""Faults that hit no replica and no unit, and are therefore safe at any time."""


@dataclass(frozen=True, slots=True)
class Victims:
    """The processes that a fault hits: a replica, units of a chain, or a spare."""

    replica: ReplicaId | None = None
    units: tuple[UnitId, ...] = ()
    place: str = ""
    """Chain position of the first unit, for display."""

    spare: UnitId | None = None


@dataclass(frozen=True, slots=True)
class ClusterSnapshot:
    """Snapshot of what is known about the cluster.

    Attributes:
        health: Result of one status poll of the replicas.
        recently_hit: Units that were hit so recently that `health` may not reflect it.
        fully_redundant: Whether redundancy is full (see `missing_redundancy`).
    """

    health: ClusterStatus
    recently_hit: frozenset[UnitId]
    fully_redundant: bool

    @property
    def layout(self) -> Layout:
        """The layout from the most up-to-date replica."""
        return self.health.best.layout


def victims(kind: FaultKind, now: ClusterSnapshot) -> tuple[Victims, ...]:
    """Return all valid choices of victims for this kind of fault now, in a fixed order."""
    health = now.health
    if health.leader is None or health.best.pending_epoch is not None:
        return ()
    leader = health.leader.replica
    match kind:
        case FaultKind.KILL_LEADER | FaultKind.STOP_LEADER | FaultKind.RESTART_LEADER:
            return (Victims(leader),) if _replica_can_fail(health) else ()
        case FaultKind.KILL_REPLICA | FaultKind.STOP_REPLICA | FaultKind.RESTART_REPLICA:
            if not _replica_can_fail(health):
                return ()
            ids = [each.id for each in health.replicas if each.id is not None]
            others = [id_ for id_ in ids if id_ != leader]
            # A graceful restart may also hit the leader.
            chosen = ids if kind is FaultKind.RESTART_REPLICA else others
            return tuple(Victims(id_) for id_ in chosen)
        case FaultKind.RETIRE_CHAIN:
            chains = now.layout.open_segment.chains if now.fully_redundant else ()
            return tuple(Victims(leader, chain) for chain in chains)
        case FaultKind.KILL_CLUSTER | FaultKind.READER_STORM | FaultKind.CHANGE_COPIES:
            # No disk is lost, but the units of a short chain could restart in doubt, with no other
            # unit left to resolve it. During a storm, no earlier fault may get a unit dropped.
            return (Victims(leader),) if now.fully_redundant else ()
        case FaultKind.KILL_SPARE:
            return tuple(Victims(spare=id_) for id_ in _spares(now))
        case FaultKind.KILL_TWO:
            return tuple(_unit_pairs(now))
        case FaultKind.LEADER_AND_UNIT | FaultKind.WIPE_TWICE | FaultKind.RESTART_MACHINE:
            if not _replica_can_fail(health):
                return ()
            return tuple(Victims(leader, each.units, each.place) for each in _units(kind, now))
        case FaultKind.REPLACE:
            return tuple(_replacements(now))
        case _:
            return (Victims(),) if kind in _NO_SERVER_KINDS else tuple(_units(kind, now))


def can_fail(units: frozenset[UnitId], now: ClusterSnapshot) -> bool:
    """Return True if `units` can all fail at once, with their disks, without data loss.

    Every chain that contains one of them, including those of closed segments, must keep a serving
    unit. All remaining units of those chains must be healthy, because a unit in doubt needs the
    others to resolve it.
    """
    healthy = healthy_units(now)
    return all(
        healthy.issuperset(set(chain) - units) and bool(set(chain) - units)
        for segment in now.layout.segments
        for chain in segment.chains
        if units & set(chain)
    )


def healthy_units(now: ClusterSnapshot) -> frozenset[UnitId]:
    """Return the layout's units that serve its epoch and are not in doubt or frozen."""
    best = now.health.best
    return frozenset(
        unit.unit
        for unit in best.units
        if _is_listed(best, unit)
        and _is_alive(unit, now)
        and unit.epoch == best.layout.epoch
        and not (unit.restarted or unit.doubt or unit.frozen)
    )


def missing_redundancy(
    health: ClusterStatus, *, units: int, chains: int, replicas: int
) -> str | None:
    """Describe why a cluster of this shape is not fully redundant, or return None if it is.

    Full redundancy means that every chain of every segment has its full length, no problem or
    change is pending, and all other units are available as spares.
    """
    if health.problems:
        return str(health.problems[0])
    best = health.best
    if len(best.layout.open_segment.chains) < chains:
        return f"only {len(best.layout.open_segment.chains)} chains take appends"
    for segment in best.layout.segments:
        for number, chain in enumerate(segment.chains):
            if len(chain) < replicas:
                return f"chain {number} of the entries from {segment.start} has {len(chain)} units"
    known = [unit.unit for unit in best.units]
    if len(set(known)) < units:
        gone = sorted(set(range(1, units + 1)) - set(known))
        return f"units {', '.join(map(str, gone))} have not rejoined"
    return f"unit {max(known, key=known.count)} is known twice" if len(known) > units else None


def conflicts(health: ClusterStatus) -> list[str]:
    """Describe the conflicts and lost ranges, which only a protocol violation can cause."""
    found = [f"unit {unit.unit} saw a conflict" for unit in health.best.units if unit.frozen]
    return found + [f"lost: [{lost.start}, {lost.end})" for lost in health.best.lost]


def _is_listed(best: StatusIs, unit: UnitStatus) -> bool:
    """Return True if the layout lists this incarnation of the unit."""
    return any(
        (each.id, each.incarnation) == (unit.unit, unit.incarnation) for each in best.layout.units
    )


def _replica_can_fail(health: ClusterStatus) -> bool:
    answering = sum(replica.answer is not None for replica in health.replicas)
    majority = len(health.replicas) // 2 + 1
    # A single replica may be hit too: the service is unavailable until it has restarted.
    return len(health.replicas) == 1 or answering - 1 >= majority


def _units(kind: FaultKind, now: ClusterSnapshot) -> Iterator[Victims]:
    if kind is FaultKind.MAINTENANCE and (now.recently_hit or not now.fully_redundant):
        # The leader could refuse it.
        return
    wanted = _CHAIN_POSITIONS.get(kind)
    for chain in now.layout.open_segment.chains:
        for index, id_ in enumerate(chain):
            place = _place(index, len(chain))
            if wanted in (None, place) and can_fail(frozenset({id_}), now):
                yield Victims(None, (id_,), place)


def _replacements(now: ClusterSnapshot) -> Iterator[Victims]:
    if spares := _spares(now):
        for each in _units(FaultKind.REPLACE, now):
            yield Victims(None, each.units, each.place, spares[0])


def _unit_pairs(now: ClusterSnapshot) -> Iterator[Victims]:
    for chain in now.layout.open_segment.chains:
        for index, id_ in enumerate(chain):
            other = chain[(index + 1) % len(chain)]
            if other != id_ and can_fail(frozenset({id_, other}), now):
                yield Victims(None, (id_, other), _place(index, len(chain)))


def _place(index: int, length: int) -> str:
    if index == 0:
        return "head"
    return "tail" if index == length - 1 else "middle"


def _spares(now: ClusterSnapshot) -> tuple[UnitId, ...]:
    best = now.health.best
    listed = {unit.id for unit in best.layout.units}
    return tuple(
        unit.unit for unit in best.units if unit.unit not in listed and _is_alive(unit, now)
    )


def _is_alive(unit: UnitStatus, now: ClusterSnapshot) -> bool:
    is_heard = unit.heard_ms is not None and unit.heard_ms <= HEARD_MS_MAX
    return is_heard and unit.unit not in now.recently_hit

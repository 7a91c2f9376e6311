"""A cluster's remaining space, and how tools describe it. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from corfu.cluster.capacity import (
    GROWTH_COUNTER,
    JOURNAL_ROOM_COUNTER,
    KEPT_SPACE_COUNTER,
    REBUILD_SPACE_COUNTER,
    ROOM_COUNTER,
    SEGMENTS_MAX,
    SpaceLevel,
    disk_space,
)
from corfu.cluster.placement import Chain
from corfu.cluster.retirement import retired_units
from corfu.health.summary import Health, all_chains, read_only_chains
from corfu.text.display import duration_text, size_text
from corfu.types import Address, UnitId

_UNUSABLE_SHARE_MAX = 0.1
"""A chain is reported if its smallest disk leaves more than this share of its space unusable."""

Counts = Mapping[Address, Mapping[str, int]]


@dataclass(frozen=True, slots=True)
class Capacity:
    """The leader's estimate: the bytes that still fit, and their decrease (None if unknown)."""

    room_bytes: int
    growth_bytes_per_hour: int | None

    @property
    def full_in_s(self) -> float | None:
        """The time until all chains are full; None unless the log grows or is full."""
        if not self.room_bytes:
            return 0.0
        growth = self.growth_bytes_per_hour
        return 3600 * self.room_bytes / growth if growth else None

    def __str__(self) -> str:
        if not self.room_bytes:
            return (
                "all chains are full: delete records (corfu stream drop, corfu retention set), or "
                "add space (corfu chain add, corfu unit replace)"
            )
        room = f"room for {size_text(self.room_bytes)}"
        if self.growth_bytes_per_hour is None:
            return room
        if (left_s := self.full_in_s) is None:
            return f"{room}, not decreasing"
        rate = size_text(self.growth_bytes_per_hour)
        return f"{room}, full in about {duration_text(left_s)} at {rate} per hour net of trims"


def capacity_of(health: Health, counts: Counts) -> Capacity | None:
    """Return the leader's estimate; None if no leader reports one."""
    leader = health.leader_counts(counts)
    if ROOM_COUNTER not in leader:
        return None
    return Capacity(leader[ROOM_COUNTER], leader.get(GROWTH_COUNTER))


def with_chain_space(health: Health, counts: Counts) -> Health:
    """Add rebuilds that lack space, and remarks for full chains, unequal disks and segments."""
    best = health.best
    spaces = {
        unit.unit: disk_space(counts[unit.address], unit.free_bytes)
        for unit in best.units
        if "journal_bytes" in counts.get(unit.address, {})
    }
    remarks = list(health.remarks)
    for chain in filter(retired_units(best.goal_records).isdisjoint, all_chains(best)):
        known = {id_: spaces[id_] for id_ in chain if id_ in spaces}
        low = [id_ for id_ in known if known[id_].level(is_open=False) is not SpaceLevel.NORMAL]
        if low and chain in read_only_chains(best):
            remarks.append(
                f"{_name(chain)} is read-only, because unit {low[0]} has only "
                f"{size_text(known[low[0]].free)} free: it takes appends again when it has room"
            )
        remarks += _unequal_disks(chain, {id_: each.capacity for id_, each in known.items()})
    for unit in (each for each in best.units if each.unit in spaces):
        counters, file_bytes = counts[unit.address], spaces[unit.unit].file_bytes
        missing = counters.get(KEPT_SPACE_COUNTER, 0)
        room = max(unit.free_bytes, counters.get(JOURNAL_ROOM_COUNTER, file_bytes))
        if missing or room < file_bytes:
            # It needs a file to write to, and two as its reserve. An archiver's may take more.
            size = size_text(missing + 3 * file_bytes)
            remarks.append(
                f"storage unit {unit.unit} needs at least {size} more free disk to take appends"
            )
    if 2 * (count := len(best.layout.segments)) >= SEGMENTS_MAX:
        remarks.append(
            f"the layout has {count} segments, and from {SEGMENTS_MAX} a full chain stops appends: "
            "trim the log, so that the trimmed segments are merged"
        )
    problems = (*health.problems, *_rebuilds_without_space(health, counts))
    return replace(health, problems=problems, remarks=tuple(remarks))


def _rebuilds_without_space(health: Health, counts: Counts) -> Iterator[str]:
    listed = {str(unit.id) for unit in health.best.layout.units}
    for name, size in health.leader_counts(counts).items():
        if (id_ := name.removeprefix(REBUILD_SPACE_COUNTER)) != name:
            replacement = f"run corfu unit replace {id_} NEW" if id_ in listed else "add a spare"
            yield (
                f"storage unit {id_} needs {size_text(size)} more free disk to be rebuilt: make "
                f"space there, delete records, or {replacement}"
            )


def _unequal_disks(chain: Chain, sizes: Mapping[UnitId, int]) -> list[str]:
    total = sum(sizes.values())
    unusable = total - len(sizes) * min(sizes.values(), default=0)
    if unusable <= _UNUSABLE_SHARE_MAX * total:
        return []
    smallest = min(sizes, key=sizes.__getitem__)
    return [
        f"{_name(chain)} cannot use {size_text(unusable)} of its disks, because unit "
        f"{smallest} has only {size_text(sizes[smallest])} for the log: enlarge that disk, or run "
        f"corfu unit replace {smallest} NEW"
    ]


def _name(chain: Chain) -> str:
    return f"the chain of unit{'s' if len(chain) > 1 else ''} {', '.join(map(str, chain))}"

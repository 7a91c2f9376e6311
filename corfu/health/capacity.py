"""A cluster's remaining space, and its checks. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from corfu.cluster.capacity import (
    FULL_COUNTER,
    GROWTH_COUNTER,
    JOURNAL_ROOM_COUNTER,
    KEPT_SPACE_COUNTER,
    ROOM_COUNTER,
    SEGMENTS_MAX,
    DiskSpace,
    SpaceLevel,
    disk_space,
)
from corfu.cluster.retirement import retired_units
from corfu.messages import StatusIs
from corfu.text.display import duration_text, retention_text, size_text
from corfu.types import UnitId

from .problems import CLUSTER, Problem, ProblemCode
from .status import ClusterStatus
from .summary import all_chains, is_retired, percent, read_only_chains

DISK_WARNING_PERCENT = 60
"""The disk usage from which to warn, while there is still time to set retention or add disks."""

_FULL_REMEDY = (
    "delete records (corfu stream drop, corfu retention set), or add space (corfu chain add, "
    "corfu unit replace)"
)

_UNUSABLE_SHARE_MAX = 0.1
"""A chain is reported if its smallest disk leaves more than this share of its space unusable."""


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
            return f"all chains are full: {_FULL_REMEDY}"
        room = f"room for {size_text(self.room_bytes)}"
        if self.growth_bytes_per_hour is None:
            return room
        if (left_s := self.full_in_s) is None:
            return f"{room}, not decreasing"
        rate = size_text(self.growth_bytes_per_hour)
        return f"{room}, full in about {duration_text(left_s)} at {rate} per hour net of trims"


def capacity_of(status: ClusterStatus) -> Capacity | None:
    """Return the leader's estimate; None if no leader reports one."""
    room = status.leader_counts.get(ROOM_COUNTER)
    return None if room is None else Capacity(room, status.leader_counts.get(GROWTH_COUNTER))


def space_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report a full cluster, and the units and chains that lack space."""
    best, spaces = status.best, {}
    full = {e.unit for e in best.units if status.counts.get(e.address, {}).get(FULL_COUNTER)}
    # A full chain leaves the open segment, unless the others are full too.
    has_room = any(map(full.isdisjoint, best.layout.open_segment.chains))
    if status.leader_findings.full_chain or (full and not has_room):
        text = "appends are refused, because the disks are full"
        yield Problem(ProblemCode.CLUSTER_FULL, CLUSTER, text, _FULL_REMEDY)
    for id_, size in status.leader_findings.rebuild_bytes_missing:
        is_listed = any(unit.id == id_ for unit in best.layout.units)
        replacement = f"run corfu unit replace {id_} NEW" if is_listed else "add a spare"
        text = f"storage unit {id_} needs {size_text(size)} more free disk to be rebuilt"
        remedy = f"make space there, delete records, or {replacement}"
        yield Problem(ProblemCode.DISK_FULL, f"unit {id_}", text, remedy)
    for unit in best.units:
        if "journal_bytes" not in (counters := status.counts.get(unit.address, {})):
            continue
        space = spaces[unit.unit] = disk_space(counters, unit.free_bytes)
        missing = counters.get(KEPT_SPACE_COUNTER, 0)
        room = max(unit.free_bytes, counters.get(JOURNAL_ROOM_COUNTER, space.file_bytes))
        if missing or room < space.file_bytes:
            # It needs a file to write to, and two as its reserve. An archiver's may take more.
            needed = size_text(missing + 3 * space.file_bytes)
            text = (
                f"storage unit {unit.unit} needs at least {needed} more free disk to take appends"
            )
            yield Problem(ProblemCode.DISK_FILLING, f"unit {unit.unit}", text)
    yield from _chain_remarks(best, spaces)
    if 2 * (count := len(best.layout.segments)) >= SEGMENTS_MAX:
        text = (
            f"the layout has {count} segments, and from {SEGMENTS_MAX} a full chain stops appends"
        )
        remedy = "trim the log, so that the trimmed segments are merged"
        yield Problem(ProblemCode.LIMIT_NEAR, "limit segments", text, remedy)


def _chain_remarks(best: StatusIs, spaces: Mapping[UnitId, DiskSpace]) -> Iterator[Problem]:
    """Report the chains that are read-only, or have unequal disks."""
    for chain in filter(retired_units(best.goal_records).isdisjoint, all_chains(best)):
        name = f"the chain of unit{'s' if len(chain) > 1 else ''} {', '.join(map(str, chain))}"
        sizes = {id_: spaces[id_].capacity for id_ in chain if id_ in spaces}
        low = [id_ for id_ in sizes if spaces[id_].level(is_open=False) is not SpaceLevel.NORMAL]
        if low and chain in read_only_chains(best):
            free = size_text(spaces[low[0]].free)
            text = f"{name} is read-only, because unit {low[0]} has only {free} free"
            remedy = "it takes appends again when it has room"
            yield Problem(ProblemCode.DISK_FILLING, f"unit {low[0]}", text, remedy)
        total = sum(sizes.values())
        unusable = total - len(sizes) * min(sizes.values(), default=0)
        if unusable > _UNUSABLE_SHARE_MAX * total:
            smallest = min(sizes, key=sizes.__getitem__)
            text = (
                f"{name} cannot use {size_text(unusable)} of its disks, because unit {smallest} "
                f"has only {size_text(sizes[smallest])} for the log"
            )
            remedy = f"enlarge that disk, or run corfu unit replace {smallest} NEW"
            yield Problem(ProblemCode.DISKS_UNEQUAL, f"unit {smallest}", text, remedy)


def usage_remarks(status: ClusterStatus) -> Iterator[Problem]:
    """Report each disk that is filling up."""
    # Units on one host that report the same disk size and usage probably share the disk.
    disks: dict[tuple[str, int, int], dict[UnitId, int]] = {}
    for unit in status.best.units:
        counters = status.counts.get(unit.address, {})
        total = counters.get("disk_bytes", 0)
        full = percent(total - counters.get("disk_free_bytes", total), total)
        if total and full >= DISK_WARNING_PERCENT and not is_retired(status.best, unit):
            disk = disks.setdefault((unit.address.host, total, full), {})
            disk[unit.unit] = counters.get("journal_bytes", 0)
    in_folders = status.archive is not None and not status.archive.status.config.store
    for (host, total, full), units in disks.items():
        used = total * full // 100
        archived = sum(
            e.stored_bytes for e in status.archivers if in_folders and e.address.host == host
        )
        own = min(sum(units.values()) + archived, used)
        subject = f"unit{'s' if len(units) > 1 else ''} {', '.join(map(str, units))}"
        kept = retention_text(status.highest("retention_s"), status.highest("retention_bytes"))
        text = (
            f"the disk of {subject} at {host} is {full} % full; the log takes {size_text(own)} of "
            f"its {size_text(total)}, and keeps {kept}"
        )
        remedy = "keep less (corfu retention set), or enlarge it"
        if 2 * own < used:
            remedy = "most of it is other files, so make space there"
        yield Problem(ProblemCode.DISK_FILLING, subject, text, remedy)

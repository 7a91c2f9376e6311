"""The fields of `corfu status -o json` that `corfu deploy apply` uses. No I/O."""

from __future__ import annotations

from msgspec import Struct

from corfu.cluster.placement import Chain
from corfu.types import UnitId


class Member(Struct, frozen=True):
    """A replica or a storage unit. Only a unit that responds has a machine."""

    id: int
    address: str
    up: bool = True
    machine: str | None = None
    zone: str | None = None
    version: str | None = None


class Segment(Struct, frozen=True):
    """A segment of the layout."""

    chains: tuple[Chain, ...]


class RetiredChain(Struct, frozen=True):
    """A chain that takes no new entries."""

    units: Chain
    state: str


class Wanted(Struct, frozen=True):
    """The configured numbers of chains and copies."""

    chains: int
    replicas: int
    min_replicas: int


class Rebuild(Struct, frozen=True):
    """The progress of a unit that copies a range of offsets."""

    unit: UnitId
    start: int
    end: int
    reached: int


class ActiveGoal(Struct, frozen=True):
    """An operator's goal that is in progress."""

    kind: str
    progress: str = ""


class Keys(Struct, frozen=True):
    """The state of the access keys."""

    required: bool


class Archiver(Struct, frozen=True):
    """A running archiver. It is `complete` if it has every file that it owns."""

    address: str
    complete: bool
    missing_files: int = 0
    surplus_files: int | None = 0


class ArchiveMember(Struct, frozen=True):
    """An archiver on which files are placed. It may be down."""

    address: str
    retiring: bool = False


class ArchivePlacement(Struct, frozen=True):
    """The wanted copies of each file, and the archivers that share them."""

    copies: int
    members: tuple[ArchiveMember, ...]


class Archive(Struct, frozen=True):
    """An archive that is on."""

    store: str | None
    paused: bool
    copies_wanted: int
    archivers: tuple[Archiver, ...]
    placement: ArchivePlacement | None = None


class IdleArchive(Struct, frozen=True):
    """An archive that becomes active when it is first needed, and its archivers' addresses."""

    archivers: tuple[str, ...]


class ClusterStatus(Struct, frozen=True):
    """The state of a running cluster, or its predicted state after some steps.

    Attributes:
        chains: The chains that are not retired, including those that are full.
        released: The units that have just left a chain, and are about to register as spares.
        left: The units that have failed, and are no longer in the layout.
        departed_units: The ids of all such units, also if the layout history no longer has them.
        departed_archivers: The archivers that have failed and left the placement, unless retired.
        last_ids: The highest id that replicas and units have used or reserved, by role.
    """

    cluster_id: str
    leader: int | None
    sync: str
    replicas: tuple[Member, ...]
    units: tuple[Member, ...]
    segments: tuple[Segment, ...]
    wanted: Wanted
    chains: tuple[Chain, ...] = ()
    retired_chains: tuple[RetiredChain, ...] = ()
    drained: frozenset[UnitId] = frozenset()
    released: frozenset[UnitId] = frozenset()
    left: tuple[Member, ...] = ()
    departed_units: frozenset[UnitId] = frozenset()
    departed_archivers: frozenset[str] = frozenset()
    rebuilds: tuple[Rebuild, ...] = ()
    goals: tuple[ActiveGoal, ...] = ()
    keys: Keys | None = None
    archive: Archive | None = None
    idle_archive: IdleArchive | None = None
    has_archive: bool | None = None
    last_ids: dict[str, int] = {}

    @property
    def is_complete(self) -> bool:
        """Whether a leader has responded. A lost reply must not suggest that the archive is off."""
        return self.leader is not None and (self.archive is not None or self.has_archive is False)

    @property
    def members(self) -> dict[str, Member]:
        """The replicas and the units, by names such as `storage-3`."""
        replicas = {f"sequencer-{each.id}": each for each in self.replicas}
        return replicas | {f"storage-{each.id}": each for each in self.units}

    @property
    def retired(self) -> list[Chain]:
        """The retired chains that still have entries. They count towards `wanted`."""
        listed = {each.id for each in self.units}
        return [
            tuple(id_ for id_ in each.units if id_ in listed)
            for each in self.retired_chains
            if each.state not in ("leaving", "removable")
        ]

    @property
    def used(self) -> set[UnitId]:
        """The units that store entries, or are copying some."""
        chains = (
            *self.chains,
            *self.retired,
            *(chain for each in self.segments for chain in each.chains),
        )
        return {id_ for chain in chains for id_ in chain} | {each.unit for each in self.rebuilds}

"""The fields of `corfu status -o json` that `corfu deploy` uses. No I/O.

It runs that command on a server, which has the keys and may run an older release.
"""

from __future__ import annotations

from msgspec import UNSET, Struct, UnsetType

from corfu.cluster.placement import Chain
from corfu.health.problems import TOLERATED_BY_RESTARTS, Severity
from corfu.refusals import reports_loss
from corfu.types import UnitId
from corfu.version import OLDEST_RELEASE, is_too_old, release_of


class Member(Struct, frozen=True):
    """A replica or a storage unit. Only a unit that responds has a machine."""

    id: int
    address: str
    up: bool = True
    machine: str | None = None
    zone: str | None = None
    version: str | UnsetType | None = UNSET
    applied: int | None = None


class Gateway(Struct, frozen=True):
    """A running Kafka gateway."""

    address: str
    version: str | None


class Finding(Struct, frozen=True):
    """A problem or a note."""

    code: str
    severity: str
    subject: str = ""


class ListedService(Struct, frozen=True):
    """An expected or running service."""

    kind: str
    name: str
    state: str


class Segment(Struct, frozen=True):
    """A segment of the layout."""

    chains: tuple[Chain, ...]


class RetiredChain(Struct, frozen=True):
    """A chain that takes no new entries."""

    units: Chain
    state: str


class Wanted(Struct, frozen=True):
    """The configured numbers of chains and copies. Releases before 0.5 print no minimum."""

    chains: int
    replicas: int
    min_replicas: int = 1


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
    version: str | None = None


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
    epoch: int = 0
    gateways: tuple[Gateway, ...] = ()
    services: tuple[ListedService, ...] = ()
    can_upgrade: bool | None = None
    problems: tuple[str, ...] = ()
    findings: tuple[Finding, ...] | None = None
    exposures: tuple[str, ...] = ()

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

    @property
    def obstacles(self) -> list[tuple[Finding, str]]:
        """The problems during which no server should be stopped. Release 0.6 has no codes."""
        if self.findings is None:
            return [(Finding("", ""), each) for each in self.problems if not reports_loss(each)]
        findings = (each for each in self.findings if each.severity != Severity.NOTE.label)
        pairs = zip(findings, self.problems, strict=True)
        return [pair for pair in pairs if pair[0].code not in TOLERATED_BY_RESTARTS]

    @property
    def expects_services(self) -> bool:
        """Whether the cluster has a table of expected services."""
        return self.can_upgrade is False and self._has_new_leader

    @property
    def _has_new_leader(self) -> bool:
        version = next((each.version for each in self.replicas if each.id == self.leader), None)
        release = release_of(version or None)
        return release is not None and release > OLDEST_RELEASE

    @property
    def servers(self) -> dict[str, Member]:
        """The replicas and units by name, except drained units that have been stopped."""
        stopped = {f"storage-{e.id}" for e in self.units if e.id in self.drained and not e.up}
        return {name: each for name, each in self.members.items() if name not in stopped}

    @property
    def old_servers(self) -> list[str]:
        """The running servers that are more than one release behind this program."""
        versions = {name: each.version for name, each in self.servers.items() if each.up}
        versions |= {f"gateway {each.address}": each.version for each in self.gateways}
        if self.archive is not None:
            versions |= {f"archiver {e.address}": e.version for e in self.archive.archivers}
        # The status of releases 0.1 and 0.2 has no versions.
        return [name for name, v in versions.items() if v is UNSET or is_too_old(v)]

    @property
    def upgrade_obstacle(self) -> str | None:
        """Why the features of the previous release may be missing; None if they are enabled."""
        # A leader of a later release enables them itself, and `can_upgrade` means its own features.
        if self.can_upgrade is False or self._has_new_leader:
            return None
        if self.can_upgrade is None:
            return (
                "no leader reports whether the features of release 0.6 are enabled: wait until "
                "corfu status shows a leader, and run this command again"
            )
        return (
            "the cluster has not finished its upgrade to release 0.6: first run "
            "`corfu sequencer upgrade` with that release's corfu, or upgrade with all servers "
            "stopped (see docs/operate/upgrades.md)"
        )

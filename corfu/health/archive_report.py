"""The state of the archive and its archivers, as a part of the cluster's status. No I/O."""

from __future__ import annotations

from dataclasses import dataclass, field

from corfu.messages import ArchiveMember, ArchiveMembership, ArchiverInfo, ArchiveStatus, PurgeIs
from corfu.text.display import counted
from corfu.types import Address, Range

_MANIFESTS_BEHIND_MAX = 16
"""Archivers store a manifest's files before its commit, but report its number seconds later."""


@dataclass(frozen=True, slots=True)
class ArchiveLoss:
    """The offsets that the archive has recorded as lost. There may be more, unless `is_all`."""

    ranges: tuple[Range, ...] = ()
    is_all: bool = True


@dataclass(frozen=True, slots=True)
class ArchiveReport:
    """The state of an archive that is on.

    Attributes:
        status: The replicated state.
        archivers: The live archivers, the worker first. None if no leader has reported them.
        loss: What the archive has recorded as lost. None if no archiver was asked, or has replied.
        members: The placement of files, and the archivers' reports.
        kafka_warning: Names the archived records that Kafka's consumers may miss, if there are any.
        required_copies: See `REQUIRED_COPIES_COUNTER`.
        departed: See `ErasureStatus.departed_archivers`. They are read only while a repair fails.
        purge: Which erasures are purged, if the leader reports that the cluster has had any.
        is_withheld: Whether clients must wait for the erasures of a restore or a recovery.
        probes: How many peers each archiver cannot reach, or None if it does not answer the caller.
    """

    status: ArchiveStatus
    archivers: tuple[ArchiverInfo, ...] | None
    loss: ArchiveLoss | None = None
    members: ArchiveMembership = field(default_factory=ArchiveMembership)
    kafka_warning: str | None = None
    required_copies: int = 0
    departed: tuple[Address, ...] = ()
    probes: dict[Address, int | None] = field(default_factory=dict)
    purge: PurgeIs | None = None
    is_withheld: bool = False

    @property
    def copies(self) -> int | None:
        """A lower bound on the copies that live archivers have of any file, if known."""
        if self.archivers is None:
            return None
        complete = [each.id for each in self.archivers if self.has_every_file(each)]
        if (placement := self.members.placement) is None or not placement.members:
            return len(complete)
        return max(0, placement.owner_count - sum(e.id not in complete for e in placement.active))

    @property
    def copies_wanted(self) -> int:
        """The copies that each file should have with the present archivers."""
        placement = self.members.placement
        return max(self.status.config.copies, 0 if placement is None else placement.owner_count)

    @property
    def folder_copies(self) -> int | None:
        """The copies that the archivers' folders can keep; None for an object store."""
        if self.status.config.store:
            return None
        if self.members.placement is None:
            return max(self.copies_wanted, len(self.archivers or ()))
        return self.copies_wanted

    @property
    def down(self) -> list[ArchiveMember]:
        """The members that own files and are not running."""
        if self.archivers is None or (placement := self.members.placement) is None:
            return []
        return [each for each in placement.active if all(e.id != each.id for e in self.archivers)]

    def is_retiring(self, archiver: ArchiverInfo) -> bool:
        """Return True if an operator has retired an archiver."""
        placement = self.members.placement
        return placement is not None and placement.is_retiring(archiver.id)

    def surplus_files(self, archiver: ArchiverInfo) -> int | None:
        """Return how many files an archiver has yet to hand over; None until it reports that."""
        placement, report = self.members.placement, self.members.report_of(archiver.id)
        if placement is None:
            return 0
        return report.surplus_files if report and report.revision == placement.revision else None

    def has_every_file(self, archiver: ArchiverInfo) -> bool:
        """Return True if an archiver has, or can read from the store, every file that it owns."""
        behind_max = 0 if archiver.problem else _MANIFESTS_BEHIND_MAX
        return not archiver.missing_files and self.status.number - archiver.manifest <= behind_max

    def state_of(self, archiver: ArchiverInfo) -> str:
        """Return an archiver's state in a few words."""
        if archiver.missing_files:
            return f"lacks {counted(archiver.missing_files, 'file')}"
        if archiver.problem:
            return "has a problem"
        if self.is_retiring(archiver):
            return "retired" if self.surplus_files(archiver) == 0 else "retiring"
        return "up" if self.has_every_file(archiver) else "loading"

"""The membership of the archivers, as the messages in `corfu.messages.archive` carry it."""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct

from corfu.types import Address, Incarnation, Offset


class ArchiveMember(Struct, frozen=True):
    """An archiver on which files are placed.

    Attributes:
        id: The random id of its folder.
        seed: Its input to the rendezvous hash. A replacement inherits it, and so the same files.
        address: Its last known address.
        zone: Its availability zone or rack, or "".
        machine: The name of its machine.
        is_retiring: Whether it hands its files over to the others.
    """

    id: Incarnation
    seed: int
    address: Address
    zone: str
    machine: str
    is_retiring: bool = False


class ArchivePlacement(Struct, frozen=True):
    """The replicated state from which every archiver computes the owners of a file.

    Attributes:
        revision: Counts the changes.
        copies: The wanted copies of a file: those of a chain, or `ArchiveConfig.copies` if higher.
        members: The archivers, including those that are down.
    """

    revision: int = 0
    copies: int = 1
    members: tuple[ArchiveMember, ...] = ()

    @property
    def active(self) -> list[ArchiveMember]:
        """The members that are not retiring."""
        return [each for each in self.members if not each.is_retiring]

    @property
    def owner_count(self) -> int:
        """The number of owners of each file. It is below `copies` if there are too few members."""
        return min(self.copies, len(self.active))

    def is_retiring(self, id_: Incarnation) -> bool:
        """Return True if an operator has retired this archiver."""
        return any(each.is_retiring and each.id == id_ for each in self.members)


class ArchiverReport(Struct, frozen=True):
    """An archiver's location and progress, in addition to its `ArchiverInfo`.

    Attributes:
        id: The random id of its folder.
        zone: Its availability zone or rack, or "".
        machine: The name of its machine.
        revision: The `ArchivePlacement.revision` to which its counts of files refer.
        surplus_files: How many data files it has yet to hand over to their owners. After a move
            to an object store, how many files its folder still has.
        complete_until: It has all its files for the offsets from the trim mark up to this one.
    """

    id: Incarnation
    zone: str
    machine: str
    revision: int = 0
    surplus_files: int = 0
    complete_until: Offset = Offset(0)


class ArchiveMove(Struct, frozen=True):
    """A move of the archive from the archivers' folders to an object store.

    Attributes:
        store: The URL of that store.
        number: The number of the first manifest there; 0 while the files are being copied.
    """

    store: str
    number: int = 0


class ArchiveMembership(Struct, frozen=True):
    """The placement, and the reports of the live archivers.

    Attributes:
        placement: None if every archiver keeps every file, or the archive is in an object store.
        reports: An archiver that has just started has none.
        chain_copies: The wanted number of units per chain.
        move: The move, if there is or was one. Only archivers and `GetArchiveMove` get it, because
            older programs cannot decode it.
    """

    omits_empty_last_field: ClassVar[bool] = True

    placement: ArchivePlacement | None = None
    reports: tuple[ArchiverReport, ...] = ()
    chain_copies: int = 0
    move: tuple[ArchiveMove, ...] = ()

    @property
    def moves_to(self) -> str:
        """The URL of the store to which the files are being copied, or ""."""
        return next((each.store for each in self.move if not each.number), "")

    def report_of(self, id_: Incarnation) -> ArchiverReport | None:
        """Return the report of a live archiver, if it has sent one."""
        return next((each for each in self.reports if each.id == id_), None)

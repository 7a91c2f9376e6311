"""Finds the stopped archivers that may have the only copy of a file. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from corfu.messages import ArchiveMember, ArchivePlacement, ArchiverInfo
from corfu.types import Address


def stopped_members(
    placement: ArchivePlacement | None, live: Iterable[ArchiverInfo]
) -> list[ArchiveMember]:
    """Return the members that are not running, including the retiring ones."""
    ids = {each.id for each in live}
    return [each for each in placement.members if each.id not in ids] if placement else []


def stopped_retired(
    placement: ArchivePlacement | None, live: Iterable[ArchiverInfo]
) -> list[Address]:
    """Return the addresses of the retiring members that are not running."""
    return [each.address for each in stopped_members(placement, live) if each.is_retiring]


def is_repair_failing(live: Iterable[ArchiverInfo], number: int) -> bool:
    """Return True if an archiver reports a problem, and lacks files or the manifest `number`."""
    return any(each.problem and (each.missing_files or each.manifest < number) for each in live)


def may_lack_every_copy(
    placement: ArchivePlacement | None, live: Sequence[ArchiverInfo], number: int
) -> bool:
    """Return True if the live archivers may have no copy of a placed file of manifest `number`."""
    if placement is None or not number:
        return False
    stopped_owners = sum(not each.is_retiring for each in stopped_members(placement, live))
    return (
        stopped_owners >= placement.owner_count
        or not any(each.manifest for each in live)
        or is_repair_failing(live, number)
    )


def only_copy_text(address: Address) -> str:
    """Return the advice about a stopped archiver whose files the others may lack."""
    return (
        f"archiver {address} is down, and may have the only copy of some files: start it before "
        "any other repair"
    )

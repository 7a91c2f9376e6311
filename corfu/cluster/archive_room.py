"""Whether the archive's files fit in the archivers' folders (rule `space-in-order`). No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from corfu.cluster.capacity import kept_from_appends, missing_for_copy
from corfu.messages import ArchivePlacement, ArchiverInfo, ArchiveStatus
from corfu.text.display import size_text

_SAME_DISK_BYTES = 512 << 20
"""Largest difference in the free space of one disk. A unit omits what it leaves for deletions."""

_FILES_IN_FREE_SPACE = 8
"""Several files may be written between two reports of the free space, and before an eviction."""

_SHRINK_FACTOR_MAX = 64

RESERVE_BYTES = 192 << 20
"""The disk space that an archiver sets aside for deletions. Cuts need room for over two of a unit's
journal files: it frees only whole files, and may keep the first as its spare."""


def reserve_size(disk_bytes: int, reserve_bytes: int = RESERVE_BYTES) -> int:
    """Return the size of an archiver's reserve, which takes at most a sixth of its disk."""
    return min(reserve_bytes, disk_bytes // 6)


def fitting_file_bytes(
    file_bytes: int, status: ArchiveStatus, archivers: Iterable[ArchiverInfo]
) -> int:
    """Return the size for new files: `file_bytes`, or less while the folders are nearly full.

    On a disk that is shared with a unit, each cut must fit in what the earlier evictions have
    freed. Only as many archivers count as a commit needs.
    """
    roomiest = sorted((each.free_bytes for each in archivers), reverse=True)[: status.copies_min]
    if status.config.store or not roomiest:
        return file_bytes
    smallest = max(1, file_bytes // _SHRINK_FACTOR_MAX)
    return max(smallest, min(file_bytes, roomiest[-1] // _FILES_IN_FREE_SPACE))


def may_share_disk(
    archiver: ArchiverInfo, own: Mapping[str, int] | None, unit: Mapping[str, int] | None
) -> bool:
    """Return False if the counters of an archiver and of a unit on its host show two disks."""
    if not own or not unit:
        return True
    difference = abs(archiver.free_bytes - unit.get("disk_free_bytes", 0))
    return own.get("disk_bytes") == unit.get("disk_bytes") and difference <= _SAME_DISK_BYTES


def missing_room_text(archiver: ArchiverInfo, missing_bytes: int) -> str:
    """Say how much space an archiver lacks."""
    assert missing_bytes > 0
    return (
        f"the archiver at {archiver.address} needs about {size_text(missing_bytes)} more free "
        "disk for its share of the files"
    )


def placement_refusal(
    archivers: Iterable[ArchiverInfo], old: ArchivePlacement | None, new: ArchivePlacement
) -> str | None:
    """Return which archiver has no room for its share under a new placement; None if all have."""
    if old is None or not old.active or not new.active:
        return None
    live = {each.id: each for each in archivers}
    stored = [live[each.id].stored_bytes for each in old.active if each.id in live]
    growth = new.owner_count / len(new.active) / (old.owner_count / len(old.active))
    share = round(growth * sum(stored) / max(1, len(stored)))
    for info in (live[each.id] for each in new.active if each.id in live):
        size, total = share - info.stored_bytes, info.free_bytes + info.stored_bytes
        # The reported space includes the archiver's reserve, which is at most this large.
        free = info.free_bytes - kept_from_appends(total)
        if growth > 1 and size > 0 and (missing := missing_for_copy(size, free, total)):
            remedy = "make space there, or first start another archiver"
            return f"{missing_room_text(info, missing)}: {remedy}"
    return None

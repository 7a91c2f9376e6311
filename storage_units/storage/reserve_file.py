"""A small file whose space lets a unit replace its identity file on a full disk."""

from __future__ import annotations

from contextlib import suppress

from corfu.journal.execute import execute_all
from corfu.ports import Allocate, Disk, DiskOperation, Remove, SyncFolder

RESERVE_NAME = "reserve"

_UNLIMITED_BYTES = 1 << 50
"""A file system that reports this much free space has no size limit, and needs no reserve."""

_RESERVE_BYTES = 16 << 10
"""Enough for an identity with several hundred earlier incarnations."""


def allocation_operations(disk: Disk, free_bytes: int) -> tuple[DiskOperation, ...]:
    """Return the operations that allocate as much of the file as fits, if any are needed."""
    if not 0 < free_bytes < _UNLIMITED_BYTES or (size := _size(disk)) >= _RESERVE_BYTES:
        return ()
    return (Allocate(RESERVE_NAME, min(_RESERVE_BYTES, size + free_bytes), written=False),)


def release_operations(disk: Disk) -> tuple[DiskOperation, ...]:
    """Return the operations that free the file's space. Some file systems need the sync."""
    return (Remove(RESERVE_NAME), SyncFolder()) if _size(disk) else ()


def allocate_reserve(disk: Disk) -> None:
    """Allocate the file now, if that is needed and possible. The unit can run without it."""
    with suppress(OSError):
        execute_all(disk, allocation_operations(disk, disk.free_bytes()))


def _size(disk: Disk) -> int:
    try:
        return disk.size(RESERVE_NAME)
    except FileNotFoundError:
        return 0

"""Executes planned disk operations on a `Disk`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import assert_never

from corfu.ports import Allocate, Disk, DiskOperation, Remove, Rename, Sync, SyncFolder, WriteAt


def execute(disk: Disk, operation: DiskOperation) -> None:
    """Execute one operation synchronously.

    Raises:
        OSError: The disk failed. Whether the operation took effect is unknown.
    """
    match operation:
        case WriteAt(name, position, data):
            disk.write(name, position, data)
        case Sync(name):
            disk.sync(name)
        case SyncFolder():
            disk.sync_folder()
        case Rename(old, new):
            disk.rename(old, new)
        case Remove(name):
            disk.remove(name)
        case Allocate(name, length, written):
            disk.allocate(name, length, written=written)
        case _:
            assert_never(operation)


def execute_all(disk: Disk, operations: Iterable[DiskOperation]) -> None:
    """Execute operations in order, stopping at the first error and raising it."""
    for operation in operations:
        execute(disk, operation)

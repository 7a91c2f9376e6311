"""Executes planned disk operations on a `Disk`."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import assert_never

from corfu.ports import (
    Allocate,
    CheckFolder,
    Disk,
    DiskOperation,
    Remove,
    Rename,
    Sync,
    SyncFolder,
    WriteAt,
)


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
        case Rename(old, new, spare_bytes):
            _rename(disk, old, new, spare_bytes)
        case Remove(name):
            with suppress(FileNotFoundError):
                disk.remove(name)
        case Allocate(name, length, written):
            disk.allocate(name, length, written=written)
        case CheckFolder(name):
            disk.check_folder(name)
        case _:
            assert_never(operation)


def execute_all(disk: Disk, operations: Iterable[DiskOperation]) -> None:
    """Execute operations in order, stopping at the first error and raising it."""
    for operation in operations:
        execute(disk, operation)


def _rename(disk: Disk, old: str, new: str, spare_bytes: int) -> None:
    try:
        disk.rename(old, new)
    except FileNotFoundError:
        if not spare_bytes:
            raise
        disk.allocate(old, spare_bytes)
        disk.sync(old)
        disk.rename(old, new)

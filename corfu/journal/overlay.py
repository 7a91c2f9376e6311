"""A `Disk` that keeps its changes in memory, so that a journal can be read without changing it."""

from __future__ import annotations

import errno

from msgspec import Struct

from corfu.journal.execute import execute_all
from corfu.ports import Allocate, Disk, DiskOperation, Remove, Rename, Sync, SyncFolder, WriteAt


class _File(Struct):
    """The file `original` of the underlying disk, or zeros, and the writes on top of that."""

    original: str | None
    size: int
    writes: list[tuple[int, bytes]]


class OverlayDisk:
    """Shows a folder as it would be after the operations so far. See `Disk` for the methods."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._operations: list[DiskOperation] = []
        self._files = {name: _File(name, disk.size(name), []) for name in disk.names()}

    def apply(self) -> None:
        """Run the operations on the underlying disk. The overlay must not be used afterwards."""
        execute_all(self._disk, self._operations)

    def _file(self, name: str) -> _File:
        if name not in self._files:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", name)
        return self._files[name]

    def names(self) -> list[str]:
        """See `Disk`."""
        return sorted(self._files)

    def size(self, name: str) -> int:
        """See `Disk`."""
        return self._file(name).size

    def read(self, name: str, position: int, length: int) -> bytes:
        """See `Disk`."""
        file = self._file(name)
        length = max(0, min(length, file.size - position))
        below = b"" if file.original is None else self._disk.read(file.original, position, length)
        if not file.writes:
            return below.ljust(length, b"\0")
        data = bytearray(below.ljust(length, b"\0"))
        for at, written in file.writes:
            start, end = max(at, position), min(at + len(written), position + length)
            if start < end:
                data[start - position : end - position] = written[start - at : end - at]
        return bytes(data)

    def drop_cache(self, name: str) -> None:
        """See `Disk`."""
        if (original := self._file(name).original) is not None:
            self._disk.drop_cache(original)

    def write(self, name: str, position: int, data: bytes) -> None:
        """See `Disk`."""
        file, data = self._files.setdefault(name, _File(None, 0, [])), bytes(data)
        file.writes.append((position, data))
        file.size = max(file.size, position + len(data))
        self._operations.append(WriteAt(name, position, data))

    def allocate(self, name: str, length: int, *, written: bool = True) -> None:
        """See `Disk`."""
        self._files[name] = _File(None, length, [])
        self._operations.append(Allocate(name, length, written))

    def sync(self, name: str) -> None:
        """See `Disk`."""
        self._operations.append(Sync(name))

    def sync_folder(self) -> None:
        """See `Disk`."""
        self._operations.append(SyncFolder())

    def rename(self, old: str, new: str) -> None:
        """See `Disk`."""
        self._files[new] = self._file(old)
        del self._files[old]
        self._operations.append(Rename(old, new))

    def remove(self, name: str) -> None:
        """See `Disk`."""
        self._file(name)
        del self._files[name]
        self._operations.append(Remove(name))

    def check_folder(self, name: str) -> None:
        """See `Disk`."""
        self._disk.check_folder(name)

    def total_bytes(self) -> int:
        """See `Disk`."""
        return self._disk.total_bytes()

    def free_bytes(self) -> int:
        """See `Disk`."""
        return self._disk.free_bytes()

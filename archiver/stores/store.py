"""The interface of a store of immutable files, and its implementation in a folder."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable
from typing import Protocol

from corfu.cluster.archive_room import reserve_size
from corfu.cluster.capacity import missing_for_copy
from corfu.errors import CorfuError
from corfu.journal.planner import replace_file
from corfu.ports import Allocate, Disk, DiskWorker, Remove
from corfu.runtime.background_disk import try_execute
from corfu.text.display import size_text

RESERVE_NAME = "reserve"

_TEMPORARY = ".tmp"
_SIZES_PER_TURN = 1000
_CHECK_TEXT = b"corfu-log has checked that it can use this store. This file can be deleted.\n"


class StoreError(CorfuError):
    """A store has failed. A write or deletion may have taken effect, or may do so later."""


class DiskFullError(StoreError):
    """A folder has no room for a file."""


class FileError(StoreError):
    """The file `name` cannot be read now. Other files may be readable."""

    def __init__(self, name: str, text: str) -> None:
        super().__init__(text)
        self.name = name


class BadFileError(FileError):
    """The file `name` is missing or damaged in this store."""

    def __init__(self, name: str, why: str) -> None:
        super().__init__(name, f"the archive file {name} {why}")
        self.why = why


class OfflineFileError(FileError):
    """The file `name` is in an offline storage class, until an operator restores it."""


FileFilter = Callable[[str, int], bool]
"""Decides from a file's name and size whether a listing returns it."""


def any_file(_name: str, _size: int) -> bool:
    """The `FileFilter` that accepts all files."""
    return True


class ArchiveStore(Protocol):
    """Files by name. Every call may raise StoreError."""

    async def put(self, name: str, data: bytes, *, frees_space: bool = False) -> None:
        """Store a file atomically and durably. With `frees_space`, it may fill a disk."""
        ...

    async def get(self, name: str, position: int, length: int, *, fresh: bool = False) -> bytes:
        """Return exactly `length` bytes of a file. With `fresh`, avoid the page cache.

        Raises:
            BadFileError: The file is missing, or too short.
        """
        ...

    async def sizes(self, prefix: str = "", *, where: FileFilter = any_file) -> dict[str, int]:
        """Return the size of each file whose name starts with `prefix`, if `where` accepts it.

        Rejected files take no memory. `where` may see a file twice, and run in another thread.
        """
        ...

    async def delete(self, name: str) -> None:
        """Delete a file, if it exists."""
        ...


async def check_store(
    store: ArchiveStore, name: str, on_written: Callable[[], Awaitable[None]] | None = None
) -> None:
    """Write, list, read and delete a file. Raises StoreError if the store cannot be used.

    `on_written` makes further checks while the file exists.
    """
    # Some S3 servers answer a write to a missing bucket by creating it, or by denying access.
    await store.sizes(name)
    await store.put(name, _CHECK_TEXT, frees_space=True)
    try:
        is_listed = name in await store.sizes(name)
        if not is_listed or await store.get(name, 0, len(_CHECK_TEXT)) != _CHECK_TEXT:
            raise StoreError("the store does not return what was written to it")
        if on_written is not None:
            await on_written()
    finally:
        await store.delete(name)


def require_room_for_copy(name: str, size: int, free_bytes: int, disk_bytes: int) -> None:
    """Raise DiskFullError unless a disk has room for a background copy (`space-in-order`)."""
    if missing := missing_for_copy(size, free_bytes, disk_bytes):
        needed = size_text(missing)
        raise DiskFullError(f"cannot copy {name}: the disk needs {needed} more free space")


class FolderStore:
    """An `ArchiveStore` in a folder that only this process uses.

    An unused file keeps `reserve_bytes` of the disk, because deleting records means writing files.
    Records are deleted only once they are archived, so cuts may use most of it. The rest is for
    the files that free space here.
    """

    def __init__(self, disk: Disk, worker: DiskWorker, reserve_bytes: int = 0) -> None:
        self._disk = disk
        self._worker = worker
        self._reserve_bytes = reserve_size(disk.total_bytes(), reserve_bytes)
        self._reserving = asyncio.Lock()
        for name in disk.names():
            if name.endswith(_TEMPORARY):
                disk.remove(name)
        # A killed process may have renamed a file without making that durable.
        disk.sync_folder()

    @property
    def reserved_bytes(self) -> int:
        """The present size of the reserve."""
        try:
            return self._disk.size(RESERVE_NAME)
        except FileNotFoundError:
            return 0

    @property
    def free_bytes(self) -> int:
        """The disk's free space, including the reserve."""
        return self._disk.free_bytes() + self.reserved_bytes

    def can_reserve(self, size: int = 0) -> bool:
        """Return True if the reserve is incomplete, and fits together with `size` more bytes."""
        return self.reserved_bytes < self._reserve_bytes <= self.free_bytes - size

    def require_room_for_copy(self, name: str, size: int) -> None:
        """Raise DiskFullError unless a file may be copied here in the background."""
        require_room_for_copy(name, size, self._disk.free_bytes(), self._disk.total_bytes())

    async def reserve(self, size: int = 0) -> OSError | None:
        """Allocate the reserve, if that and `size` more bytes fit. Return the disk's error."""
        async with self._reserving:
            if not self.can_reserve(size):
                return None
            return await try_execute(
                self._worker, Allocate(RESERVE_NAME, self._reserve_bytes, written=False)
            )

    async def put(self, name: str, data: bytes, *, frees_space: bool = False) -> None:
        """See `ArchiveStore`."""
        kept = 0 if frees_space else await self._kept_for_rewrites(len(data))
        if not frees_space:
            # The process reports a failed allocation, and repeats it before the disk is full.
            await self.reserve(len(data))
            if self.free_bytes < len(data) + kept:
                raise self._full_error(f"write {name}", len(data) + kept)
        error = await self._write(name, data)
        if error is not None and error.errno == errno.ENOSPC and self._reserve_bytes:
            async with self._reserving:
                if self.reserved_bytes > kept:
                    shrink = Allocate(RESERVE_NAME, kept, written=False)
                    await try_execute(self._worker, shrink if kept else Remove(RESERVE_NAME))
                error = await self._write(name, data)
        self._raise(error, f"write {name}", len(data))

    async def _kept_for_rewrites(self, size: int) -> int:
        """Return the space that a new file of this size must leave free."""
        kept = self._reserve_bytes // 3
        if self.free_bytes >= size + kept:
            return kept
        # A small archive has little to rewrite, and on a small disk its cuts need that space.
        stored = await self.sizes(where=lambda name, _: name != RESERVE_NAME)
        return min(kept, (sum(stored.values()) + size) // 4)

    async def _write(self, name: str, data: bytes) -> OSError | None:
        error = await try_execute(self._worker, *replace_file(name, data))
        if error is not None:
            await self.delete(name + _TEMPORARY)
        return error

    async def get(self, name: str, position: int, length: int, *, fresh: bool = False) -> bytes:
        """See `ArchiveStore`."""
        done: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()

        def fetched(data: bytes | None) -> None:
            if not done.done():
                done.set_result(data)

        self._worker.fetch(name, position, length, fetched, fresh=fresh)
        if (data := await done) is None:
            raise BadFileError(name, "is missing, or cannot be read")
        if len(data) < length:
            raise BadFileError(name, f"ends before byte {position + length:,}")
        return data

    async def sizes(self, prefix: str = "", *, where: FileFilter = any_file) -> dict[str, int]:
        """See `ArchiveStore`."""
        sizes = {}
        for count, name in enumerate(self._disk.names(), 1):
            if not count % _SIZES_PER_TURN:
                await asyncio.sleep(0)
            if name.startswith(prefix) and not name.endswith(_TEMPORARY):
                try:
                    sizes[name] = self._disk.size(name)
                except FileNotFoundError:
                    # It was deleted after the listing.
                    continue
        return {name: size for name, size in sizes.items() if where(name, size)}

    async def delete(self, name: str) -> None:
        """See `ArchiveStore`."""
        self._raise(await try_execute(self._worker, Remove(name)), f"delete {name}")

    def _full_error(self, doing: str, size: int) -> DiskFullError:
        # Room for one file would not be enough to finish a deletion.
        missing = max(size, self._reserve_bytes) - self.free_bytes
        # A quota or a lack of inodes does not show in the free space.
        amount = f", and needs {size_text(missing)} more free space" if missing > 0 else ""
        return DiskFullError(f"cannot {doing}: the disk is full{amount}")

    def _raise(self, error: OSError | None, doing: str, size: int = 0) -> None:
        if error is not None and error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise self._full_error(doing, size) from error
        if error is not None:
            raise StoreError(f"cannot {doing}: {error.strerror or error}") from error

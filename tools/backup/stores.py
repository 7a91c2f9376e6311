"""Opens the store at a backup's URL: a folder, or a prefix in S3."""

from __future__ import annotations

import asyncio
import math
import os
import shutil
from contextlib import suppress
from pathlib import Path

from corfu.archiver.stores.s3 import open_s3
from corfu.archiver.stores.s3_environment import http_endpoints
from corfu.archiver.stores.store import (
    ArchiveStore,
    BadFileError,
    FileFilter,
    StoreError,
    any_file,
    require_room_for_copy,
)
from corfu.cluster.capacity import missing_for_copy
from corfu.cluster.exposure import exposure_of, refusal_text
from corfu.errors import UsageError
from corfu.runtime.listen_check import resolved
from corfu.runtime.portability import sync_file, sync_folder
from corfu.runtime.private_files import make_private, open_private
from corfu.text.display import size_text

_TEMPORARY = ".tmp"


def folder_of(url: str) -> Path | None:
    """Return the folder that a URL names; None for S3. Raises UsageError for other schemes."""
    if url.startswith("s3://"):
        return None
    if not url or "://" in url.removeprefix("file://"):
        raise UsageError(f"a backup cannot be at {url!r}: give a folder, or s3://BUCKET/PREFIX")
    return Path(url.removeprefix("file://"))


def open_store(url: str) -> ArchiveStore:
    """Return the store at a URL. Nothing is created or changed."""
    folder = folder_of(url)
    return open_s3(url) if folder is None else SharedFolder(folder)


async def require_tls(*urls: str | None) -> None:
    """Raise UsageError if records of a cluster with keys would travel unencrypted to or from S3."""
    if any(url and folder_of(url) is None for url in urls):
        for endpoint in http_endpoints("command"):
            if (exposure := exposure_of(await resolved(endpoint))) is not None:
                raise UsageError(refusal_text(endpoint, exposure))


def require_room_to_restore(server: str, size: int, free_bytes: float) -> None:
    """Raise UsageError if a server's part of a backup does not fit on its disk."""
    if size > free_bytes:
        missing = size_text(size - int(free_bytes))
        raise UsageError(f"the disk of {server} needs at least {missing} more for this restore")


class SharedFolder:
    """An `ArchiveStore` in a folder that others may read meanwhile, or that is read-only."""

    def __init__(self, folder: Path, *, leaves_room: bool = False) -> None:
        """With `leaves_room`, a write leaves the space that servers on the same disk need."""
        self._leaves_room = leaves_room
        self._folder = folder

    def free_bytes(self) -> float:
        """Return the free space of the folder's disk; infinity if that reports no size."""
        disk = shutil.disk_usage(self._folder)
        return disk.free if disk.total else math.inf

    def missing_bytes(self, size: int) -> int:
        """Return how much the disk lacks for a background copy of this size."""
        disk = shutil.disk_usage(self._folder)
        return missing_for_copy(size, disk.free, disk.total) if disk.total else 0

    def remove_temporary_files(self, prefix: str) -> None:
        """Delete what interrupted writes have left. The caller must be the only writer."""
        with os.scandir(self._folder) as files:
            for file in files:
                if file.name.startswith(prefix) and file.name.endswith(_TEMPORARY):
                    Path(file).unlink()

    def make_files_private(self, prefix: str) -> int:
        """Remove other users' access to the files. Return how many they can still access."""
        with os.scandir(self._folder) as files:
            return sum(not make_private(file) for file in files if file.name.startswith(prefix))

    async def put(self, name: str, data: bytes, *, frees_space: bool = False) -> None:
        """See `ArchiveStore`."""
        try:
            await asyncio.to_thread(self._write, self._folder / name, data)
        except OSError as error:
            raise StoreError(f"cannot write {self._folder / name}: {error.strerror}") from error

    def _write(self, path: Path, data: bytes) -> None:
        # Some network file systems report no size.
        if self._leaves_room and (disk := shutil.disk_usage(self._folder)).total:
            require_room_for_copy(str(path), len(data), disk.free, disk.total)
        temporary = path.with_name(path.name + _TEMPORARY)
        try:
            with open(temporary, "wb", opener=open_private) as file:
                file.write(data)
                file.flush()
                sync_file(file.fileno())
            temporary.replace(path)
        finally:
            temporary.unlink(missing_ok=True)
        sync_folder(self._folder)

    async def get(self, name: str, position: int, length: int, *, fresh: bool = False) -> bytes:
        """See `ArchiveStore`."""
        try:
            data = await asyncio.to_thread(self._read, name, position, length)
        except FileNotFoundError as error:
            raise BadFileError(name, "is missing") from error
        except OSError as error:
            raise BadFileError(name, f"cannot be read: {error.strerror}") from error
        if len(data) < length:
            raise BadFileError(name, f"ends before byte {position + length:,}")
        return data

    def _read(self, name: str, position: int, length: int) -> bytes:
        with (self._folder / name).open("rb") as file:
            file.seek(position)
            return file.read(length)

    async def sizes(self, prefix: str = "", *, where: FileFilter = any_file) -> dict[str, int]:
        """See `ArchiveStore`."""
        try:
            return await asyncio.to_thread(self._list, prefix, where)
        except OSError as error:
            raise StoreError(f"cannot list {self._folder}: {error.strerror}") from error

    def _list(self, prefix: str, where: FileFilter) -> dict[str, int]:
        sizes = {}
        with os.scandir(self._folder) as files:
            for file in files:
                if file.name.startswith(prefix) and not file.name.endswith(_TEMPORARY):
                    # It may have been deleted after the listing.
                    with suppress(FileNotFoundError):
                        if where(file.name, size := file.stat().st_size):
                            sizes[file.name] = size
        return sizes

    async def delete(self, name: str) -> None:
        """See `ArchiveStore`."""
        try:
            await asyncio.to_thread((self._folder / name).unlink, missing_ok=True)
        except OSError as error:
            raise StoreError(f"cannot delete {self._folder / name}: {error.strerror}") from error

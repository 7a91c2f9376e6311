"""The production `Disk`: a folder on the file system, with a cache of open descriptors."""

from __future__ import annotations

import errno
import io
import os
import resource
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from corfu.fastpath import native
from corfu.ports import FolderRemovedError
from corfu.runtime.portability import sync_data, sync_file
from corfu.runtime.private_files import open_private
from corfu.runtime.threads import new_reentrant_lock

_ZEROS = bytes(64 * 1024)
"""One write of `allocate`. Linux caches it as one unit, and a larger unit slows every commit."""

_ZEROS_PER_SYNC = 16 * len(_ZEROS)

_OPEN_FILES_MAX = 256
"""Maximum number of cached descriptors; well below the usual limit of 1,024 per process."""

_READ_ONLY_FILES_MAX = 8
"""The same for a read-only folder, of which a process may have many."""

_OPEN_FILES_DIVISOR = 4
"""The cache uses at most 1/N of the descriptor limit: sockets, threads and the loop need some."""

_WRITTEN_FILES_MAX = 4
"""`check_folder` covers this many of the files written last. The scrub finds older ones missing."""

_TEMPORARY = ".tmp"

_OUT_OF_DESCRIPTORS = (errno.EMFILE, errno.ENFILE)

T = TypeVar("T")


class FileDisk:
    """Thread-safe `Disk` backed by a folder on the file system.

    Threads may work on different files concurrently. Concurrent operations on one file are
    unordered.
    """

    def __init__(self, path: Path, *, read_only: bool = False) -> None:
        """Use the folder at `path`, which must exist. With `read_only`, it is only read."""
        self._read_flags = os.O_RDONLY if read_only else os.O_RDWR
        self._path = path
        self._folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        allowed = _OPEN_FILES_MAX if limit < 0 else limit // _OPEN_FILES_DIVISOR
        self._open_max = max(
            1, min(_READ_ONLY_FILES_MAX if read_only else _OPEN_FILES_MAX, allowed)
        )
        # Reentrant, because opening a file under the lock may have to evict a cached descriptor.
        self._lock = new_reentrant_lock()
        self._open: dict[str, _OpenFile] = {}
        self._written: dict[str, _OpenFile] = {}
        """The files that were last written, other than temporary ones.

        They stay open, because on some file systems only an open file keeps its inode number.
        """

    def close(self) -> None:
        """Close all descriptors; nothing is synced."""
        self._open, self._written = {}, {}
        os.close(self._folder)

    def names(self) -> list[str]:
        """See `Disk`."""
        with self._open_with_eviction(lambda: os.scandir(self._path)) as entries:
            return sorted(entry.name for entry in entries if entry.is_file())

    def size(self, name: str) -> int:
        """See `Disk`."""
        return os.stat(name, dir_fd=self._folder).st_size

    def read(self, name: str, position: int, length: int) -> bytes:
        """See `Disk`."""
        chunks: list[bytes] = []
        file = self._file(name, self._read_flags)
        while length > 0 and (chunk := os.pread(file.descriptor, length, position)):
            chunks.append(chunk)
            position += len(chunk)
            length -= len(chunk)
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def read_cached(self, name: str, position: int, length: int) -> bytes | None:
        """See `DirectDisk`. Only Linux supports this, and not on every file system."""
        # Opening a file may wait for the device, and the lock is held meanwhile.
        file = self._open.get(name)
        if file is None or not hasattr(os, "RWF_NOWAIT"):
            return None
        if (module := native()) is not None:
            data: bytes | None = module.read_cached(file.descriptor, position, length)
            return data
        # Unlike a bytearray, this buffer becomes a bytes object without a copy.
        buffer = io.BytesIO(bytes(length))
        try:
            with buffer.getbuffer() as view:
                count = os.preadv(file.descriptor, [view], position, os.RWF_NOWAIT)
        except OSError:
            # The caller falls back to `read`, which reports a real failure.
            return None
        return buffer.getvalue() if count == length else None

    def drop_cache(self, name: str) -> None:
        """See `Disk`."""
        self._evict(name)
        descriptor = self._open_descriptor(name, os.O_RDONLY)
        try:
            if hasattr(os, "posix_fadvise"):
                os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(descriptor)

    def write(self, name: str, position: int, data: bytes) -> None:
        """See `Disk`."""
        file = self._file(name, os.O_RDWR | os.O_CREAT)
        if name not in self._written and not name.endswith(_TEMPORARY):
            self._record_written(name, file)
        _write_all(file.descriptor, position, data)

    def allocate(self, name: str, length: int, *, written: bool = True) -> None:
        """See `Disk`. After an error the file does not exist."""
        self._forget_written(name)
        self._evict(name)
        descriptor = self._open_descriptor(name, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
        try:
            if not written and _reserve(descriptor, length):
                return
            # Write the zeros out: a sparse or merely reserved range costs a metadata commit with
            # every later sync, and the space may turn out to be unavailable. Sync after each chunk,
            # so that a concurrent commit waits for one chunk instead of the whole file.
            for start in range(0, length, _ZEROS_PER_SYNC):
                end = min(start + _ZEROS_PER_SYNC, length)
                for position in range(start, end, len(_ZEROS)):
                    _write_all(descriptor, position, _ZEROS[: end - position])
                sync_data(descriptor)
        except OSError as error:
            os.unlink(name, dir_fd=self._folder)
            # Python sets the file name only on errors from calls that take a path.
            error.filename = str(self._path / name)
            raise
        finally:
            os.close(descriptor)

    def descriptor(self, name: str) -> int:
        """Return a new descriptor for reading and writing the file. The caller must close it."""
        file = self._file(name, os.O_RDWR)
        return self._open_with_eviction(lambda: os.dup(file.descriptor))

    def sync(self, name: str) -> None:
        """See `Disk`. This also makes the file's length durable."""
        file = self._file(name, os.O_RDWR)
        sync_data(file.descriptor)

    def sync_folder(self) -> None:
        """See `Disk`."""
        sync_file(self._folder)

    def rename(self, old: str, new: str) -> None:
        """See `Disk`."""
        self._forget_written(old, new)
        os.rename(old, new, src_dir_fd=self._folder, dst_dir_fd=self._folder)
        self._evict(old)
        self._evict(new)

    def remove(self, name: str) -> None:
        """See `Disk`."""
        self._forget_written(name)
        os.unlink(name, dir_fd=self._folder)
        self._evict(name)

    def check_folder(self, name: str) -> None:
        """See `Disk`."""
        if not _is_at(self._path, self._folder):
            raise FolderRemovedError(f"{self._path} was removed or replaced while the server ran")
        gone = [] if (self._path / name).exists() else [name]
        for each, file in self._written.copy().items():
            # Another thread forgets a file before it renames or removes it.
            if not _is_at(self._path / each, file.descriptor) and self._written.get(each) is file:
                gone.append(each)
        if gone:
            raise FolderRemovedError(
                f"{self._path / gone[0]} was removed or replaced while the server ran"
            )

    def total_bytes(self) -> int:
        """See `Disk`."""
        status = os.fstatvfs(self._folder)
        return (status.f_blocks - status.f_bfree + status.f_bavail) * status.f_frsize

    def free_bytes(self) -> int:
        """See `Disk`."""
        status = os.fstatvfs(self._folder)
        return status.f_bavail * status.f_frsize

    def _file(self, name: str, flags: int) -> _OpenFile:
        """Return the cached open file, opening it if necessary."""
        with self._lock:
            file = self._open.pop(name, None)
            if file is None:
                file = _OpenFile(self._open_descriptor(name, flags))
            # Reinsert at the end, so that the first entry is the least recently used.
            self._open[name] = file
            evicted = self._pop_oldest() if len(self._open) > self._open_max else None
        del evicted
        return file

    def _record_written(self, name: str, file: _OpenFile) -> None:
        """Add a file to those that `check_folder` covers: writes to an unlinked file succeed."""
        with self._lock:
            self._written[name] = file
            surplus = list(self._written)[:-_WRITTEN_FILES_MAX]
        self._forget_written(*surplus)

    def _forget_written(self, *names: str) -> None:
        with self._lock:
            files = [self._written.pop(name, None) for name in names]
        del files

    def _open_descriptor(self, name: str, flags: int) -> int:
        return self._open_with_eviction(lambda: open_private(name, flags, dir_fd=self._folder))

    def _open_with_eviction(self, open_descriptor: Callable[[], T]) -> T:
        """Call `open_descriptor`, evicting cached files while no descriptor is available."""
        while True:
            try:
                return open_descriptor()
            except OSError as error:
                if error.errno not in _OUT_OF_DESCRIPTORS or not self._evict_oldest():
                    raise

    def _evict_oldest(self) -> bool:
        """Evict the least recently used file. Return False if the cache is empty."""
        # Otherwise its descriptor might stay open. The next write records a file again.
        self._forget_written(*self._written.copy())
        with self._lock:
            oldest = self._pop_oldest()
        return oldest is not None

    def _pop_oldest(self) -> _OpenFile | None:
        return self._open.pop(next(iter(self._open))) if self._open else None

    def _evict(self, name: str) -> None:
        with self._lock:
            file = self._open.pop(name, None)
        del file


class _OpenFile:
    """A descriptor that is closed when neither the cache nor any user references it.

    The cache drops its reference after releasing its lock, because closing a file can be slow.
    """

    __slots__ = ("descriptor",)

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    def __del__(self) -> None:
        os.close(self.descriptor)


def _is_at(path: Path, descriptor: int) -> bool:
    """Return True if a path leads to an open file or folder."""
    try:
        return os.path.samestat(path.stat(), os.fstat(descriptor))
    except (FileNotFoundError, NotADirectoryError):
        return False


def _reserve(descriptor: int, length: int) -> bool:
    """Reserve space for a file, which then reads as zeros. Return False if unsupported."""
    if not length or not hasattr(os, "posix_fallocate"):
        return False
    try:
        os.posix_fallocate(descriptor, 0, length)
    except OSError as error:
        # Not every file system supports this, and not every C library falls back to writing zeros.
        if error.errno in (errno.EOPNOTSUPP, errno.EINVAL):
            return False
        raise
    return True


def _write_all(descriptor: int, position: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(descriptor, view, position)
        if not written:
            raise OSError(errno.EIO, "a write to the disk stored 0 bytes")
        position += written
        view = view[written:]

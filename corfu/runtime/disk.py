"""The real disk: a folder of files, and the threads that work on it."""

from __future__ import annotations

import contextlib
import errno
import os
import queue
import resource
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

from corfu.journal.execute import execute
from corfu.ports import Disk, DiskOperation, WriteAt

_ZEROS = bytes(1024 * 1024)

_INLINE_BYTES_MAX = 1 << 20
"""Written in the caller's thread at most: some 0.3 ms."""

_OPEN_FILES_MAX = 256
"""Descriptors kept open; well below the usual limit of 1,024 a process."""

_OPEN_FILES_SHARE = 4
"""Of a lower limit, one part in so many; sockets, threads and the event loop need theirs, too."""

_NO_DESCRIPTOR = (errno.EMFILE, errno.ENFILE)

T = TypeVar("T")

CallSoon = Callable[[Callable[[], None]], object]
"""An event loop's `call_soon_threadsafe`."""


class FileDisk:
    """A folder on the file system as a `Disk`. Safe to use from several threads.

    Threads may work on different files at the same time; what they do to one file at the same
    time is in no order.
    """

    def __init__(self, path: Path) -> None:
        """Use the folder at `path`, which must exist."""
        self._path = path
        self._folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        share = _OPEN_FILES_MAX if limit < 0 else limit // _OPEN_FILES_SHARE
        self._open_max = max(1, min(_OPEN_FILES_MAX, share))
        # Entered again where a descriptor is lacking while one is taken.
        self._lock = threading.RLock()
        self._open: dict[str, _OpenFile] = {}

    def close(self) -> None:
        """Close all descriptors; nothing is synced."""
        self._open = {}
        os.close(self._folder)

    def names(self) -> list[str]:
        """See `Disk`."""
        with self._yielding(lambda: os.scandir(self._path)) as entries:
            return sorted(entry.name for entry in entries if entry.is_file())

    def size(self, name: str) -> int:
        """See `Disk`."""
        return os.stat(name, dir_fd=self._folder).st_size

    def read(self, name: str, position: int, length: int) -> bytes:
        """See `Disk`."""
        chunks: list[bytes] = []
        file = self._file(name, os.O_RDWR)
        while length > 0 and (chunk := os.pread(file.descriptor, length, position)):
            chunks.append(chunk)
            position += len(chunk)
            length -= len(chunk)
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def forget(self, name: str) -> None:
        """See `Disk`."""
        self._forget(name)
        descriptor = self._descriptor(name, os.O_RDONLY)
        try:
            if hasattr(os, "posix_fadvise"):
                os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(descriptor)

    def write(self, name: str, position: int, data: bytes) -> None:
        """See `Disk`."""
        file = self._file(name, os.O_RDWR | os.O_CREAT)
        _write_all(file.descriptor, position, data)

    def allocate(self, name: str, length: int, *, written: bool = True) -> None:
        """See `Disk`; after an error no file of that name is left."""
        self._forget(name)
        descriptor = self._descriptor(name, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
        try:
            if not written and _reserve(descriptor, length):
                return
            # Really written: a hole, or space that is only promised, costs a metadata commit
            # with every later sync, and may turn out not to be there. Synced piece by piece: a
            # commit that comes meanwhile then waits behind one piece, and not behind the file.
            for position in range(0, length, len(_ZEROS)):
                _write_all(descriptor, position, _ZEROS[: length - position])
                os.fdatasync(descriptor)
        except OSError as error:
            os.unlink(name, dir_fd=self._folder)
            # The system names a file only where one is opened.
            error.filename = str(self._path / name)
            raise
        finally:
            os.close(descriptor)

    def descriptor(self, name: str) -> int:
        """Return a descriptor of a file that is the caller's, to write with and to close."""
        file = self._file(name, os.O_RDWR)
        return self._yielding(lambda: os.dup(file.descriptor))

    def sync(self, name: str) -> None:
        """See `Disk`. The length counts as content: `fdatasync` keeps it, too."""
        file = self._file(name, os.O_RDWR)
        os.fdatasync(file.descriptor)

    def sync_folder(self) -> None:
        """See `Disk`."""
        os.fsync(self._folder)

    def rename(self, old: str, new: str) -> None:
        """See `Disk`."""
        os.rename(old, new, src_dir_fd=self._folder, dst_dir_fd=self._folder)
        self._forget(old)
        self._forget(new)

    def remove(self, name: str) -> None:
        """See `Disk`."""
        os.unlink(name, dir_fd=self._folder)
        self._forget(name)

    def total_bytes(self) -> int:
        """See `Disk`."""
        status = os.fstatvfs(self._folder)
        return (status.f_blocks - status.f_bfree + status.f_bavail) * status.f_frsize

    def free_bytes(self) -> int:
        """See `Disk`."""
        status = os.fstatvfs(self._folder)
        return status.f_bavail * status.f_frsize

    def _file(self, name: str, flags: int) -> _OpenFile:
        """Return the open file of that name."""
        with self._lock:
            file = self._open.pop(name, None)
            if file is None:
                file = _OpenFile(self._descriptor(name, flags))
            # Back at the end: the first one is the one not used for longest.
            self._open[name] = file
            surplus = self._take_oldest() if len(self._open) > self._open_max else None
        del surplus
        return file

    def _descriptor(self, name: str, flags: int) -> int:
        flags |= os.O_CLOEXEC
        return self._yielding(lambda: os.open(name, flags, 0o640, dir_fd=self._folder))

    def _yielding(self, take: Callable[[], T]) -> T:
        """Take a descriptor; where there is none left, let go first of those only kept open."""
        while True:
            try:
                return take()
            except OSError as error:
                if error.errno not in _NO_DESCRIPTOR or not self._let_go():
                    raise

    def _let_go(self) -> bool:
        """Close what was not used for longest; False if nothing is kept open."""
        with self._lock:
            oldest = self._take_oldest()
        return oldest is not None

    def _take_oldest(self) -> _OpenFile | None:
        return self._open.pop(next(iter(self._open))) if self._open else None

    def _forget(self, name: str) -> None:
        with self._lock:
            file = self._open.pop(name, None)
        del file


class _OpenFile:
    """A descriptor that is closed when the cache and all who use it have let it go.

    The cache does so behind its lock: to close a file can take long.
    """

    __slots__ = ("descriptor",)

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    def __del__(self) -> None:
        os.close(self.descriptor)


def _reserve(descriptor: int, length: int) -> bool:
    """Reserve space of a file, which then reads as zeros; False if that cannot be done here."""
    if not length or not hasattr(os, "posix_fallocate"):
        return False
    try:
        os.posix_fallocate(descriptor, 0, length)
    except OSError as error:
        # Not every file system knows it, nor does every C library write the zeros instead.
        if error.errno in (errno.EOPNOTSUPP, errno.EINVAL):
            return False
        raise
    return True


def _write_all(descriptor: int, position: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(descriptor, view, position)
        if not written:
            raise OSError(errno.EIO, "the disk took nothing of a write")
        position += written
        view = view[written:]


class ThreadDiskWorker:
    """A `DiskWorker` with three threads: for `run`, for `background` and for `fetch`.

    So neither a commit nor a read waits until a spare journal file is written. A commit that
    syncs nothing is carried out at once, by the caller's thread: a write to the page cache takes
    less than to hand it to another thread and back.

    After the first failed operation of `run` nothing that `run` was given is carried out any
    more: what the disk holds is then unknown, and the process has to end.
    """

    def __init__(
        self, disk: Disk, call_soon: CallSoon, on_fatal: Callable[[OSError], None]
    ) -> None:
        """Start the threads.

        Args:
            disk: Where the operations go; must be safe to use from three threads.
            call_soon: Brings a callback to the event loop, from any thread.
            on_fatal: Called once, on the event loop, when an operation of `run` has failed.
        """
        self._disk = disk
        self._call_soon = call_soon
        self._on_fatal = on_fatal
        self._failed = False
        self._closed = False
        # Each counted by one thread alone; equal when the thread of `run` has nothing left.
        self._commits_given = 0
        self._commits_done = 0
        self._commits: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._backgrounds: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._fetches: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._queues = (self._commits, self._backgrounds, self._fetches)
        self._threads = [
            threading.Thread(target=_work, args=(jobs,), name=f"disk-{number}", daemon=True)
            for number, jobs in enumerate(self._queues, 1)
        ]
        for thread in self._threads:
            thread.start()

    def run(self, operations: Sequence[DiskOperation], done: Callable[[], None]) -> bool:
        """See `DiskWorker`."""
        assert not self._closed
        if self._commits_given == self._commits_done and _is_short(operations):
            return self._run(operations)
        self._commits_given += 1

        def work() -> None:
            if self._run(operations):
                self._tell(done)
            self._commits_done += 1

        self._commits.put(work)
        return False

    def background(
        self, operations: Sequence[DiskOperation], done: Callable[[OSError | None], None]
    ) -> None:
        """See `DiskWorker`."""
        assert not self._closed
        self._backgrounds.put(lambda: self._background(operations, done))

    def fetch(
        self,
        name: str,
        position: int,
        length: int,
        done: Callable[[bytes | None], None],
        *,
        fresh: bool = False,
    ) -> None:
        """See `DiskWorker`."""
        assert not self._closed
        self._fetches.put(lambda: self._fetch(name, position, length, done, fresh=fresh))

    def close(self) -> None:
        """Carry out what was given so far, then end the threads; waits for all of them.

        Callbacks of what was given are still handed to the event loop.
        """
        if self._closed:
            return
        self._closed = True
        for jobs in self._queues:
            jobs.put(None)
        for thread in self._threads:
            thread.join()

    def _tell(self, callback: Callable[[], None]) -> None:
        """Bring a callback to the event loop, if there still is one."""
        # After a failure a process ends without waiting for a disk that is slow, or hangs.
        with contextlib.suppress(RuntimeError):
            self._call_soon(callback)

    def _run(self, operations: Sequence[DiskOperation]) -> bool:
        if self._failed:
            return False
        try:
            for operation in operations:
                execute(self._disk, operation)
        except OSError as error:
            # Never tried again: after a failed sync the system may call the lost pages clean.
            self._failed = True
            failure = error
            self._tell(lambda: self._on_fatal(failure))
            return False
        return True

    def _background(
        self, operations: Sequence[DiskOperation], done: Callable[[OSError | None], None]
    ) -> None:
        failure: OSError | None = None
        try:
            for operation in operations:
                execute(self._disk, operation)
        except OSError as error:
            failure = error
        self._tell(lambda: done(failure))

    def _fetch(
        self,
        name: str,
        position: int,
        length: int,
        done: Callable[[bytes | None], None],
        *,
        fresh: bool,
    ) -> None:
        try:
            if fresh:
                self._disk.forget(name)
            data: bytes | None = self._disk.read(name, position, length)
        except OSError:
            data = None
        self._tell(lambda: done(data))


def _is_short(operations: Sequence[DiskOperation]) -> bool:
    """Tell whether these are writes to the page cache alone, and not many bytes."""
    size = 0
    for operation in operations:
        if not isinstance(operation, WriteAt):
            return False
        size += len(operation.data)
    return size <= _INLINE_BYTES_MAX


def _work(jobs: queue.SimpleQueue[Callable[[], None] | None]) -> None:
    while (job := jobs.get()) is not None:
        job()

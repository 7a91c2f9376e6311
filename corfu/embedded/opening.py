"""`corfu.local`: opens an embedded log with a real folder, its lock and disk threads."""

from __future__ import annotations

import asyncio
import fcntl
import os
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from corfu.api.opening import Dictionary, LogOpener, Trace, Tracing, dictionaries_of, trace_of
from corfu.embedded.folder import LOCK_NAME, open_store
from corfu.embedded.local_log import LocalLog
from corfu.embedded.store import LocalStore
from corfu.errors import UnavailableError, UsageError
from corfu.fastpath import native
from corfu.formats.compression import CodecName, Compression, EntryCodec, compression_of
from corfu.formats.entry_ids import new_client_id
from corfu.journal.format import (
    JournalSettings,
)
from corfu.log import close_with_loop
from corfu.runtime.disk import FileDisk
from corfu.runtime.disk_worker import ThreadDiskWorker
from corfu.runtime.event_loop import EventLoopCheck, until_loop_ends
from corfu.runtime.loggers import log_opened
from corfu.runtime.portability import sync_folder
from corfu.runtime.private_files import open_private
from corfu.runtime.program import UnclosedLogGuard, process_id
from corfu.runtime.threads import in_background_thread, new_lock
from corfu.storage_units.storage.index import FILE_BYTES_MAX

_FILE_BYTES_MIN = 4 << 20
"""Smallest journal file that easily holds the largest entry and the opening records."""

_SPARES = 2
"""One spare file for new entries, and one to record a trim when the disk is full."""


class LocalLogOpener(LogOpener[LocalLog]):
    """Result of `local`: use `async with local(...) as log` or `await local(...)`."""

    call = "corfu.local"

    def __init__(
        self,
        path: Path,
        settings: JournalSettings,
        codec: EntryCodec,
        trace: Trace | None,
        row_cache_bytes: int | None = None,
    ) -> None:
        self._path = path
        self._settings = settings
        self._codec = codec
        self._trace = trace
        self._row_cache_bytes = row_cache_bytes

    async def _open(self) -> LocalLog:
        loop = asyncio.get_running_loop()
        open_folder = partial(_open_folder, self._path, self._settings)
        lock, disk, store = await in_background_thread("corfu-open", open_folder)
        log: LocalLog | None = None

        def on_disk_error(error: OSError) -> None:
            assert log is not None
            log.on_disk_error(error)

        worker = ThreadDiskWorker(disk, loop.call_soon_threadsafe, on_disk_error)

        async def ends() -> None:
            await guard.close_log()

        lifetime = until_loop_ends(ends)

        def release() -> None:
            guard.closed()
            worker.close()
            disk.close()
            os.close(lock)

        log = LocalLog(
            store,
            worker,
            loop=loop,
            client_id=new_client_id(os.urandom),
            pid=process_id,
            here=EventLoopCheck(),
            wall_us=lambda: time.time_ns() // 1000,
            on_close=release,
            codec=self._codec,
            new_lock=new_lock,
            lease_clock=time.monotonic,
            row_cache_bytes=self._row_cache_bytes,
        )
        guard = UnclosedLogGuard(
            lambda: log.appending, log.internals.backend.failures, partial(close_with_loop, log)
        )
        log.lifetime = lifetime
        await anext(lifetime)
        log_opened(log.client_id, f"the log in {self._path}")
        if self._trace is not None:
            self._trace(log, str(self._path))
        return log


def local(
    path: str | os.PathLike[str],
    *,
    file_bytes: int = 32 << 20,
    compression: CodecName | Compression | None = None,
    dictionary: Dictionary | Sequence[Dictionary] | None = None,
    tracing: Tracing = False,
    row_cache_bytes: int | None = None,
) -> LocalLogOpener:
    """Open an embedded log in a folder, creating it if needed. Only one process can use it.

    It has the same API as a cluster's log. An append returns when it is durable in the folder, so
    the data is only as safe as that one disk.

    Args:
        path: The folder.
        file_bytes: Size of a journal file; larger values are capped at 128 MiB. The folder takes
            about five of them more than its records need.
        compression: See `corfu.connect`.
        dictionary: See `corfu.connect`.
        tracing: See `corfu.connect`.
        row_cache_bytes: See `ClientSettings`.

    Raises:
        UsageError: A size or a dictionary is invalid, or a library for `compression` or
            `tracing` is not installed. When awaited: another process has the log open, or the
            folder holds unrelated files.
        CorruptionError: When awaited: the folder's files are damaged or inconsistent.
        UnavailableError: When awaited: the folder cannot be read or written.
    """
    if not isinstance(path, str | os.PathLike):
        raise UsageError(f"the folder must be a str or a path, not {type(path).__name__}")
    if not isinstance(file_bytes, int) or file_bytes < _FILE_BYTES_MIN or file_bytes % 4096:
        raise UsageError(
            f"file_bytes must be a multiple of 4096, at least {_FILE_BYTES_MIN}, not {file_bytes!r}"
        )
    if not isinstance(row_cache_bytes, int | None) or (row_cache_bytes or 0) < 0:
        raise UsageError(f"row_cache_bytes must be 0 or more, not {row_cache_bytes!r}")
    chosen = compression_of(Compression(), compression, dictionaries_of(dictionary))
    settings = JournalSettings(min(file_bytes, FILE_BYTES_MAX), _SPARES)
    return LocalLogOpener(
        Path(path),
        settings,
        EntryCodec(chosen, native()),
        trace_of(tracing),
        row_cache_bytes,
    )


def _open_folder(path: Path, settings: JournalSettings) -> tuple[int, FileDisk, LocalStore]:
    """Lock and recover the folder. Return the lock's descriptor, the disk and the store."""
    try:
        _make_folder(path)
        lock = open_private(path / LOCK_NAME, os.O_RDWR | os.O_CREAT)
    except OSError as error:
        raise UnavailableError(f"{path}: {error.strerror}") from error
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise UsageError(f"{path} is open in another process, or twice in this one") from None
        disk = FileDisk(path)
        try:
            return lock, disk, open_store(disk, str(path), settings, os.urandom)
        except BaseException:
            disk.close()
            raise
    except OSError as error:
        os.close(lock)
        raise UnavailableError(f"{path}: {error.strerror}") from error
    except BaseException:
        os.close(lock)
        raise


def _make_folder(path: Path) -> None:
    """Durably create the folder and any missing parents."""
    missing = [folder for folder in (path, *path.parents) if not folder.exists()]
    for folder in reversed(missing):
        folder.mkdir(exist_ok=True)
        sync_folder(folder.parent)

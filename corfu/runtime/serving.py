"""What the servers share at run time: folder lock, formatting, event loop, ports and shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import itertools
import os
import random
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Protocol, TypedDict

from corfu.cluster.addresses import is_loopback
from corfu.config import LOOPBACK_DATAGRAM_BYTES_MAX, LinkSettings
from corfu.fastpath import native
from corfu.ports import FolderRemovedError
from corfu.runtime.disk import FileDisk
from corfu.runtime.disk_worker import ThreadDiskWorker
from corfu.runtime.event_loop import wait_until_set
from corfu.runtime.private_files import open_private
from corfu.runtime.server_command import (
    STATUS_DISK_FAILED,
    STATUS_FOLDER,
    STATUS_REFUSED,
    ExitError,
)
from corfu.runtime.server_log import ServerLog
from corfu.runtime.sockets import overflows
from corfu.runtime.udp import BoundDatagrams, bind_udp
from corfu.types import Address, ClusterId

LOCK_NAME = "lock"

DROP_REPORT_INTERVAL_S = 10.0

_START_RETRY_S = 5.0
_RETRIES_PER_ALARM = 12


@contextlib.contextmanager
def locked(folder: Path, in_use: Exception) -> Iterator[None]:
    """Lock the folder against other processes. Raise `in_use` if it is already locked.

    This is a kernel file lock, so it is released however the process ends.
    """
    descriptor = open_private(folder / LOCK_NAME, os.O_RDWR | os.O_CREAT)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
                raise
            raise in_use from error
        yield
    finally:
        os.close(descriptor)


async def start_when_possible(
    start: Callable[[], None], folder: Path, log: Callable[[str], None], ended: asyncio.Event
) -> None:
    """Repeat `start` while the disk of `folder` is full. Raise its OSError once `ended` is set."""
    for attempt in itertools.count():
        try:
            start()
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            if not attempt % _RETRIES_PER_ALARM:
                log(
                    f"ALARM: cannot start, because the disk of {folder} is full: make space "
                    f"there; the start is repeated every {_START_RETRY_S:g} s"
                )
            await wait_until_set(ended, _START_RETRY_S)
            if ended.is_set():
                raise
        else:
            return


@contextlib.contextmanager
def formatting(folder: Path, in_use: Exception) -> Iterator[FileDisk]:
    """Create and lock an empty folder for formatting, and empty it again on a disk error.

    Partial files would take space on a disk that may be full, and would block the next attempt.
    Raises `in_use` if another process has locked or formatted the folder; its files are left alone.
    """
    folder.mkdir(parents=True, exist_ok=True)
    with locked(folder, in_use), contextlib.closing(FileDisk(folder)) as disk:
        if disk.names() != [LOCK_NAME]:
            raise in_use
        try:
            yield disk
        except OSError:
            for name in disk.names():
                disk.remove(name)
            raise


def new_server_loop() -> asyncio.AbstractEventLoop:
    """Like `new_loop`, for a server of large messages. It also configures the allocator."""
    if (module := native()) is not None:
        module.keep_freed_memory()
    return new_loop()


def new_loop() -> asyncio.AbstractEventLoop:
    """Return a uvloop event loop if uvloop is installed, or else a standard one."""
    try:
        import uvloop
    except ImportError:
        # uvloop is only an optimization.
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


@contextlib.contextmanager
def reporting_drops(
    datagrams: BoundDatagrams, warn: Callable[[str], None], *, has_keys: bool
) -> Iterator[None]:
    """While active, periodically warn of datagrams dropped by a full receive buffer."""
    # Only a server with keys has a socket filter.
    full = overflows() if has_keys else None
    watching = asyncio.get_running_loop().create_task(_report_drops(datagrams, full, warn))
    try:
        yield
    finally:
        watching.cancel()


async def _report_drops(
    datagrams: BoundDatagrams, full: int | None, warn: Callable[[str], None]
) -> None:
    seen = reported = 0
    while True:
        await asyncio.sleep(DROP_REPORT_INTERVAL_S)
        drops = datagrams.drops() - seen
        seen += drops
        if full is not None and (full_now := overflows()) is not None:
            # A socket's drop count includes what its filter rejects.
            drops, full = min(drops, full_now - full), full_now
        if drops > 0:
            reported += drops
            warn(
                f"the kernel dropped {drops} datagrams: the receive buffer was full "
                f"({reported} since the start); they are sent again, but that takes time; "
                "if this repeats, give the server its own core, or add chains"
            )


def link_settings(bound: Address, datagram_bytes: int | None) -> LinkSettings:
    """Return a server's link settings. By default the datagram size suits its network."""
    if datagram_bytes is not None:
        return LinkSettings(datagram_bytes_max=datagram_bytes)
    if is_loopback(bound):
        return LinkSettings(datagram_bytes_max=LOOPBACK_DATAGRAM_BYTES_MAX)
    return LinkSettings(raises_datagram_size=True)


class ServerPorts(TypedDict):
    """The arguments with which a replica, a unit or an archiver runs on a real machine."""

    disk: FileDisk
    worker: ThreadDiskWorker
    datagrams: BoundDatagrams
    loop: asyncio.AbstractEventLoop
    rng: random.Random
    entropy: Callable[[int], bytes]
    log: Callable[[str], None]
    on_fatal: Callable[[BaseException], None]
    native: ModuleType | None


def real_ports(
    disk: FileDisk,
    datagrams: BoundDatagrams,
    log: ServerLog,
    on_fatal: Callable[[BaseException], None],
) -> ServerPorts:
    """Start the disk thread, and return the ports of a server on the running event loop."""
    loop = asyncio.get_running_loop()
    return ServerPorts(
        disk=disk,
        worker=ThreadDiskWorker(disk, loop.call_soon_threadsafe, on_fatal),
        datagrams=datagrams,
        loop=loop,
        rng=random.SystemRandom(),
        entropy=os.urandom,
        log=log.write_line,
        on_fatal=on_fatal,
        native=native(),
    )


def announce_ready(
    log: ServerLog, name: str, cluster: ClusterId, address: Address, remark: str = ""
) -> None:
    """Print a server's ready line. Programs that wait for it match its prefix and its address."""
    log.announce(f"ready: {name} of cluster {cluster.hex()} since {log.now()} at {address}{remark}")


async def bind_server(listen: Address, log: ServerLog) -> BoundDatagrams:
    """Open the socket of a replica or a unit. Raises ExitError if the address cannot be used."""
    try:
        return await bind_udp(listen.host, listen.port, warn=log.write_line, native=native())
    except OSError as error:
        raise ExitError(f"{listen}: {error.strerror or error}", STATUS_REFUSED) from error


class ServerProcess(Protocol):
    """The life cycle of a replica or a unit."""

    def start(self) -> None:
        """Recover from the disk, and begin to serve."""

    async def drain(self) -> None:
        """Commit the pending writes, and stop."""

    def kill(self) -> None:
        """Stop immediately."""


class ServerRun:
    """One run of a replica or a unit, from its start until a signal or a failure."""

    def __init__(self, folder: Path, datagrams: BoundDatagrams, log: ServerLog) -> None:
        self._folder = folder
        self._log = log.write_line
        self._ended = asyncio.Event()
        self._failure: BaseException | None = None
        self.is_stopping = False
        """Whether a signal has asked the process to stop."""
        self.ports = real_ports(FileDisk(folder), datagrams, log, self.end)

    def end(self, failure: BaseException | None = None) -> None:
        """Make `serve` return, or raise `failure`. Only the first failure counts."""
        self._failure = self._failure or failure
        self.is_stopping |= failure is None
        self._ended.set()

    async def start(self, process: ServerProcess) -> None:
        """Start the process, which SIGTERM and SIGINT stop from now on.

        If that needs disk space, wait for it. A signal meanwhile raises the OSError.
        """
        for number in (signal.SIGTERM, signal.SIGINT):
            self.ports["loop"].add_signal_handler(number, self.end)
        try:
            await start_when_possible(process.start, self._folder, self._log, self._ended)
        except BaseException:
            self.ports["datagrams"].close()
            self.ports["worker"].close()
            raise

    async def serve(self, process: ServerProcess, *, has_keys: bool) -> None:
        """Wait for a signal and drain the process, or kill it and raise its failure."""
        with reporting_drops(self.ports["datagrams"], self.ports["log"], has_keys=has_keys):
            await self._ended.wait()
        if self._failure is None:
            await process.drain()
        # A process keeps serving while it hands over, so it may fail even then.
        if (failure := self._failure) is None:
            self.close()
            return
        process.kill()
        if isinstance(failure, FolderRemovedError):
            raise ExitError(str(failure), STATUS_FOLDER) from failure
        if isinstance(failure, OSError):
            # Never retry: after a failed fsync, the kernel may mark the lost pages as clean.
            text = f"{self._folder}: it cannot be written: {failure}"
            raise ExitError(text, STATUS_DISK_FAILED) from failure
        raise failure

    def close(self) -> None:
        """Stop the disk thread, and close the files."""
        self.ports["worker"].close()
        self.ports["disk"].close()

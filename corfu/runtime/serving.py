"""Setup shared by both servers: folder lock, formatting, event loop and link settings."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import errno
import fcntl
import os
from collections.abc import Callable, Iterator
from pathlib import Path

from corfu.addresses import is_loopback
from corfu.config import LOOPBACK_DATAGRAM_BYTES_MAX, LinkSettings
from corfu.errors import CorfuError
from corfu.keys import ClusterKey
from corfu.runtime.disk import FileDisk
from corfu.runtime.key_manager import check_cluster
from corfu.runtime.sockets import overflows
from corfu.runtime.standard_streams import write_fully
from corfu.runtime.udp import BoundDatagrams
from corfu.types import Address, ClusterId

LOCK_NAME = "lock"

DROP_REPORT_INTERVAL_S = 10.0


@contextlib.contextmanager
def locked(folder: Path, in_use: Exception) -> Iterator[None]:
    """Lock the folder against other processes. Raise `in_use` if it is already locked.

    This is a kernel file lock, so it is released however the process ends.
    """
    descriptor = os.open(folder / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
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


def add_key_argument(add_argument: Callable[..., argparse.Action], purpose: str) -> None:
    """Add the `--key` option to a server's command."""
    add_argument(
        "--key",
        metavar="FILE",
        help=f"cluster.key, made by `corfu key init`: {purpose} (default: the file that CORFU_KEY "
        "names, then systemd's credential corfu.key)",
    )


def cluster_to_make(options: argparse.Namespace, keys: tuple[ClusterKey, ...]) -> ClusterId:
    """Return the cluster id from `--cluster` or the keys. Raises UsageError if they differ."""
    if options.cluster is None and not keys:
        options.usage_error("one of the arguments --cluster and --key is required")
    cluster: ClusterId = options.cluster or keys[0].cluster
    check_cluster(keys, cluster)
    return cluster


def print_result(text: str) -> None:
    """Print a command's result on standard output.

    Raises:
        CorfuError: The text could not be written completely.
    """
    try:
        write_fully(1, f"{text}\n".encode())
    except OSError as error:
        raise CorfuError(f"{error.filename}: {error.strerror}") from error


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


def new_loop() -> asyncio.AbstractEventLoop:
    """Return a uvloop event loop if uvloop is installed, or else a standard one."""
    try:
        import uvloop
    except ImportError:
        # uvloop is only an optimization.
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


@contextlib.contextmanager
def reporting_drops(datagrams: BoundDatagrams, warn: Callable[[str], None]) -> Iterator[None]:
    """While active, periodically warn of datagrams dropped by a full receive buffer."""
    watching = asyncio.get_running_loop().create_task(_report_drops(datagrams, overflows(), warn))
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
        drops, full_before, full = datagrams.drops() - seen, full, overflows()
        seen += drops
        if full is not None and full_before is not None:
            # A socket's drop count includes what its filter rejects.
            drops = min(drops, full - full_before)
        if drops > 0:
            reported += drops
            warn(
                f"the kernel dropped {drops} datagrams: the receive buffer was full "
                f"({reported} since the start); they are sent again, but that takes time"
            )


def link_settings(bound: Address, datagram_bytes: int | None) -> LinkSettings:
    """Return a server's link settings. By default the datagram size suits its network."""
    if datagram_bytes is not None:
        return LinkSettings(datagram_bytes_max=datagram_bytes)
    if is_loopback(bound):
        return LinkSettings(datagram_bytes_max=LOOPBACK_DATAGRAM_BYTES_MAX)
    return LinkSettings()

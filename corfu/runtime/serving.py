"""What both servers need of the machine: their folder to themselves, a loop, fitting datagrams."""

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
from corfu.runtime.standard_streams import write_fully
from corfu.runtime.udp import BoundDatagrams, overflows
from corfu.types import Address, ClusterId

LOCK_NAME = "lock"

DROP_REPORT_INTERVAL_S = 10.0


@contextlib.contextmanager
def locked(folder: Path, in_use: Exception) -> Iterator[None]:
    """Keep every other process off the folder; raise `in_use` if one has it.

    The lock is the system's, on an open file: it ends with the process, however that ends.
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
    """Give a server's command its `--key`."""
    add_argument(
        "--key",
        metavar="FILE",
        help=f"cluster.key, made by `corfu key init`: {purpose} (default: the file that CORFU_KEY "
        "names, then systemd's credential corfu.key)",
    )


def cluster_to_make(options: argparse.Namespace, keys: tuple[ClusterKey, ...]) -> ClusterId:
    """Return the cluster id of `--cluster` or of the keys; raises UsageError if they differ."""
    if options.cluster is None and not keys:
        options.usage_error("one of the arguments --cluster and --key is required")
    cluster: ClusterId = options.cluster or keys[0].cluster
    check_cluster(keys, cluster)
    return cluster


def say(text: str) -> None:
    """Print what a command has made, on the standard output.

    Raises:
        CorfuError: Not all of it could be written.
    """
    try:
        write_fully(1, f"{text}\n".encode())
    except OSError as error:
        raise CorfuError(f"{error.filename}: {error.strerror}") from error


@contextlib.contextmanager
def formatting(folder: Path, in_use: Exception) -> Iterator[FileDisk]:
    """Make a folder that holds nothing yet; it holds nothing either if the disk fails.

    What was begun would take room, on a disk that perhaps has none, and be in the way of the next
    try. Raises `in_use` if another process has the folder, or has formatted it meanwhile: what that
    one made is not ours to remove.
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
    """Return uvloop's event loop where there is one, else the standard one."""
    try:
        import uvloop
    except ImportError:
        # Only faster: the standard loop does as well.
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


@contextlib.contextmanager
def reporting_drops(datagrams: BoundDatagrams, warn: Callable[[str], None]) -> Iterator[None]:
    """Meanwhile tell, at most every `DROP_REPORT_INTERVAL_S`, what the kernel had no room for."""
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
            # A socket counts what its filter drops, too.
            drops = min(drops, full - full_before)
        if drops > 0:
            reported += drops
            warn(
                f"the kernel dropped {drops} datagrams: the receive buffer was full "
                f"({reported} since the start); they are sent again, but that takes time"
            )


def link_settings(bound: Address, datagram_bytes: int | None) -> LinkSettings:
    """Return the link settings of a server's socket; None: the size that fits its network."""
    if datagram_bytes is not None:
        return LinkSettings(datagram_bytes_max=datagram_bytes)
    if is_loopback(bound):
        return LinkSettings(datagram_bytes_max=LOOPBACK_DATAGRAM_BYTES_MAX)
    return LinkSettings()

"""System calls that differ between Linux and macOS, and the kind of Python build."""

from __future__ import annotations

import errno
import fcntl
import os
import resource
import socket
import sys
from pathlib import Path

_LINUX_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_MACOS_BOOT_ID = ("/usr/sbin/sysctl", "-n", "kern.bootsessionuuid")

_MACOS_OPEN_FILES_MAX = 10_240
"""OPEN_MAX, the soft limit that every version of macOS accepts."""

_UNSUPPORTED = frozenset({errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY})


def is_linux() -> bool:
    """Return True on Linux, whose socket option numbers mean something else on other systems."""
    return sys.platform == "linux"


def is_free_threaded() -> bool:
    """Return True in a free-threaded build of Python, even if its GIL has been enabled."""
    return "t" in sys.abiflags


def sync_folder(folder: os.PathLike[str]) -> None:
    """Make the creation, renaming or deletion of a folder's files durable."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def sync_file(descriptor: int) -> None:
    """Make a file or a folder durable, including its metadata.

    On macOS, `fsync` leaves the data in the drive's cache, and only `F_FULLFSYNC` flushes that.
    """
    if (full_sync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(descriptor, full_sync)
        except OSError as error:
            # Some network file systems lack it. Any other failure must be reported, because a
            # second sync could succeed although the data is lost.
            if error.errno not in _UNSUPPORTED:
                raise
        else:
            return
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make a file's contents and length durable."""
    fdatasync = getattr(os, "fdatasync", None)
    if fdatasync is None or hasattr(fcntl, "F_FULLFSYNC"):
        sync_file(descriptor)
    else:
        fdatasync(descriptor)


def read_boot_id() -> str:
    """Return an id that changes whenever the machine restarts.

    If the system provides none, the id is random. A unit then treats every unclean stop as a
    possible power failure, which is safe.
    """
    try:
        found = _LINUX_BOOT_ID.read_text() if is_linux() else _output_of(_MACOS_BOOT_ID)
    except OSError:
        found = ""
    return found.strip() or os.urandom(16).hex()


def _output_of(command: tuple[str, ...]) -> str:
    import subprocess

    return subprocess.run(command, capture_output=True, text=True, check=False).stdout  # noqa: S603


def raise_open_files_limit() -> None:
    """Raise the soft limit on open files as far as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (OSError, ValueError):
        # On macOS the hard limit is infinite, which may be refused as a soft limit.
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, _MACOS_OPEN_FILES_MAX), hard))


def enable_keepalive(sock: socket.socket, idle_s: int) -> None:
    """Send TCP keepalive probes once a connection has been idle for `idle_s`."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # TCP_KEEPALIVE is the name on macOS. Without either option, the system's default applies.
    option = getattr(socket, "TCP_KEEPIDLE", None) or getattr(socket, "TCP_KEEPALIVE", None)
    if option is not None:
        sock.setsockopt(socket.IPPROTO_TCP, option, idle_s)

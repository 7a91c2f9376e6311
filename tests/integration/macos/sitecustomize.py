"""Makes Python on Linux behave as on macOS in the calls that differ. Put this folder on PYTHONPATH.

Each `F_FULLFSYNC` appends a byte to the file that `FULL_SYNCS` names.
"""

import errno
import fcntl
import os
import resource
import select
import socket
import sys
import time

from corfu.runtime import portability

SOCKET_BUFFER_BYTES_MAX = 3 << 20
OPEN_MAX = 10_240
LINUX_OPTIONS = {(socket.SOL_SOCKET, number) for number in (26, 27, 55)}
"""SO_ATTACH_FILTER, SO_DETACH_FILTER and SO_MEMINFO."""
BUFFER_OPTIONS = {(socket.SOL_SOCKET, name) for name in (socket.SO_RCVBUF, socket.SO_SNDBUF)}

real_fcntl, real_setrlimit, real_socket = fcntl.fcntl, resource.setrlimit, socket.socket.__base__


def control(descriptor, command, *argument):
    if command != fcntl.F_FULLFSYNC:
        return real_fcntl(descriptor, command, *argument)
    with open(os.environ["FULL_SYNCS"], "ab") as file:
        file.write(b".")
    return os.fsync(descriptor)


def setrlimit(kind, limits):
    if kind == resource.RLIMIT_NOFILE and not 0 <= limits[0] <= OPEN_MAX:
        raise ValueError("current limit exceeds maximum limit")
    hard = real_getrlimit(kind)[1]
    real_setrlimit(kind, (min(limits[0], hard), hard))


def check_option(level, option):
    assert (level, option) not in LINUX_OPTIONS, f"socket option {option} exists only on Linux"
    if level == socket.IPPROTO_UDP:
        raise OSError(errno.ENOPROTOOPT, os.strerror(errno.ENOPROTOOPT))


def setsockopt(self, level, option, value):
    check_option(level, option)
    if (level, option) in BUFFER_OPTIONS and value > SOCKET_BUFFER_BYTES_MAX:
        raise OSError(errno.ENOBUFS, os.strerror(errno.ENOBUFS))
    real_socket.setsockopt(self, level, option, value)


def getsockopt(self, level, option, *size):
    check_option(level, option)
    value = real_socket.getsockopt(self, level, option, *size)
    return value // 2 if (level, option) in BUFFER_OPTIONS else value


real_getrlimit = resource.getrlimit
resource.getrlimit = lambda kind: (256, resource.RLIM_INFINITY)
resource.setrlimit = setrlimit
fcntl.F_FULLFSYNC, fcntl.fcntl = 51, control
socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
socket.socket.setsockopt, socket.socket.getsockopt = setsockopt, getsockopt
del os.fdatasync, os.posix_fadvise, os.posix_fallocate, os.sched_getaffinity
os.process_cpu_count = os.cpu_count
del socket.TCP_KEEPIDLE, select.poll, time.CLOCK_BOOTTIME
# Changing `sys.platform` would break the standard library and other packages.
portability.is_linux = lambda: False
portability._MACOS_BOOT_ID = ("cat", "/proc/sys/kernel/random/boot_id")
sys.modules["corfu.fastpath._native"] = None

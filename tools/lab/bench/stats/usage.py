"""Resource usage of processes: CPU time, memory, and datagrams dropped at their sockets.

Usage is available only for processes on this machine, and only on Linux.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from corfu.tools.cli.common.failure import CommandError, Status
from corfu.types import Address

PROC = Path("/proc")


@dataclass(frozen=True, slots=True)
class UdpSocket:
    """One row of the kernel's UDP socket table in /proc/net."""

    address: Address
    inode: int
    drops: int


@dataclass(frozen=True, slots=True)
class ServerProcess:
    """A server process on this machine, and its socket address."""

    role: str
    name: str
    pid: int
    address: Address


@dataclass(frozen=True, slots=True)
class Usage:
    """Cumulative CPU time and dropped datagrams of one process."""

    cpu_s: float
    drops: int


@dataclass(frozen=True, slots=True)
class RoleUsage:
    """Resource usage of one role's processes in a window. `drops` is None if unknown."""

    role: str
    processes: int = 0
    cpu_s: float = 0.0
    drops: int | None = None

    def plus(self, cpu_s: float, drops: int | None) -> RoleUsage:
        """Return a copy with one more process's usage added."""
        if drops is not None:
            drops += self.drops or 0
        return RoleUsage(self.role, self.processes + 1, self.cpu_s + cpu_s, drops)


def machine_ticks() -> tuple[int, int]:
    """Return the busy and the total clock ticks of the CPUs that this process may use."""
    names = {f"cpu{number}" for number in os.sched_getaffinity(0)}
    busy = total = 0
    for name, *fields in map(str.split, (PROC / "stat").read_text().splitlines()):
        if name in names:
            user, nice, system, idle, iowait, irq, softirq, steal = map(int, fields[:8])
            busy += (used := user + nice + system + irq + softirq + steal)
            total += used + idle + iowait
    return busy, total


def cpu_s(pid: int) -> float | None:
    """Return a process's CPU time in seconds, or None if it has exited or this is not Linux.

    This avoids /proc, whose 10 ms ticks overcount processes that are woken by timers.
    """
    if sys.platform != "linux":
        return None
    try:
        # The id of the process's CPU clock, computed as clock_getcpuclockid(3) does.
        return time.clock_gettime(~pid << 3 | 2)
    except OSError:
        return None


def memory_bytes(pid: int, *, peak: bool = False) -> int:
    """Return a process's resident memory: now, or the most that it has had.

    Raises:
        CommandError: The system does not report it.
    """
    for line in (PROC / str(pid) / "status").read_text().splitlines():
        if line.startswith("VmHWM:" if peak else "VmRSS:"):
            return int(line.split()[1]) * 1024
    raise CommandError("this system does not report a process's resident memory", Status.LOCAL)


def udp_sockets(proc: Path = PROC) -> list[UdpSocket]:
    """Return all UDP sockets of this network namespace, or [] if the table is unavailable."""
    found: list[UdpSocket] = []
    for name in ("udp", "udp6"):
        try:
            lines = (proc / "net" / name).read_text().splitlines()[1:]
        except OSError:
            continue
        for line in lines:
            columns = line.split()
            found.append(UdpSocket(_address(columns[1]), int(columns[9]), int(columns[-1])))
    return found


def udp_drops(addresses: Sequence[Address]) -> int | None:
    """Return the total kernel drops of these sockets, or None if one is not in the table."""
    table = {each.address: each.drops for each in udp_sockets()}
    if not all(address in table for address in addresses):
        return None
    return sum(table[address] for address in addresses)


def local_processes(peers: Iterable[tuple[str, str, Address]]) -> list[ServerProcess]:
    """Find the local process that serves each (role, name, address), omitting the others.

    Processes of other users are omitted too, because their file descriptors cannot be inspected.
    """
    wanted = {address: (role, name) for role, name, address in peers if _is_local(address)}
    sockets = {each.address: each for each in udp_sockets()}
    by_inode: dict[int, Address] = {}
    for address in wanted:
        any_host = "::" if ":" in address.host else "0.0.0.0"  # noqa: S104 - looked up, not bound
        for candidate in (address, Address(any_host, address.port)):
            if candidate in sockets:
                by_inode[sockets[candidate].inode] = address
                break
    pids = _socket_owners(set(by_inode))
    return [
        ServerProcess(*wanted[address], pids[inode], address)
        for inode, address in by_inode.items()
        if inode in pids
    ]


def sample_usage(servers: Iterable[ServerProcess]) -> dict[ServerProcess, Usage]:
    """Return each process's usage so far, omitting processes that have exited."""
    # Match by port, because a server bound to a wildcard address is listed under that address.
    drops = {each.address.port: each.drops for each in udp_sockets()}
    found: dict[ServerProcess, Usage] = {}
    for each in servers:
        used = cpu_s(each.pid)
        if used is not None:
            found[each] = Usage(used, drops.get(each.address.port, 0))
    return found


def usage_by_role(
    before: dict[ServerProcess, Usage], after: dict[ServerProcess, Usage]
) -> list[RoleUsage]:
    """Return the usage between two samples, summed by role, in the order of `before`."""
    rows: dict[str, RoleUsage] = {}
    for each, first in before.items():
        last = after.get(each)
        if last is not None:
            row = rows.get(each.role, RoleUsage(each.role))
            rows[each.role] = row.plus(last.cpu_s - first.cpu_s, last.drops - first.drops)
    return list(rows.values())


def _address(text: str) -> Address:
    """Parse an address from /proc/net, which is hex in 32-bit words of host byte order."""
    host, port = text.split(":")
    raw = b"".join(bytes.fromhex(host[i : i + 8])[::-1] for i in range(0, len(host), 8))
    family = socket.AF_INET if len(raw) == 4 else socket.AF_INET6
    return Address(socket.inet_ntop(family, raw), int(port, 16))


def _is_local(address: Address) -> bool:
    """Return True if the address belongs to this machine, by trying to bind to it."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((address.host, 0))
        except OSError:
            return False
    return True


def _socket_owners(inodes: set[int]) -> dict[int, int]:
    """Return the process id that owns each socket inode."""
    names = {f"socket:[{inode}]": inode for inode in inodes}
    found: dict[int, int] = {}
    for folder in PROC.iterdir() if PROC.is_dir() else ():
        if not (folder.name.isdigit() and names):
            continue
        try:
            descriptors = os.listdir(folder / "fd")
        except OSError:
            # The process belongs to another user, or has just exited.
            continue
        for descriptor in descriptors:
            with contextlib.suppress(OSError):  # just closed
                link = os.readlink(folder / "fd" / descriptor)
                if link in names:
                    found[names[link]] = int(folder.name)
    return found

"""What is measured: a cluster that runs already, or one of our own, for one benchmark."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from corfu.addresses import parse_addresses
from corfu.health import Health
from corfu.storage_units.settings import JOURNAL_MB_DEFAULT
from corfu.tools.cli.admin_client import ask_health
from corfu.tools.cli.local_cluster import LocalCluster, Shape, free_base_port, open_cluster
from corfu.tools.cli.options import own_key, use_key
from corfu.types import Address, SyncMode

# What processes use: their CPU time, and the datagrams that the kernel dropped before them.
#
# Only of processes on this machine, and only on Linux; elsewhere nothing is told.

PROC = Path("/proc")


@dataclass(frozen=True, slots=True)
class UdpSocket:
    """One row of the kernel's UDP socket table in /proc/net."""

    address: Address
    inode: int
    drops: int


@dataclass(frozen=True, slots=True)
class Watched:
    """A server process on this machine, and its socket address."""

    role: str
    name: str
    pid: int
    address: Address


@dataclass(frozen=True, slots=True)
class Use:
    """Cumulative CPU time and dropped datagrams of one process."""

    cpu_s: float
    drops: int


@dataclass(frozen=True, slots=True)
class RoleUse:
    """Resource usage of one role's processes in a window. `drops` is None if unknown."""

    role: str
    processes: int = 0
    cpu_s: float = 0.0
    drops: int | None = None

    def plus(self, cpu_s: float, drops: int | None) -> RoleUse:
        """Return a copy with one more process's usage added."""
        if drops is not None:
            drops += self.drops or 0
        return RoleUse(self.role, self.processes + 1, self.cpu_s + cpu_s, drops)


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


def local_processes(peers: Iterable[tuple[str, str, Address]]) -> list[Watched]:
    """Find the local process that serves each (role, name, address), omitting the others.

    Processes of other users are omitted too, because their file descriptors cannot be inspected.
    """
    wanted = {address: (role, name) for role, name, address in peers if _is_here(address)}
    sockets = {each.address: each for each in udp_sockets()}
    by_inode: dict[int, Address] = {}
    for address in wanted:
        any_host = "::" if ":" in address.host else "0.0.0.0"  # noqa: S104 - looked up, not bound
        for candidate in (address, Address(any_host, address.port)):
            if candidate in sockets:
                by_inode[sockets[candidate].inode] = address
                break
    pids = _owners(set(by_inode))
    return [
        Watched(*wanted[address], pids[inode], address)
        for inode, address in by_inode.items()
        if inode in pids
    ]


def uses(watched: Iterable[Watched]) -> dict[Watched, Use]:
    """Return each process's usage so far, omitting processes that have exited."""
    # Match by port, because a server bound to a wildcard address is listed under that address.
    drops = {each.address.port: each.drops for each in udp_sockets()}
    found: dict[Watched, Use] = {}
    for each in watched:
        used = cpu_s(each.pid)
        if used is not None:
            found[each] = Use(used, drops.get(each.address.port, 0))
    return found


def by_role(before: dict[Watched, Use], after: dict[Watched, Use]) -> list[RoleUse]:
    """Return the usage between two samples, summed by role, in the order of `before`."""
    rows: dict[str, RoleUse] = {}
    for each, first in before.items():
        last = after.get(each)
        if last is not None:
            row = rows.get(each.role, RoleUse(each.role))
            rows[each.role] = row.plus(last.cpu_s - first.cpu_s, last.drops - first.drops)
    return list(rows.values())


def _address(text: str) -> Address:
    """Parse an address from /proc/net, which is hex in 32-bit words of host byte order."""
    host, port = text.split(":")
    raw = b"".join(bytes.fromhex(host[i : i + 8])[::-1] for i in range(0, len(host), 8))
    family = socket.AF_INET if len(raw) == 4 else socket.AF_INET6
    return Address(socket.inet_ntop(family, raw), int(port, 16))


def _is_here(address: Address) -> bool:
    """Return True if the address belongs to this machine, by trying to bind to it."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((address.host, 0))
        except OSError:
            return False
    return True


def _owners(inodes: set[int]) -> dict[int, int]:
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


ANSWER_S = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """The cluster to benchmark: an existing one, or the shape of a temporary one.

    Attributes:
        cluster: Addresses of an existing cluster, or None to start one from the other fields.
        sequencers: Number of sequencer replicas.
        chains: Number of chains.
        replicas: Number of units per chain.
        sync: Durability of an acknowledged append.
        parent: Parent of the temporary data folder, or None for the system's temporary folder.
        settings: Settings of the sequencer replicas, each as `NAME=VALUE`.
        sealed: Whether the cluster requires keys and encrypts its datagrams (`--sealed`).
    """

    cluster: str | None
    sequencers: int = 3
    chains: int = 2
    replicas: int = 3
    sync: SyncMode = SyncMode.ALWAYS
    parent: Path | None = None
    settings: tuple[str, ...] = ()
    sealed: bool = False


@dataclass(frozen=True, slots=True)
class Target:
    """A running cluster. `local` is set if the benchmark started it and may restart it."""

    cluster: str
    local: LocalCluster | None


@dataclass(frozen=True, slots=True)
class Servers:
    """A cluster's shape, and those of its server processes that run on this machine."""

    shape: dict[str, object]
    watched: list[Watched]


@contextlib.asynccontextmanager
async def target(wanted: Wanted, say: Callable[[str], None]) -> AsyncIterator[Target]:
    """Yield the cluster to benchmark. A temporary one is stopped and removed afterwards.

    Raises:
        CommandError: The cluster could not be started, or does not respond.
    """
    if wanted.cluster is not None:
        # Fail early if the cluster is down. The clients would take much longer to time out.
        await look_at(wanted.cluster)
        yield Target(wanted.cluster, None)
        return
    shape = Shape(
        base_port=free_base_port(wanted.sequencers + wanted.chains * wanted.replicas),
        sequencers=wanted.sequencers,
        chains=wanted.chains,
        replicas=wanted.replicas,
        sync=wanted.sync,
        journal_mb=JOURNAL_MB_DEFAULT,
        keys=wanted.sealed,
    )
    folder = Path(tempfile.mkdtemp(prefix="corfu-bench-", dir=wanted.parent))
    try:
        say("starting a cluster")
        local = open_cluster(folder, lambda _known: shape, wanted.settings)
        use_key(local.key)
        try:
            await local.start()
            await local.serving()
            yield Target(local.cluster, local)
        finally:
            await local.stop()
            local.close()
    finally:
        shutil.rmtree(folder, ignore_errors=True)


async def look_at(cluster: str) -> Servers:
    """Query the cluster for its layout and leader, and find its local processes.

    Raises:
        CommandError: No replica responds.
    """
    health = await ask_health(cluster, ANSWER_S)
    layout = health.best.layout
    chains = layout.open_segment.chains
    shape: dict[str, object] = {
        "cluster": ",".join(str(address) for address in parse_addresses(cluster)),
        "sequencers": len(layout.replicas),
        "chains": len(chains),
        "replicas": max(map(len, chains), default=0),
        "sync": layout.sync.value,
    }
    if own_key() is not None:
        shape["sealed"] = True
    return Servers(shape, local_processes(_peers(health)))


def _peers(health: Health) -> list[tuple[str, str, Address]]:
    """Return the (role, name, address) of every server that takes part in appends."""
    layout = health.best.layout
    leader = None if health.leader is None else health.leader.replica
    units = {id_ for chain in layout.open_segment.chains for id_ in chain}
    replicas = [
        ("leader" if each.id == leader else "replicas", f"sequencer-{each.id}", each.address)
        for each in layout.replicas
    ]
    return sorted(replicas) + [
        ("units", f"storage-{each.id}", each.address) for each in layout.units if each.id in units
    ]

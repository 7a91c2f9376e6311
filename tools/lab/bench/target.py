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
    """One line of the kernel's table."""

    address: Address
    inode: int
    drops: int


@dataclass(frozen=True, slots=True)
class Watched:
    """A server process on this machine, and its socket."""

    role: str
    name: str
    pid: int
    address: Address


@dataclass(frozen=True, slots=True)
class Use:
    """What one process has used up to a moment."""

    cpu_s: float
    drops: int


@dataclass(frozen=True, slots=True)
class RoleUse:
    """What all processes of one role used in a span; `drops` of their sockets, None: not known."""

    role: str
    processes: int = 0
    cpu_s: float = 0.0
    drops: int | None = None

    def plus(self, cpu_s: float, drops: int | None) -> RoleUse:
        """Return it with one process more."""
        if drops is not None:
            drops += self.drops or 0
        return RoleUse(self.role, self.processes + 1, self.cpu_s + cpu_s, drops)


def cpu_s(pid: int) -> float | None:
    """Return the processor time that a process has used, in seconds; None if it is gone.

    /proc counts it in ticks of 10 ms, which overrates who wakes up by timers.
    """
    if sys.platform != "linux":
        return None
    try:
        # What clock_getcpuclockid(3) returns for a process: its own clock, in nanoseconds.
        return time.clock_gettime(~pid << 3 | 2)
    except OSError:
        return None


def udp_sockets(proc: Path = PROC) -> list[UdpSocket]:
    """Return all UDP sockets of this machine's network; none where there is no such table."""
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
    """Return how many datagrams to these sockets were dropped; None if one is not in the table."""
    table = {each.address: each.drops for each in udp_sockets()}
    if not all(address in table for address in addresses):
        return None
    return sum(table[address] for address in addresses)


def local_processes(peers: Iterable[tuple[str, str, Address]]) -> list[Watched]:
    """Return the processes of this machine behind (role, name, address), those that are found.

    A process of another user is not found: its descriptors cannot be looked at.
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
    """Return what each process has used up to now; one that is gone is left out."""
    # By the port: a server that listens everywhere stands in the table with another host.
    drops = {each.address.port: each.drops for each in udp_sockets()}
    found: dict[Watched, Use] = {}
    for each in watched:
        used = cpu_s(each.pid)
        if used is not None:
            found[each] = Use(used, drops.get(each.address.port, 0))
    return found


def by_role(before: dict[Watched, Use], after: dict[Watched, Use]) -> list[RoleUse]:
    """Return what was used between two looks, role by role, in the order of `before`."""
    rows: dict[str, RoleUse] = {}
    for each, first in before.items():
        last = after.get(each)
        if last is not None:
            row = rows.get(each.role, RoleUse(each.role))
            rows[each.role] = row.plus(last.cpu_s - first.cpu_s, last.drops - first.drops)
    return list(rows.values())


def _address(text: str) -> Address:
    """Return the address of the kernel's form: words of 32 bits, each in the machine's order."""
    host, port = text.split(":")
    raw = b"".join(bytes.fromhex(host[i : i + 8])[::-1] for i in range(0, len(host), 8))
    family = socket.AF_INET if len(raw) == 4 else socket.AF_INET6
    return Address(socket.inet_ntop(family, raw), int(port, 16))


def _is_here(address: Address) -> bool:
    """Tell whether an address is this machine's: only such a one can be bound."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((address.host, 0))
        except OSError:
            return False
    return True


def _owners(inodes: set[int]) -> dict[int, int]:
    """Return which process holds each of these sockets."""
    names = {f"socket:[{inode}]": inode for inode in inodes}
    found: dict[int, int] = {}
    for folder in PROC.iterdir() if PROC.is_dir() else ():
        if not (folder.name.isdigit() and names):
            continue
        try:
            descriptors = os.listdir(folder / "fd")
        except OSError:
            # Another user's, or it has ended meanwhile.
            continue
        for descriptor in descriptors:
            with contextlib.suppress(OSError):  # closed meanwhile
                link = os.readlink(folder / "fd" / descriptor)
                if link in names:
                    found[names[link]] = int(folder.name)
    return found


ANSWER_S = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """Which cluster was asked for.

    Attributes:
        cluster: One that runs; None: one of our own, of the shape that follows.
        sequencers: Its replicas.
        chains: Its chains.
        replicas: Units in each chain.
        sync: What an acknowledged append has reached.
        parent: Folder in which its own one is made and removed; None: that of temporary files.
        settings: What its replicas are started with, as `NAME=VALUE`.
        sealed: Whether it requires keys.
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
    """A cluster that serves; `local` is ours to stop and start."""

    cluster: str
    local: LocalCluster | None


@dataclass(frozen=True, slots=True)
class Servers:
    """What a look at the cluster showed: its shape, and its processes on this machine."""

    shape: dict[str, object]
    watched: list[Watched]


@contextlib.asynccontextmanager
async def target(wanted: Wanted, say: Callable[[str], None]) -> AsyncIterator[Target]:
    """Provide the cluster; one of our own is stopped and removed in the end.

    Raises:
        CommandError: It cannot be started.
    """
    if wanted.cluster is not None:
        # Where nobody answers, clients would wait for long before they say so.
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
    """Ask who is who: the leader, the other replicas, the units.

    Raises:
        CommandError: No replica answers.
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

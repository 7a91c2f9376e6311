"""The cluster that a benchmark runs against: an existing one, or a temporary local one."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from corfu.cluster.addresses import parse_addresses
from corfu.health.status import ClusterStatus
from corfu.storage_units.settings import JOURNAL_MB_DEFAULT
from corfu.tools.cli.common.connections import ask_health
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import own_key, use_key
from corfu.tools.cli.common.runner import exit_on_sigterm
from corfu.tools.cli.local.free_ports import free_base_port
from corfu.tools.cli.local.local_cluster import LocalCluster, Shape, open_cluster
from corfu.tools.cli.local.processes import Process
from corfu.types import Address, SyncMode

from .stats.usage import ServerProcess, local_processes

ANSWER_S = 2.0

StatusCallback = Callable[[str], None]
"""Replaces the text of the status line."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterSpec:
    """The cluster to benchmark: an existing one, or the shape of a temporary one.

    Attributes:
        cluster: Addresses of an existing cluster, or None to start one from the other fields.
        sequencers: Number of sequencer replicas.
        chains: Number of chains.
        replicas: Number of units per chain.
        sync: Durability of an acknowledged append.
        parent: Parent of the temporary data folder, or None for the system's temporary folder.
        settings: Settings of the sequencer replicas, each as `NAME=VALUE`.
        sealed: Whether the cluster requires keys and encrypts its datagrams (`--require-keys`).
        archivers: Number of archivers. Starting them does not turn the archive on.
    """

    cluster: str | None
    sequencers: int = 3
    chains: int = 2
    replicas: int = 3
    sync: SyncMode = SyncMode.ALWAYS
    parent: Path | None = None
    settings: tuple[str, ...] = ()
    sealed: bool = False
    archivers: int = 0


@dataclass(frozen=True, slots=True)
class Target:
    """A running cluster. `local` is set if the benchmark started it and may restart it."""

    cluster: str
    local: LocalCluster | None

    @property
    def temporary(self) -> LocalCluster:
        """The processes of a cluster that must be a temporary one."""
        assert self.local is not None
        return self.local

    async def start_gateway(self) -> Process:
        """Add a Kafka gateway to the temporary cluster, and wait until it is ready."""
        local = self.temporary
        before = local.programs()
        local.add_gateways(1)
        (program,) = (each for each in local.programs() if each not in before)
        local.processes.append(process := Process(program, local.folder / f"{program.name}.log"))
        await process.ready()
        return process


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """A cluster's shape, and those of its server processes that run on this machine."""

    shape: dict[str, object]
    processes: list[ServerProcess]


@contextlib.contextmanager
def temporary_folder(parent: Path | None, bytes_needed: int = 0) -> Iterator[Path]:
    """Yield a new folder, and remove it afterwards. Raises CommandError if space is short."""
    folder = Path(tempfile.mkdtemp(prefix="corfu-bench-", dir=parent))
    try:
        if (free := shutil.disk_usage(folder).free) < bytes_needed:
            raise CommandError(
                f"{folder.parent} has {free / 1e6:,.0f} MB free, but {bytes_needed / 1e6:,.0f} MB "
                "are needed: choose another --data",
                Status.LOCAL,
            )
        with exit_on_sigterm():
            yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextlib.asynccontextmanager
async def target(spec: ClusterSpec, show_status: StatusCallback) -> AsyncIterator[Target]:
    """Yield the cluster to benchmark. A temporary one is stopped and removed afterwards.

    Raises:
        CommandError: The cluster could not be started, or does not respond.
    """
    if spec.cluster is not None:
        # Fail early if the cluster is down. The clients would take much longer to time out.
        await inspect_cluster(spec.cluster)
        yield Target(spec.cluster, None)
        return
    shape = Shape(
        base_port=free_base_port(spec.sequencers + spec.chains * spec.replicas),
        sequencers=spec.sequencers,
        chains=spec.chains,
        replicas=spec.replicas,
        sync=spec.sync,
        journal_mb=JOURNAL_MB_DEFAULT,
        keys=spec.sealed,
    )
    with temporary_folder(spec.parent) as folder:
        show_status("starting a cluster")
        local = open_cluster(folder, lambda _known: shape, spec.settings)
        use_key(local.key)
        try:
            if spec.archivers:
                local.add_archivers(spec.archivers)
            await local.start()
            await local.serving()
            yield Target(local.cluster, local)
        finally:
            await local.stop()
            local.close()


async def inspect_cluster(cluster: str) -> ClusterInfo:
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
    return ClusterInfo(shape, local_processes(_peers(health)))


def _peers(health: ClusterStatus) -> list[tuple[str, str, Address]]:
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

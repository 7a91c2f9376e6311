"""The cluster that a benchmark runs against: an existing one, or a temporary local one."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path

from corfu.addresses import parse_addresses
from corfu.health import Health
from corfu.storage_units.settings import JOURNAL_MB_DEFAULT
from corfu.tools.cli.admin_client import ask_health
from corfu.tools.cli.local_cluster import LocalCluster, Shape, free_base_port, open_cluster
from corfu.tools.cli.options import own_key, use_key
from corfu.types import Address, SyncMode

from .stats.usage import ServerProcess, local_processes

ANSWER_S = 2.0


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
        sealed: Whether the cluster requires keys and encrypts its datagrams (`--sealed`).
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


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """A cluster's shape, and those of its server processes that run on this machine."""

    shape: dict[str, object]
    processes: list[ServerProcess]


@contextlib.asynccontextmanager
async def target(
    cluster_spec: ClusterSpec, show_status: Callable[[str], None]
) -> AsyncIterator[Target]:
    """Yield the cluster to benchmark. A temporary one is stopped and removed afterwards.

    Raises:
        CommandError: The cluster could not be started, or does not respond.
    """
    if cluster_spec.cluster is not None:
        # Fail early if the cluster is down. The clients would take much longer to time out.
        await inspect_cluster(cluster_spec.cluster)
        yield Target(cluster_spec.cluster, None)
        return
    shape = Shape(
        base_port=free_base_port(
            cluster_spec.sequencers + cluster_spec.chains * cluster_spec.replicas
        ),
        sequencers=cluster_spec.sequencers,
        chains=cluster_spec.chains,
        replicas=cluster_spec.replicas,
        sync=cluster_spec.sync,
        journal_mb=JOURNAL_MB_DEFAULT,
        keys=cluster_spec.sealed,
    )
    folder = Path(tempfile.mkdtemp(prefix="corfu-bench-", dir=cluster_spec.parent))
    try:
        show_status("starting a cluster")
        local = open_cluster(folder, lambda _known: shape, cluster_spec.settings)
        use_key(local.key)
        try:
            if cluster_spec.archivers:
                local.add_archivers(cluster_spec.archivers)
            await local.start()
            await local.serving()
            yield Target(local.cluster, local)
        finally:
            await local.stop()
            local.close()
    finally:
        shutil.rmtree(folder, ignore_errors=True)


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

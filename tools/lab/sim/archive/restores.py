"""Formats the machines of a simulated cluster from a backup."""

from __future__ import annotations

from collections.abc import Sequence

from corfu.archiver.stores.store import FolderStore
from corfu.sequencer.paxos.storage import read_snapshot
from corfu.sequencer.state.model import Bootstrap
from corfu.tools.backup.restore import Restorer
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.tools.lab.sim.machine.disk_worker import SimDiskWorker
from corfu.tools.lab.sim.world import Host, World
from corfu.types import ReplicaId, UnitId


async def restore_into(world: World, archivers: Sequence[Host], restorer: Restorer) -> Bootstrap:
    """Replace the disks of a cluster that has not started, and return its bootstrap."""
    layout, required = read_snapshot(world.replicas[0].disk)[1].active, world.formats_required
    bootstrap = Bootstrap(
        world.cluster, layout.replicas, layout.units, layout.open_segment.chains, layout.sync,
        layout.min_replicas,
    )  # fmt: skip
    members = world.units[: len(layout.units)]
    for host in (*world.replicas, *members):
        host.disk = SimDisk()
    units = {UnitId(number): host.disk for number, host in enumerate(members, 1)}
    await restorer.format_units(units, bootstrap, world._unit_settings(), required=required)
    replicas = {ReplicaId(number): host.disk for number, host in enumerate(world.replicas, 1)}
    await restorer.format_replicas(
        replicas, bootstrap, world._sequencer_settings(), ("", len(archivers)), required=required
    )
    for number, host in enumerate(archivers):
        worker = SimDiskWorker(host.disk, world.loop, world.rng, world.options.latency, world.fail)
        folders = {number: FolderStore(host.disk, worker)}
        await restorer.fill_archivers(folders, bootstrap, len(archivers))
    return bootstrap

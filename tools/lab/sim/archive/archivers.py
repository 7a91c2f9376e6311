"""Simulated machines that run archivers."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from corfu.archiver.process import ArchiverProcess
from corfu.archiver.stores.identity import ArchiverIdentity, read_identity, write_identity
from corfu.archiver.stores.settings import ArchiverSettings
from corfu.archiver.stores.store import ArchiveStore, StoreError
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.tools.lab.sim.machine.disk_worker import SimDiskWorker
from corfu.tools.lab.sim.machine.network import SimDatagrams
from corfu.tools.lab.sim.world import Host
from corfu.types import Address, Incarnation

if TYPE_CHECKING:
    from collections.abc import Mapping

    from corfu.tools.lab.sim.world import World


class _SimArchiver(ArchiverProcess):
    """An archiver that allocates no early reserve while its simulated disk has no size limit."""

    def _reserve_early(self) -> None:
        if self._disk.free_bytes() < SimDisk().free_bytes():
            super()._reserve_early()


def archiver_host(
    world: World, number: int, settings: ArchiverSettings, stores: Mapping[str, ArchiveStore]
) -> Host:
    """Return a machine for an archiver. `stores` has the object stores, by URL."""
    address = Address(f"10.0.250.{number}", 9900)
    return Host(world, f"archiver{number}", address, SimDisk(), partial(_build, settings, stores))


def _build(
    settings: ArchiverSettings,
    stores: Mapping[str, ArchiveStore],
    host: Host,
    datagrams: SimDatagrams,
    worker: SimDiskWorker,
) -> ArchiverProcess:
    world = host.world
    if (identity := read_identity(host.disk)) is None:
        identity = ArchiverIdentity(world.cluster, Incarnation(world.entropy(16)))
        write_identity(host.disk, identity)

    def open_store(url: str) -> ArchiveStore:
        if url not in stores:
            raise StoreError(f"there is no store {url}")
        return stores[url]

    return _SimArchiver(
        identity=identity,
        disk=host.disk,
        worker=worker,
        datagrams=datagrams,
        loop=world.loop,
        rng=world.rng,
        entropy=world.entropy,
        settings=replace(settings, sequencers=world.sequencers, link=world.link_settings()),
        open_store=open_store,
        log=host.on_log,
        on_fatal=host.on_fatal,
        native=world.native(),
        keys=host.keys,
        wall=lambda: world.wall_time(host.address),
    )

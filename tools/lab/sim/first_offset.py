"""Formats a simulated cluster as if it had written and trimmed all offsets below a given one."""

from __future__ import annotations

from msgspec.structs import replace

from corfu.cluster.features import ClusterFeature
from corfu.sequencer.handlers.features import INITIAL_FEATURES
from corfu.sequencer.paxos.acceptor import AcceptorDoubt
from corfu.sequencer.paxos.storage import ReplicaIdentity, format_folder, read_snapshot
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.idle_archive import OpenIdleArchive
from corfu.sequencer.state.model import RESTORED_SLOT, enabling_command
from corfu.storage_units.storage.identity import UnitIdentity
from corfu.storage_units.storage.loader import UnitLoader
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.types import Offset, Range

from .world import World


def start_log_at(world: World, first: Offset) -> None:
    """Replace the disks of a cluster that has not started, as the restore of an empty log does."""
    state = read_snapshot(world.replicas[0].disk)[1]
    state = replace(state, reserved_until=first, closed_until=first, trim_mark=first)
    layout, directory = state.active, Directory()
    if world.options.idle_archive:
        # A restored cluster has an idle archive, and the newest features, only if its backup has.
        commands = map(enabling_command, (*INITIAL_FEATURES, ClusterFeature.RELEASE_0_7))
        for command in (*commands, OpenIdleArchive(OpenIdleArchive.feature.version)):
            directory.execute(RESTORED_SLOT, command)
    for replica, host in zip(layout.replicas, world.replicas, strict=True):
        host.disk = SimDisk()
        format_folder(
            host.disk,
            ReplicaIdentity(world.cluster, replica.id, replica.incarnation),
            RESTORED_SLOT,
            state,
            world._sequencer_settings().journal,
            AcceptorDoubt.BLANK,
            directory,
            required=world.formats_required,
        )
    chains = layout.open_segment.chains
    for number, chain in enumerate(chains):
        for unit in map(layout.unit, chain):
            disk = world.units[unit.id - 1].disk = SimDisk()
            identity = UnitIdentity(
                world.cluster, unit.id, unit.incarnation, (), layout.sync, "", clean=True
            )
            place = number, len(chains)
            loader = UnitLoader(disk, identity, world._unit_settings(), Range(first, first), place)
            loader.finish(required=world.formats_required)

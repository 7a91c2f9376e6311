"""An operator who runs `corfu sequencer upgrade` during the faults."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from corfu.client.cluster import Cluster
from corfu.errors import UnavailableError
from corfu.messages import EnableFeatures
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World

_OPEN_S = 2.0


def begin_upgrade(world: World) -> None:
    """Request the upgrade at a random time, if the run has one. A fault may prevent it."""
    if world.options.upgrades:
        cluster, group = world.admin()
        group.create_task(_upgrade(world, cluster), "upgrade")


async def _upgrade(world: World, cluster: Cluster) -> None:
    await asyncio.sleep(generator("upgrade time", world.seed).uniform(0, world.options.seconds))
    with suppress(UnavailableError):
        await cluster.open(_OPEN_S)
        for host in world.leaders():
            cluster.endpoint.send(host.address, EnableFeatures(cluster.endpoint.new_request()))
            world.count("upgrades requested")

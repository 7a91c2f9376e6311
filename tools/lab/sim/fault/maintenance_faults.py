"""Planned work as faults: clean stops of servers, and an operator's maintenance of units."""

from __future__ import annotations

import asyncio
import contextlib
import random

from corfu.admin.maintenance_client import (
    MaintenanceRefusedError,
    end_maintenance,
    start_maintenance,
)
from corfu.client.cluster import Cluster
from corfu.errors import AccessError, UnavailableError
from corfu.tools.lab.sim.world import Host
from corfu.types import UnitId

from .base import Faults

_COMMAND_S = 3.0

_COMMAND_ERRORS = (AccessError, MaintenanceRefusedError, UnavailableError)
"""The ways in which other faults can make a command fail. The operator then carries on."""


class MaintenanceFaults(Faults):
    """Clean stops and maintenance, which other faults may interrupt at any step."""

    async def clean_stop(self, rng: random.Random) -> None:
        """Stop a unit, the leader, both, or all servers cleanly, then restart them."""
        world = self._world
        unit, leaders = [rng.choice(world.units)], world.leaders()
        choices = unit, leaders, unit + leaders, world.units + world.replicas
        (hosts,) = rng.choices(choices, (6, 1, 2, 1))
        await asyncio.gather(*(self._restart(host, rng) for host in hosts))

    async def maintenance(self, rng: random.Random) -> None:
        """Restart one or two units during a maintenance, which is then ended or left to expire."""
        world = self._world
        hosts = rng.sample(world.units, min(len(world.units), rng.choice((1, 1, 2))))
        cluster, _ = world.admin()
        with contextlib.closing(cluster), contextlib.suppress(*_COMMAND_ERRORS):
            await cluster.open(_COMMAND_S)
            await self._maintain(cluster, hosts, rng)

    async def _maintain(self, cluster: Cluster, hosts: list[Host], rng: random.Random) -> None:
        ids = [UnitId(self._world.units.index(host) + 1) for host in hosts]
        await start_maintenance(cluster, ids, rng.choice((0.5, 2.0, 6.0)), _COMMAND_S)
        self._world.count("maintenance started")
        for host in hosts:
            if rng.random() < 0.5:
                host.kill()
        await asyncio.gather(*(self._restart(host, rng) for host in hosts))
        if rng.random() < 0.7:
            await end_maintenance(cluster, ids, _COMMAND_S, force=rng.random() < 0.3)

    async def _restart(self, host: Host, rng: random.Random) -> None:
        await host.stop()
        await asyncio.sleep(rng.choice((0.0, rng.uniform(0, 1), rng.uniform(0, 4))))
        if host in self._world.hosts:
            host.start()

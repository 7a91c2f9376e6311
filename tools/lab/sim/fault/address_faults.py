"""Address faults: servers that receive each other's addresses, and a NAT that changes ports."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence

from corfu.tools.lab.sim.world import Host, World

from .base import Faults


def rotate_addresses(world: World, hosts: Sequence[Host], lag_s: float) -> None:
    """Kill the servers, and give each the address of the next. DNS follows after `lag_s`."""
    addresses = [host.address for host in hosts]
    for host in hosts:
        host.kill()
    for host, address in zip(hosts, (*addresses[1:], addresses[0]), strict=True):
        host.address, world.host_at[address] = address, host
        world.name_server.publish(host.name, address.host, lag_s)
        world.note(host.name, f"moves to {address}")


class AddressFaults(Faults):
    """Faults that change which process an address reaches."""

    async def addresses_reused(self, rng: random.Random) -> None:
        """Restart several units, or several replicas with names, at each other's addresses."""
        world = self._world
        hosts = world.replicas if world.options.host_names and rng.random() < 0.4 else world.units
        if len(hosts) < 2:
            return
        hosts = rng.sample(hosts, rng.randint(2, len(hosts)))
        rotate_addresses(world, hosts, rng.choice((0.0, 0.5, 4.0)))
        for host in hosts:
            await asyncio.sleep(rng.uniform(0, 0.2))
            host.start()

    async def nat_restarts(self, _rng: random.Random) -> None:
        """Give every client behind the NAT new ports."""
        self._world.network.nat.forget()

"""Partial failures: faults of single paths, and outages of some machines or chains."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from corfu.tools.lab.sim.machine.network import PathFault
from corfu.tools.lab.sim.world import Host, World

from .base import Faults, restart_if_running

ETHERNET_DATAGRAM_BYTES = 1472
"""Largest UDP payload on a path with an MTU of 1,500 bytes."""


class PartialFaults(Faults):
    """Partial failures that overlap with other faults. `checks.availability` injects them alone."""

    async def broken_link(self, rng: random.Random) -> None:
        """Break the link between two machines, in one direction or both."""
        if len(numbers := self._machines(rng)) > 1:
            one, other = map(self._world.machine_addresses, numbers[:2])
            await self._inject(PathFault(one, other, inbound=rng.random() < 0.5), rng)

    async def lossy_machine(self, rng: random.Random) -> None:
        """Drop some of the datagrams that a machine sends and receives."""
        machine = self._world.machine_addresses(self._machines(rng)[0])
        await self._inject(PathFault(machine, loss=rng.choice((0.05, 0.2, 0.5))), rng)

    async def small_mtu(self, rng: random.Random) -> None:
        """Drop the large datagrams that a machine receives, and possibly those that it sends."""
        machine = self._world.machine_addresses(self._machines(rng)[0])
        options = self._world.options
        size = min(ETHERNET_DATAGRAM_BYTES, options.datagram_bytes_max - 100)
        if options.route_bytes_max > options.datagram_bytes_max and rng.random() < 0.5:
            size = options.datagram_bytes_max  # affects only raised paths
        await self._inject(PathFault(machine, above_bytes=size, outbound=rng.random() < 0.5), rng)

    async def unreachable_tail(self, rng: random.Random) -> None:
        """Cut about half of the clients off from the tail unit of a chain."""
        if chain := self._chain(rng):
            clients = {each for each in self._world.client_addresses if rng.random() < 0.5}
            await self._inject(PathFault([chain[-1].address], clients), rng)

    async def rolling_outages(self, rng: random.Random) -> None:
        """Take up to three machines down for a short time, one after another."""
        for number in self._machines(rng)[:3]:
            with outage(self._world, self._world.machine(number), rng):
                await asyncio.sleep(rng.uniform(0.5, 2))
            await asyncio.sleep(rng.uniform(0, 0.5))

    async def dead_chain_election(self, rng: random.Random) -> None:
        """Restart the leader while all units of a chain are down."""
        with outage(self._world, self._chain(rng), rng):
            await asyncio.sleep(rng.uniform(0, 1.5))
            for leader in self._world.leaders():
                restart_if_running(leader)
            await asyncio.sleep(rng.uniform(1, 5))

    def _machines(self, rng: random.Random) -> list[int]:
        """Return the numbers of all machines in random order."""
        count = max(len(self._world.replicas), len(self._world.units))
        return rng.sample(range(1, count + 1), count)

    def _chain(self, rng: random.Random) -> list[Host]:
        """Return the units of a random open chain, or none if no replica knows one."""
        world = self._world
        chains = [chain for state in world.states() for chain in state.active.open_segment.chains]
        return [world.units[id_ - 1] for id_ in rng.choice(chains)] if chains else []

    async def _inject(self, fault: PathFault, rng: random.Random) -> None:
        self._world.network.path_faults.append(fault)
        await asyncio.sleep(rng.uniform(1, 8))
        self._world.network.path_faults.remove(fault)


def take_down(world: World, hosts: Sequence[Host], rng: random.Random) -> None:
    """Kill, pause or isolate servers, all in the same way."""

    def isolate(host: Host) -> None:
        world.note(host.name, "isolated")
        world.network.isolate(host.address)

    stop = rng.choice((Host.kill, Host.pause, isolate))
    for host in hosts:
        stop(host)


@contextmanager
def outage(world: World, hosts: Sequence[Host], rng: random.Random) -> Iterator[None]:
    """Keep servers down during a block. After a cancellation, the nemesis restarts them."""
    take_down(world, hosts, rng)
    yield
    for host in hosts:
        world.network.rejoin(host.address)
        host.resume()
        host.start()

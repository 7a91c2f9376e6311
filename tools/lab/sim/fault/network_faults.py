"""Network faults: partitions, lossy or slow links, and replays of old datagrams."""

from __future__ import annotations

import asyncio
import dataclasses
import random

from corfu.tools.lab.sim.machine.network import NetworkSettings

from .base import Faults, any_host


class NetworkFaults(Faults):
    """Faults of the network."""

    async def one_way(self, rng: random.Random) -> None:
        """Block traffic from one machine to another, in one direction only."""
        network = self._world.network
        one, other = any_host(self._world, rng), any_host(self._world, rng)
        network.block([one.address], [other.address])
        await asyncio.sleep(rng.uniform(0.1, 3))
        network.unblock([one.address], [other.address])

    async def partition(self, rng: random.Random) -> None:
        """Partition the machines into two sides."""
        network = self._world.network
        hosts = list(self._world.hosts)
        rng.shuffle(hosts)
        cut = rng.randrange(1, max(2, len(hosts)))
        side = [host.address for host in hosts[:cut]]
        rest = [host.address for host in hosts[cut:]]
        network.partition(side, rest)
        await asyncio.sleep(rng.uniform(0.1, 3))
        network.unblock(side, rest)
        network.unblock(rest, side)

    async def isolate(self, rng: random.Random) -> None:
        """Isolate one machine from all others, including clients."""
        host = any_host(self._world, rng)
        self._world.network.isolate(host.address)
        await asyncio.sleep(rng.uniform(0.1, 3))
        self._world.network.rejoin(host.address)

    async def weather(self, rng: random.Random) -> None:
        """Degrade all links for a while with loss, duplication, delay and corruption."""
        network = self._world.network
        network.settings = dataclasses.replace(
            NetworkSettings(),
            loss=rng.choice((0.0, 0.05, 0.3)),
            duplicate=rng.choice((0.0, 0.2)),
            delay_s_max=rng.choice((1e-3, 50e-3, 300e-3)),
            long_delay=rng.choice((0.0, 0.05)),
            long_delay_s_max=60.0,
            corrupt=rng.choice((0.0, 0.02)),
        )
        await asyncio.sleep(rng.uniform(0.2, 2))
        network.settings = self._world.options.network

    async def cut_between_units(self, rng: random.Random) -> None:
        """Block traffic between two units. Both still reach all other machines."""
        if len(self._world.units) < 2:
            return
        network = self._world.network
        one, other = rng.sample(self._world.units, 2)
        network.partition([one.address], [other.address])
        await asyncio.sleep(rng.uniform(0.5, 5))
        network.unblock([one.address], [other.address])
        network.unblock([other.address], [one.address])

    async def late(self, rng: random.Random) -> None:
        """Replay one old datagram of each kind, possibly from an earlier epoch."""
        age = rng.choice((0.0, 1.0, 4.0))
        self._world.network.late(older_than_s=age)

    async def flapping(self, rng: random.Random) -> None:
        """Repeatedly block and unblock the link between two machines, in one or both directions."""
        network = self._world.network
        one, other = any_host(self._world, rng).address, any_host(self._world, rng).address
        both = rng.random() < 0.5
        for _ in range(rng.randint(2, 8)):
            network.block([one], [other])
            if both:
                network.block([other], [one])
            await asyncio.sleep(rng.expovariate(1 / 0.3))
            network.unblock([one], [other])
            network.unblock([other], [one])
            await asyncio.sleep(rng.expovariate(1 / 0.3))

    async def swizzle(self, rng: random.Random) -> None:
        """Isolate machines one by one, then reconnect them in a different order."""
        network = self._world.network
        hosts = rng.sample(self._world.hosts, rng.randint(1, len(self._world.hosts)))
        for host in hosts:
            network.isolate(host.address)
            await asyncio.sleep(rng.expovariate(1 / 0.2))
        rng.shuffle(hosts)
        for host in hosts:
            network.rejoin(host.address)
            await asyncio.sleep(rng.expovariate(1 / 0.2))

    async def least_majority(self, rng: random.Random) -> None:
        """Leave only a bare majority of replicas reachable, drawing a new one each round."""
        network, replicas = self._world.network, list(self._world.replicas)
        for _ in range(rng.randint(1, 4)):
            isolated = rng.sample(replicas, (len(replicas) - 1) // 2)
            for host in isolated:
                network.isolate(host.address)
            await asyncio.sleep(rng.uniform(0.05, 1.5))
            for host in isolated:
                network.rejoin(host.address)

    async def stale_side(self, rng: random.Random) -> None:
        """Cut the leader and one client off from the other replicas, but not from the units.

        Sometimes the leader's clock is also frozen, so that it does not step down.
        """
        world, network = self._world, self._world.network
        leading = world.leaders()
        if not leading or not world.client_addresses:
            return
        leader = rng.choice(leading)
        side = [leader.address, rng.choice(world.client_addresses)]
        rest = [host.address for host in world.replicas if host is not leader]
        network.partition(side, rest)
        seconds = rng.uniform(0.5, 3)
        frozen = rng.random() < 0.3
        if frozen:
            leader.set_clock(0.0)
        await asyncio.sleep(seconds)
        if frozen:
            leader.set_clock(1.0)
        network.unblock(side, rest)
        network.unblock(rest, side)

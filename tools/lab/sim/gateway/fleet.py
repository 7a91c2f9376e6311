"""The supervision and the faults of simulated gateways, for any protocol."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Generic, TypeVar

from corfu.tools.lab.sim.fault.base import FaultFunction
from corfu.tools.lab.sim.world import Host, World

from .machines import GatewayMachine

_Machine = TypeVar("_Machine", bound=GatewayMachine)

_RESTART_S = 0.5

_WITHDRAWAL_S = 12.0
"""About the time after which a gateway that cannot reach the units gives up its slots."""


class GatewayFleet(Generic[_Machine]):
    """Keeps gateways running, and provides their faults."""

    def __init__(self, world: World, hosts: list[_Machine]) -> None:
        self._world = world
        self.hosts = hosts
        self._down = Counter[str]()
        self._supervising: asyncio.Task[None] | None = None

    def _start_all(self) -> None:
        self._supervising = asyncio.create_task(self._supervise(), name="supervisor")

    async def _stop_all(self) -> None:
        assert self._supervising is not None
        self._supervising.cancel()
        for host in self.hosts:
            host.stop()
        while any(host.group for host in self.hosts):  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def _supervise(self) -> None:
        """Keep restarting every gateway that no fault holds down, like a service manager."""
        while True:
            for host in self.hosts:
                if not self._down[host.name]:
                    host.start()
            self._on_supervised()
            await asyncio.sleep(_RESTART_S)

    def _on_supervised(self) -> None:
        """Hook that is called after each round of restarts."""

    # Faults.

    def kinds(self) -> dict[str, FaultFunction]:
        """Return the fault functions by name."""
        steps = (
            self.gateway_stops,
            self.gateway_killed,
            self.gateway_frozen,
            self.gateway_sleeps,
            self.gateway_cut_off,
            self.gateway_without_units,
            self.all_gateways_killed,
            self.connections_reset,
        )
        return {step.__name__: step for step in steps}

    async def gateway_stops(self, rng: random.Random) -> None:
        """Stop a gateway with SIGTERM and let it restart later."""
        host = await self._busy_host(rng)
        host.stop()
        await self._keep_down(host, rng)

    async def gateway_killed(self, rng: random.Random) -> None:
        """Kill a gateway with SIGKILL and let it restart later."""
        host = await self._busy_host(rng)
        host.kill()
        await self._keep_down(host, rng)

    async def all_gateways_killed(self, rng: random.Random) -> None:
        """Kill all gateways, so that only the state in the log survives."""
        await self._busy_host(rng)
        for host in self.hosts:
            host.kill()

    async def gateway_frozen(self, rng: random.Random) -> None:
        """Pause and resume a gateway, as with SIGSTOP and SIGCONT."""
        await self._freeze(rng, 1.0)

    async def gateway_sleeps(self, rng: random.Random) -> None:
        """Suspend a gateway's machine and clock, so that it wakes believing its lease is valid."""
        await self._freeze(rng, 0.0)

    async def _freeze(self, rng: random.Random, clock_rate: float) -> None:
        host = await self._busy_host(rng)
        if (process := host.group) is None or process.paused:
            return
        host.pause()
        process.set_clock(clock_rate)
        try:
            await asyncio.sleep(_absence_s(rng))
        finally:
            process.set_clock(1.0)
            host.resume()

    async def gateway_cut_off(self, rng: random.Random) -> None:
        """Drop a gateway's requests to the cluster, or the replies. Clients still reach it."""
        await self._block(rng, self._world.hosts)

    async def gateway_without_units(self, rng: random.Random) -> None:
        """Cut a gateway off from the units. If that lasts, it loses its slots for a time."""
        await self._block(rng, self._world.units, rng.choice((0.0, _WITHDRAWAL_S)))

    async def connections_reset(self, rng: random.Random) -> None:
        """Reset a gateway's connections, so that clients retry requests still in progress."""
        for connection in list((await self._busy_host(rng)).connections):
            connection.close()

    async def _block(self, rng: random.Random, others: list[Host], longer_s: float = 0.0) -> None:
        if (address := (await self._busy_host(rng)).address) is not None:
            ends = [[address], [host.address for host in others]]
            rng.shuffle(ends)
            self._world.network.block(*ends)
            await asyncio.sleep(longer_s + _absence_s(rng))
            self._world.network.unblock(*ends)

    async def _busy_host(self, rng: random.Random) -> _Machine:
        """Pick a random gateway, and wait up to 0.2 s for it to have an append in flight."""
        host = rng.choice(self.hosts)
        for _ in range(200):
            if host.is_appending:
                break
            await asyncio.sleep(0.001)
        return host

    @asynccontextmanager
    async def _outage(self, rng: random.Random) -> AsyncIterator[None]:
        """Stop or kill all gateways, and keep them down until the context ends."""
        await self._busy_host(rng)
        names, end = [host.name for host in self.hosts], rng.choice(("stop", "kill", "kill"))
        self._down.update(names)
        try:
            for host in self.hosts:
                host.stop() if end == "stop" else host.kill()
            await asyncio.sleep(rng.uniform(0, 0.5))
            yield
        finally:
            self._down.subtract(names)

    async def _keep_down(self, host: _Machine, rng: random.Random) -> None:
        self._down[host.name] += 1
        try:
            await asyncio.sleep(_absence_s(rng))
        finally:
            self._down[host.name] -= 1


def fleet_faults(fleets: Iterable[GatewayFleet[Any]]) -> dict[str, FaultFunction]:
    """Return the fault functions of all fleets. One that several have hits a random fleet."""
    by_name: dict[str, list[FaultFunction]] = {}
    for fleet in fleets:
        for name, fault in fleet.kinds().items():
            by_name.setdefault(name, []).append(fault)
    return {
        name: faults[0] if len(faults) == 1 else partial(_inject_any, faults)
        for name, faults in by_name.items()
    }


async def _inject_any(faults: list[FaultFunction], rng: random.Random) -> None:
    await rng.choice(faults)(rng)


def _absence_s(rng: random.Random) -> float:
    """Draw an absence: well within a lease, near its end, or until slots are reassigned."""
    return rng.uniform(*rng.choice(((0, 0.5), (1.5, 3.2), (3.2, 5))))

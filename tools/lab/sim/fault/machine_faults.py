"""Machine faults: process crashes and pauses, disk failures and clock errors."""

from __future__ import annotations

import asyncio
import dataclasses
import random

from corfu.cluster.layout import Layout
from corfu.storage_units.process import UnitProcess
from corfu.tools.lab.sim.machine.disk import Crashed
from corfu.tools.lab.sim.world import Host, World
from corfu.types import SyncMode, UnitId

from .base import Faults, any_host, may_release_copies


class MachineFaults(Faults):
    """Faults of server machines."""

    async def kill(self, rng: random.Random) -> None:
        """Kill a process, then restart it."""
        host = any_host(self._world, rng)
        host.kill()
        await self._restart(host, rng)

    async def leader_blink(self, rng: random.Random) -> None:
        """Kill a replica and restart it at once, before any election can finish."""
        host = rng.choice(self._world.replicas)
        host.kill()
        host.start()
        await self._restart(host, rng)

    async def crash_in_disk_operation(self, rng: random.Random) -> None:
        """Crash a process at an upcoming disk operation, and possibly again during recovery."""
        host = any_host(self._world, rng)
        for _ in range(rng.randint(1, 3)):
            _schedule_disk_crash(host, rng)
            await asyncio.sleep(rng.uniform(0, 0.5))
            if rng.random() < 0.5 and not host.running:
                self._cut_power(host)
            host.start()
        await self._restart(host, rng)

    async def power_cut(self, rng: random.Random) -> None:
        """Cut the power of one machine, then restart it."""
        host = any_host(self._world, rng)
        self._cut_power(host)
        await self._restart(host, rng)

    async def power_cut_all(self, rng: random.Random) -> None:
        """Cut the power of all machines at once, then restart them."""
        for host in self._world.hosts:
            self._cut_power(host)
        await asyncio.gather(*(self._restart(host, rng) for host in self._world.hosts))

    async def kill_then_power_cut(self, rng: random.Random) -> None:
        """Kill and restart a process, then cut the power of its machine."""
        host = any_host(self._world, rng)
        host.kill()
        await self._restart(host, rng)
        await asyncio.sleep(rng.uniform(0, 0.2))
        self._cut_power(host)
        await self._restart(host, rng)

    async def pause(self, rng: random.Random) -> None:
        """Pause a process for a while, as with SIGSTOP."""
        host = any_host(self._world, rng)
        host.pause()
        await asyncio.sleep(rng.choice((0.05, 0.5, 2.0, 5.0)))
        host.resume()

    async def disk_full(self, rng: random.Random) -> None:
        """Make a disk full for a while."""
        host = any_host(self._world, rng)
        host.may_crash = True
        host.disk.capacity_bytes = host.disk.used_bytes
        await asyncio.sleep(rng.uniform(0.2, 3))
        host.disk.capacity_bytes = None

    async def failed_sync(self, rng: random.Random) -> None:
        """Fail a sync. The process must exit, and its unsynced writes may be lost."""
        host = any_host(self._world, rng)
        host.may_crash = True
        host.disk.fail_next_sync()
        await asyncio.sleep(rng.uniform(0, 1))
        host.disk.clear_sync_failures()
        await self._restart(host, rng)

    async def long_absence(self, rng: random.Random) -> None:
        """Keep a unit down long enough to be removed from the layout."""
        host = rng.choice(self._world.units)
        host.kill()
        await asyncio.sleep(rng.uniform(1, 6))
        await self._restart(host, rng)

    async def chain_away(self, rng: random.Random) -> None:
        """Kill or pause all units of a chain, long enough for them to be declared dead."""
        chains = [
            chain for state in self._world.states() for chain in state.active.open_segment.chains
        ]
        if not chains:
            return
        hosts = [self._world.units[id_ - 1] for id_ in rng.choice(chains)]
        dies = rng.random() < 0.5
        for host in hosts:
            if dies:
                host.kill()
            else:
                host.pause()
        await asyncio.sleep(rng.uniform(1, 5))
        for host in hosts:
            host.resume()
        await asyncio.gather(*(self._restart(host, rng) for host in hosts))

    async def chain_cut_off(self, rng: random.Random) -> None:
        """Cut a chain off from the replicas but not from the clients, and depose the leader.

        The leader is cut off from its followers at the same time, or once it may have left the
        chain unsealed. Its clock is frozen, so it keeps granting tokens.
        """
        world, network = self._world, self._world.network
        chains = [chain for state in world.states() for chain in state.active.open_segment.chains]
        if not chains:
            return
        units = [world.units[id_ - 1].address for id_ in rng.choice(chains)]
        replicas = [host.address for host in world.replicas]
        # Probes may still reach the units.
        cuts = [(units, replicas), (replicas, units)][: rng.randint(1, 2)]
        for sources, targets in cuts:
            network.block(sources, targets)
        await asyncio.sleep(rng.choice((0.0, 1.5, 1.5)))
        leaders = world.leaders()
        for leader in leaders:
            rest = [address for address in replicas if address != leader.address]
            network.partition([leader.address], rest)
            cuts += [([leader.address], rest), (rest, [leader.address])]
            leader.set_clock(0.0)
        await asyncio.sleep(rng.uniform(1, 3))
        for leader in leaders:
            leader.set_clock(1.0)
        for sources, targets in cuts:
            network.unblock(sources, targets)

    async def wipe(self, rng: random.Random) -> None:
        """Replace a unit's disk with an empty one, if other units have copies of its data."""
        host = rng.choice(self._world.units)
        if not is_redundant(self._world, host):
            return
        self._world.wipe(host)
        await self._restart(host, rng)

    async def restore(self, rng: random.Random) -> None:
        """Restore an old backup of a unit's folder, if other units have copies of its data.

        A run always picks the same unit: if two units of a chain were rolled back, entries could
        legitimately be lost.
        """
        world = self._world
        host = world.units[world.seed % len(world.units)]
        copy = host.disk.copy()
        await asyncio.sleep(rng.uniform(0.05, 1))
        if not is_redundant(world, host):
            return
        host.kill()
        world.note(host.name, "gets an old copy of its folder back")
        host.disk.restore(copy)
        await self._restart(host, rng)

    async def crash_in_send(self, rng: random.Random) -> None:
        """Crash a process between two of the datagrams that it sends."""
        host = any_host(self._world, rng)
        host.crash_after_sends(rng.randint(0, 15))
        await asyncio.sleep(rng.uniform(0.1, 1.5))
        host.crash_after_sends(None)
        await self._restart(host, rng)

    async def slow_disk(self, rng: random.Random) -> None:
        """Slow down every sync of one machine for a while (a gray failure)."""
        host = any_host(self._world, rng)
        slowest = rng.choice((0.05, 0.3, 1.5))
        host.set_disk_latency(dataclasses.replace(self._world.options.latency, sync_s_max=slowest))
        await asyncio.sleep(rng.uniform(0.5, 4))
        host.set_disk_latency(self._world.options.latency)

    async def skewed_clock(self, rng: random.Random) -> None:
        """Make a process's clock run fast or slow for the rest of its life."""
        any_host(self._world, rng).set_clock(rng.choice((0.5, 0.8, 0.95, 1.05, 1.3, 2.0)))

    async def frozen_clock(self, rng: random.Random) -> None:
        """Freeze a process's clock for a while. The process still handles incoming messages."""
        host = any_host(self._world, rng)
        host.set_clock(0.0)
        await asyncio.sleep(rng.uniform(0.1, 5))
        host.set_clock(1.0)

    async def _restart(self, host: Host, rng: random.Random) -> None:
        await asyncio.sleep(_downtime(rng))
        host.start()
        # A crash during recovery leaves the process down again.
        while not host.running:
            await asyncio.sleep(rng.uniform(0, 1))
            host.start()

    def _cut_power(self, host: Host) -> None:
        """Cut a machine's power, or only kill its process if a power cut could lose entries.

        In sync mode OS, an acknowledged entry may exist only in page caches. It is guaranteed to
        survive only while one unit of its chain keeps its cache, so another serving unit must
        remain.
        """
        world = self._world
        is_safe = world.options.sync is SyncMode.ALWAYS or host not in world.units
        if is_safe or is_redundant(world, host):
            host.cut_power()
        else:
            host.kill()


def _downtime(rng: random.Random) -> float:
    """Draw a downtime in seconds. It is often too short for failure detection to notice."""
    return rng.choice((0.0, 0.01, rng.uniform(0, 0.5), rng.uniform(0, 3)))


def _schedule_disk_crash(host: Host, rng: random.Random) -> None:
    left = rng.randint(1, 30)

    def before(_operation: str, _name: str) -> None:
        nonlocal left
        left -= 1
        if left == 0:
            raise Crashed

    host.may_crash = True
    host.disk.before_operation = before


def agreed_layout(world: World) -> Layout | None:
    """Return the active layout if every replica has it and no new one is pending."""
    states = world.states()
    if len(states) < len(world.replicas) or any(state.intent for state in states):
        return None
    return None if len({state.active.epoch for state in states}) > 1 else states[0].active


def is_redundant(world: World, host: Host) -> bool:
    """Return True if the layout is stable and each chain of the unit has another serving unit."""
    layout = agreed_layout(world)
    if layout is None or may_release_copies(world.states()):
        return False
    number = world.units.index(host) + 1
    return all(
        any(is_serving(world, layout, id_) for id_ in chain if id_ != number)
        for segment in layout.segments
        for chain in segment.chains
        if number in chain
    )


def is_serving(world: World, layout: Layout, id_: UnitId) -> bool:
    """Return True if the incarnation that a layout lists runs, and has served an epoch."""
    host = world.units[id_ - 1]
    process = host.process
    if not isinstance(process, UnitProcess) or not process.serves or host.paused:
        return False
    unit_state = process.core.store.unit_state
    return unit_state.served and unit_state.incarnation == layout.unit(id_).incarnation

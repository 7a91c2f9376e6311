"""Disks that are nearly full during the faults, so that their chains become read-only."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from corfu.cluster.capacity import SEGMENTS_MAX
from corfu.sequencer.state.retirement import writable_chain_count
from corfu.sequencer.units.read_only import joining_units
from corfu.tools.lab.sim.checks.recovery import newest_state, wait_for_redundancy
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import Host, World

FULL_CHAIN_SHARE = 0.4
"""Fraction of the eligible seeds, which have several chains, in which disks fill up."""

_POLL_S = 0.5


def with_some_full_chains(options: Options, seed: int) -> Options:
    """Let disks fill up in some of the seeds with several chains."""
    if options.chains < 2:
        return options
    return replace(options, full_chains=generator("full chains", seed).random() < FULL_CHAIN_SHARE)


class FullChains:
    """Lets one disk after another report no free space. It still has enough for restarts."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("full disks", world.seed)
        self._task: asyncio.Task[None] | None = None
        self._limit_monitor: asyncio.Task[None] | None = None

    def begin(self) -> None:
        """Start to fill disks, if the run has full chains."""
        if self._world.options.full_chains:
            self._task = asyncio.create_task(self._run(), name="full chains")

    async def _run(self) -> None:
        world = self._world
        for _ in range(self._rng.randint(1, 3)):
            chosen = self._rng.choice(world.units)
            for host in world.units:
                host.disk.reports_full = host is chosen
            world.count("disk nearly full")
            world.note(chosen.name, "is nearly full")
            await asyncio.sleep(self._rng.uniform(0.5, 2))

    async def heal(self) -> None:
        """Give room to the chains that cannot become read-only (rule `full-chain-leaves`)."""
        if self._task is None:
            return
        self._limit_monitor = asyncio.create_task(self._free_at_limit(), name="segment limit")
        if any(writable_chain_count(each) == 1 for each in self._world.states()):
            await self._task
            self._free_open_chains()

    async def _free_at_limit(self) -> None:
        """Poll, because a later epoch may reach the limit, and another disk may still fill up."""
        while True:
            if any(len(each.active.segments) >= SEGMENTS_MAX for each in self._world.states()):
                self._free_open_chains()
            await asyncio.sleep(_POLL_S)

    async def finish(self) -> None:
        """Wait until all chains are repaired, also a read-only one, and then give that room."""
        if self._task is not None:
            await self._task
            # The rebuild of a full unit that takes appends waits for space.
            self._free_open_chains()
            await wait_for_redundancy(self._world, self._free_new_chains)
            for host in self._world.units:
                host.disk.reports_full = False
        if self._limit_monitor is not None:
            self._limit_monitor.cancel()

    def _free_open_chains(self) -> None:
        for host in self._world.units:
            host.disk.reports_full &= not self._takes_appends(host)

    def _free_new_chains(self) -> None:
        """A read-only chain that replaces an abandoned one has no offsets until it has room."""
        state = newest_state(self._world)
        if len(joining := joining_units(state)) >= state.wanted_replicas:
            for id_, host in enumerate(self._world.units, 1):
                host.disk.reports_full &= id_ not in joining

    def _takes_appends(self, host: Host) -> bool:
        id_, states = self._world.units.index(host) + 1, self._world.states()
        return any(id_ in chain for each in states for chain in each.active.open_segment.chains)

"""Faults of consumer group members, and admin actions on their groups."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

from corfu.errors import UnavailableError
from corfu.tools.lab.sim.fault.base import Faults

from .groups import STAGES, SimulatedGroups


class GroupFaults(Faults):
    """Faults of group members, and admin actions on groups."""

    def __init__(self, groups: SimulatedGroups) -> None:
        super().__init__(groups.world)
        self._groups = groups
        self._dead_s = groups.world.options.member_dead_s

    async def member_stops(self, rng: random.Random) -> None:
        """Stop a member gracefully, then start a replacement."""
        rng.choice(self._groups.members).stop()
        await asyncio.sleep(self._absence_s(rng))
        self._groups.replace_ended()

    async def member_killed(self, rng: random.Random) -> None:
        """Kill a member, then start a replacement."""
        rng.choice(self._groups.members).kill()
        await asyncio.sleep(self._absence_s(rng))
        self._groups.replace_ended()

    async def member_frozen(self, rng: random.Random) -> None:
        """Pause and resume a member, as with SIGSTOP and SIGCONT."""
        await rng.choice(self._groups.members).freeze(self._absence_s(rng), sleeps=False)

    async def member_sleeps(self, rng: random.Random) -> None:
        """Suspend a member's machine, including its timer clock."""
        await rng.choice(self._groups.members).freeze(self._absence_s(rng), sleeps=True)

    async def member_cut_off(self, rng: random.Random) -> None:
        """Drop a member's heartbeats or their replies while it continues to read."""
        ends = [
            rng.choice(self._groups.members).addresses[-1:],
            [each.address for each in self._world.replicas],
        ]
        rng.shuffle(ends)
        self._world.network.block(*ends)
        await asyncio.sleep(self._absence_s(rng))
        self._world.network.unblock(*ends)

    async def member_with_stale_leader(self, rng: random.Random) -> None:
        """Let a member's heartbeats reach only an isolated leader whose clock is frozen."""
        world, network = self._world, self._world.network
        if not (leaders := world.leaders()):
            return
        leader = rng.choice(leaders)
        side = [leader.address, *rng.choice(self._groups.members).addresses[-1:]]
        everybody = (*(host.address for host in world.hosts), *world.client_addresses)
        rest = [address for address in everybody if address not in side]
        network.partition(side, rest)
        leader.set_clock(0.0)
        await asyncio.sleep(self._dead_s + rng.uniform(0.5, 2))
        leader.set_clock(1.0)
        network.unblock(side, rest)
        network.unblock(rest, side)

    async def failover_in_hand_over(self, rng: random.Random) -> None:
        """Replace a member, and fail the leader at one of the `STAGES` of the handover."""
        world, groups, stage = self._world, self._groups, rng.choice(STAGES)
        member = rng.choice(groups.members)
        rng.choice((member.stop, member.stop, member.kill))()
        if rng.random() < 0.5:
            groups.replace_ended()
        try:
            async with asyncio.timeout(self._dead_s + 0.5):
                await groups.reached(stage)
        except TimeoutError:
            return
        finally:
            groups.replace_ended()
        if not (leaders := world.leaders()):
            return
        leader, how = rng.choice(leaders), rng.choice(("kill", "pause", "isolate"))
        world.count(f"failover when {stage}")
        world.note(leader.name, f"fails when {stage}: {how}")
        # Datagrams that the leader has just sent may or may not arrive.
        if how == "isolate" or rng.random() < 0.5:
            world.network.isolate(leader.address)
        if how == "kill":
            leader.kill()
        elif how == "pause":
            leader.pause()
        await asyncio.sleep(rng.uniform(0.3, 1.5))
        world.network.rejoin(leader.address)
        leader.resume()
        leader.start()

    async def reset(self, rng: random.Random) -> None:
        """Reset a group or skip a record, as an operator would."""
        with suppress(UnavailableError):
            await (await self._groups.admin()).reset(rng.choice(self._groups.names), rng)

    async def other_streams(self, rng: random.Random) -> None:
        """Try to join a group with a different set of streams."""
        with suppress(UnavailableError):
            admin = await self._groups.admin()
            await admin.join_with_other_streams(rng.choice(self._groups.names), rng)

    async def mapping_changes(self, rng: random.Random) -> None:
        """Make the groups map by key. Then replace a member, or repartition the streams."""
        groups, options = self._groups, self._world.options
        if options.gateways or options.trim_clients or options.archivers:
            # Without a gateway that raises the trim limit, no trim or eviction would succeed.
            return
        with suppress(UnavailableError):
            admin = await groups.admin()
            await admin.enable_gateways()
            await asyncio.sleep(self._absence_s(rng))
            if self._world.seed % 2:
                rng.choice(groups.members).stop()
                groups.replace_ended()
            elif groups.map_by_key:
                await admin.repartition(rng)

    def _absence_s(self, rng: random.Random) -> float:
        """Draw an absence: well within a lease, near its end, or until slots are reassigned."""
        return self._dead_s * rng.uniform(*rng.choice(((0, 0.2), (0.5, 1.1), (1, 2))))

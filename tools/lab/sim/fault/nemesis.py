"""Fault scheduler of a simulation: draws faults from the seed, injects them and heals them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine
from dataclasses import dataclass
from functools import partial

from corfu.tools.lab.sim.clients.indexes import INDEX_FAULT, inject_index_fault
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from corfu.tools.lab.sim.world import World

from .address_faults import AddressFaults
from .base import FaultFunction
from .bit_rot import BitRot
from .load_faults import LoadFaults
from .machine_faults import MachineFaults
from .maintenance_faults import MaintenanceFaults
from .network_faults import NetworkFaults
from .partial_faults import PartialFaults

CAPTURE_EACH_MAX = 8
_PARTIAL_FAULT_SHARE = 0.2
_KIND_AT = 3
"""Byte position of a frame's kind, after the magic number and the version."""


def kind_of_datagram(datagram: bytes) -> int | None:
    """Return the kind of a datagram's first frame, or its rough length if it is encrypted."""
    return datagram[_KIND_AT] if len(datagram) > _KIND_AT else None


@dataclass(frozen=True, slots=True)
class Fault:
    """Record of an injected fault: its sequence number, start time and kind."""

    number: int
    at_s: float
    kind: str


class Nemesis:
    """Injects random faults into a run until `heal` is called.

    Each fault has its own random generator, so that omitting one (`Options.only_faults`) does not
    change the random choices of the others.
    """

    def __init__(self, world: World, extra_faults: dict[str, FaultFunction] | None = None) -> None:
        self._world = world
        self._rng = generator("faults", world.seed)
        self._partial_rng = generator("partial faults", world.seed)
        self._tasks: list[asyncio.Task[None]] = []
        self._scheduler: asyncio.Task[None] | None = None
        self._drawn = 0
        self._no_rot = asyncio.Event()
        self._no_rot.set()
        self.injected: list[Fault] = []
        self.bit_rot = BitRot(world)
        self._kinds: dict[str, FaultFunction] = {
            **MachineFaults(world).kinds(),
            **MaintenanceFaults(world).kinds(),
            **AddressFaults(world).kinds(),
            **NetworkFaults(world).kinds(),
            **PartialFaults(world).kinds(),
            **LoadFaults(world).kinds(),
            "rot": self._rot,
            INDEX_FAULT: partial(inject_index_fault, world),
            **(extra_faults or {}),
        }

    def begin(self) -> None:
        """Start injecting faults."""
        self._world.network.settings = self._world.options.network
        self._world.network.capture(kind_of_datagram, CAPTURE_EACH_MAX)
        self._scheduler = self._spawn(self._schedule())

    async def heal(self) -> None:
        """End all faults and restart all stopped processes. Damage to disks remains."""
        for task in self._tasks:
            # Cancelling a failed task would mark its exception as retrieved.
            if not task.done():
                task.cancel()
        await _wait_for(self._tasks)
        self._tasks.clear()
        world = self._world
        world.note("nemesis", "heals")
        world.network.heal()
        world.network.settings = RELIABLE_NETWORK
        for host in world.hosts:
            host.heal()
            host.start()

    def _spawn(self, step: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(step, name="fault")
        self._tasks.append(task)
        return task

    async def _schedule(self) -> None:
        options, loop = self._world.options, self._world.loop
        # A run that `partial_s` lengthens has no more faults than it would otherwise have.
        gap_factor = (
            options.partial_s / options.seconds if options.partial_s > options.seconds > 0 else 1
        )
        while True:
            gap_s = self._rng.expovariate(1 / options.fault_gap_s)
            await asyncio.sleep(gap_s * gap_factor if self._drawn else gap_s)
            await self._no_rot.wait()
            kind = self._rng.choice(options.kinds)
            if (
                options.members
                and options.group_kinds
                and self._rng.random() < options.group_fault_share
            ):
                kind = self._rng.choice(options.group_kinds)
            has_key_faults = options.keys != "off" and options.key_kinds
            if has_key_faults and self._rng.random() < options.key_fault_share:
                kind = self._rng.choice(options.key_kinds)
            has_gateway_faults = (
                options.gateways or options.pulsar_gateways
            ) and options.gateway_kinds
            if has_gateway_faults and self._rng.random() < options.gateway_fault_share:
                kind = self._rng.choice(options.gateway_kinds)
            has_archive_faults = options.archivers and options.archive_kinds
            if has_archive_faults and self._rng.random() < options.archive_fault_share:
                kind = self._rng.choice(options.archive_kinds)
            is_partial = not self._drawn or self._partial_rng.random() < _PARTIAL_FAULT_SHARE
            if options.partial_kinds and is_partial:
                kind = self._partial_rng.choice(options.partial_kinds)
            number = self._drawn = self._drawn + 1
            if options.only_faults is not None and number not in options.only_faults:
                continue
            self.injected.append(Fault(number, loop.now, kind))
            self._world.count(kind)
            self._world.note("nemesis", f"fault {number}", kind)
            rng = random.Random(f"fault-{self._world.seed}-{number}")  # noqa: S311
            self._spawn(self._kinds[kind](rng))

    async def _rot(self, rng: random.Random) -> None:
        """Flip bits on one unit's disk, in records that have intact copies on other units.

        No other fault runs until the damage is repaired: losing the other copies as well would
        legitimately lose data.
        """
        if not self._no_rot.is_set():
            return
        self._no_rot.clear()
        try:
            me = asyncio.current_task()
            others = [task for task in self._tasks if task not in (me, self._scheduler)]
            await _wait_for(others)
            host = rng.choice(self._world.units)
            if not self.bit_rot.flip(host, rng):
                return
            if rng.random() < 0.5:
                host.kill()
                await asyncio.sleep(rng.uniform(0, 0.3))
                host.start()
            while self.bit_rot.unrepaired():
                await self.bit_rot.scrub()
                await asyncio.sleep(0.5)
        finally:
            self._no_rot.set()


async def _wait_for(tasks: list[asyncio.Task[None]]) -> None:
    """Wait for fault tasks. Unlike `gather`, this leaves exceptions for the loop to report."""
    if tasks:
        await asyncio.wait(tasks)

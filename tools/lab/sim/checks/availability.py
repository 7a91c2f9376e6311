"""Checks that appends and reads resume, and stay steady, while a tolerable fault lasts.

A fault is *tolerable* if it is the only fault of a new, healthy cluster, and the cluster can do
without each machine that it affects: the others have a majority of the replicas, and enough units
for `min_replicas` copies in every chain. `_is_tolerable` has the conditions of each kind.

The check precedes the random faults, after which the leader lengthens its timeouts by design.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from dataclasses import replace
from itertools import pairwise

from msgspec import structs

from corfu.client.log_client import LogClient
from corfu.client.settings import ClientSettings
from corfu.cluster.layout import Layout
from corfu.sequencer.process import ReplicaProcess
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.process import UnitProcess
from corfu.storage_units.settings import UnitSettings
from corfu.tools.lab.history.operations import Append, Operation, Outcome
from corfu.tools.lab.sim.fault.base import Faults, restart_if_running
from corfu.tools.lab.sim.fault.client_processes import connect
from corfu.tools.lab.sim.fault.partial_faults import ETHERNET_DATAGRAM_BYTES, outage, take_down
from corfu.tools.lab.sim.machine.network import PathFault
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from corfu.tools.lab.workload.records import make_record
from corfu.types import Position, UnitId

from .invariants import RuleBroken
from .recovery import missing_redundancy, newest_state, wait_for_redundancy

RULES = {
    "availability": "during a tolerable fault, appends resume in time and then stay steady, and "
    "closed offsets stay readable",
}

_RESUME_S = 3.0
"""Time within which appends must resume, with the default timeouts."""

_REROUTE_S = 30.0
"""Time within which a lossy machine must leave the open chains."""

_PAUSE_S_MAX = 1.0
"""Longest time of one append once appends have resumed, and of a read without the tail unit."""

_APPEND_GAP_S = 0.15
_CALL_TIMEOUT_S = 600.0
"""Longer than any limit here, so that a slow call is reported as a violation of the rule."""

_SMALL_BYTES = 100
_FRAGMENTED_BYTES = 5000
_LARGE_ENTRIES = 6
_LARGE_DATAGRAMS = 20
"""Most datagrams of one large entry. The CPU time of a seed depends on their number."""

_WEIGHTS = {"broken_link": 6, "rolling_outages": 8, "replaced_disk": 2}
"""Weights of the kinds whose outcome depends most on the seed. The others have weight 1."""

_CLIENT = "availability"


async def check_availability(world: World) -> list[Operation]:
    """Inject one tolerable fault of `lasting_kinds`, and return the appends. The fault remains."""
    options = world.options
    kinds = [kind for kind in options.lasting_kinds if _is_tolerable(kind, options)]
    if not kinds:
        return []
    rng = generator("availability", world.seed)
    (kind,) = rng.choices(kinds, [_WEIGHTS.get(kind, 1) for kind in kinds])
    with without_stalls(world):
        log = await connect(world)
        client = _TimedClient(world, log, kind)
        async with client.within(options.settle_s, "the cluster did not become healthy"):
            for _ in range(2 * options.chains):
                await client.append()
            await wait_for_redundancy(world)
            # A disk may have stalled during the start. That would be a second fault.
            await client.append_until(lambda: not _has_slow_units(world))
        world.count(f"lasting {kind}")
        world.note("availability", kind)
        await _LastingFaults(world, client).kinds()[kind](rng)
        await log.close()
    return client.history


@contextmanager
def without_stalls(world: World) -> Iterator[None]:
    """Let no disk stall, and give new clients the default settings and a loop that never blocks."""
    options = world.options
    latency = replace(options.latency, stall_probability=0.0)
    _set_options(
        world, replace(options, client=ClientSettings(), blocking_share=0.0, latency=latency)
    )
    yield
    _set_options(world, options)


def _set_options(world: World, options: Options) -> None:
    world.options = options
    for host in world.hosts:
        host.set_disk_latency(options.latency)


@contextmanager
def _with_default_fills(world: World) -> Iterator[None]:
    """Let the units fill as many offsets at once as they do by default.

    After an epoch change, a relayed append fills the rest of the old window, on the old chains.
    With a seed's limit of a few offsets, that takes hundreds of round trips through a lossy unit.
    """
    processes = (host.process for host in world.units)
    contexts = [each.core._context for each in processes if isinstance(each, UnitProcess)]

    def set_limit(offsets: int) -> None:
        for context in contexts:
            context.settings = structs.replace(context.settings, fill_offsets_max=offsets)

    set_limit(UnitSettings().fill_offsets_max)
    yield
    set_limit(world.options.unit.fill_offsets_max)


def _has_slow_units(world: World) -> bool:
    """Return True if a replica would postpone a drop under rule `eviction-cannot-cascade`."""
    return any(
        host.process.core.tracker.slow_units(host.clock)
        for host in world.replicas
        if isinstance(host.process, ReplicaProcess)
    )


def _is_tolerable(kind: str, options: Options) -> bool:
    """Return True if a cluster must stay available during a fault of this kind."""
    match kind:
        case "small_mtu":
            size = max(options.datagram_bytes_max, options.route_bytes_max)
            return size > ETHERNET_DATAGRAM_BYTES
        case "unreachable_tail":
            return options.units_per_chain > 1
        case "dead_chain_election":
            return options.chains > 1
        case "rolling_outages":
            # The history of layouts shows which entries a returning unit retains.
            has_history = not any(".HISTORY_" in limit for limit in options.limits)
            return has_history and options.units_per_chain >= 3 and options.replicas >= 3
        case "broken_link":
            return len(_redundant_machines(options)) > 1
        case _:
            return bool(_redundant_machines(options))


def _redundant_machines(options: Options) -> range:
    """Return the machines with a unit in a chain, any one of which the cluster can do without."""
    width = options.units_per_chain
    # With `machines`, the leader moves units between the chains and the spares.
    if width < 2 or width + options.spares < 3 or options.machines:
        return range(0)
    return range(1 if options.replicas >= 3 else options.replicas + 1, options.chains * width + 1)


def _resume_s(options: Options) -> float:
    """Return `_RESUME_S`, plus the time by which a seed's settings delay failure detection."""
    probes_s = options.sequencer.unit_dead_s - SequencerSettings().unit_dead_s
    pings_s = 8 * (options.unit.ping_interval_s - UnitSettings().ping_interval_s)
    return _RESUME_S + max(0.0, probes_s) + max(0.0, pings_s)


class _TimedClient:
    """Client that appends one record at a time, and checks how long its calls take."""

    def __init__(self, world: World, log: LogClient, kind: str) -> None:
        self._world = world
        self._log = log
        self._kind = kind
        self._records: dict[Position, bytes] = {}
        self.history: list[Operation] = []

    def within(self, limit_s: float, problem: str) -> AbstractAsyncContextManager[None]:
        """Fail the run if a block takes too long."""
        violation = f"availability: {self._kind}: {problem} in {limit_s:.1f} s"
        return self._world.within(limit_s, violation)

    async def append(self, size: int = _SMALL_BYTES) -> None:
        """Append one record."""
        loop = self._world.loop
        key, data = make_record(_CLIENT, len(self.history) + 1, size)
        invoked = loop.now
        position = await self._log.append(data, timeout=_CALL_TIMEOUT_S)
        self._records[position] = data
        places = ((position.offset, position.index),)
        self.history.append(Append(invoked, loop.now, _CLIENT, (key,), places, Outcome.APPENDED))

    async def append_until(self, is_done: Callable[[], bool], size: int = _SMALL_BYTES) -> None:
        """Keep appending until a condition holds."""
        while not is_done():
            await self.append(size)
            await asyncio.sleep(_APPEND_GAP_S)

    async def expect_appends(
        self, resume_s: float, steady_s: float, size: int = _SMALL_BYTES
    ) -> None:
        """Append until none has been slow for `steady_s`. None may be slow after `resume_s`."""
        loop = self._world.loop
        began = resumed = loop.now
        while loop.now < resumed + steady_s:
            invoked = loop.now
            limit_s = max(_PAUSE_S_MAX, began + resume_s - invoked)
            problem = f"an append {invoked - began:.1f} s after the fault did not finish"
            async with self.within(limit_s, problem):
                await self.append(size)
            if loop.now - invoked > _PAUSE_S_MAX:
                resumed = loop.now
            await asyncio.sleep(_APPEND_GAP_S)
        self._world.note("availability", f"appends were steady after {resumed - began:.2f} s")

    async def closed_records(self) -> dict[Position, bytes]:
        """Return the records so far, once the leader and the units know that they are closed."""
        world = self._world
        records = dict(self._records)
        last = max(records).offset
        async with self.within(world.options.settle_s, f"offset {last} was not closed"):
            await self.append_until(lambda: newest_state(world).closed_until > last)
        # The units learn `closed_until` from their next probe.
        await asyncio.sleep(2 * world.options.sequencer.probe_s)
        return records

    async def expect_reads(
        self, reader: LogClient, records: dict[Position, bytes], limit_s: float
    ) -> None:
        """Read each record within `limit_s`, and close the reader."""
        for position, data in records.items():
            async with self.within(limit_s, f"the record at {position} was not read"):
                record = await reader.read(position, timeout=_CALL_TIMEOUT_S)
            if record.data != data:
                raise RuleBroken(f"availability: the record at {position} has changed")
        await reader.close()


class _LastingFaults(Faults):
    """Tolerable faults, each with its check. They do not end by themselves."""

    def __init__(self, world: World, client: _TimedClient) -> None:
        super().__init__(world)
        self._client = client
        self._resume_s = _resume_s(world.options)
        # Long enough for the leader to readmit a unit, and for that to stop appends again.
        self._steady_s = world.options.change_gap_s + 3.0

    @property
    def _layout(self) -> Layout:
        return newest_state(self._world).active

    async def broken_link(self, rng: random.Random) -> None:
        """Break the link between two machines, mostly between neighbours in a chain."""
        machines = _redundant_machines(self._world.options)
        pair = rng.sample(machines, 2)
        # Only the first chain shares its machines with replicas.
        links = [*pairwise(self._layout.open_segment.chains[0]), *pairwise(self._chain(rng))]
        if (link := rng.choice(links))[0] in machines and rng.random() < 0.7:
            pair = rng.sample(link, 2)
        one, other = map(self._world.machine_addresses, pair)
        self._inject(PathFault(one, other, inbound=rng.random() < 0.5))
        await self._client.expect_appends(self._resume_s, self._steady_s)

    async def lossy_machine(self, rng: random.Random) -> None:
        """Drop a fifth of a machine's datagrams. Its unit must leave the open chains."""
        number = rng.choice(_redundant_machines(self._world.options))
        self._inject(PathFault(self._world.machine_addresses(number), loss=0.2))

        def is_avoided() -> bool:
            chains = self._layout.open_segment.chains
            is_leader = any(host in self._world.machine(number) for host in self._world.leaders())
            return not is_leader and all(number not in chain for chain in chains)

        with _with_default_fills(self._world):
            async with self._client.within(_REROUTE_S, f"appends did not avoid machine {number}"):
                await self._client.append_until(is_avoided)
            await self._client.expect_appends(self._resume_s, self._steady_s)

    async def small_mtu(self, rng: random.Random) -> None:
        """Drop the large datagrams of a machine. Large records must be appended and read."""
        world, client = self._world, self._client
        machine = world.machine_addresses(rng.choice(self._chain(rng)))
        self._inject(PathFault(machine, above_bytes=ETHERNET_DATAGRAM_BYTES))
        # The paths to the machine and from it are detected one after the other.
        await client.expect_appends(2 * _RESUME_S, 2.0, _FRAGMENTED_BYTES)
        await client.expect_reads(await connect(world), await client.closed_records(), _RESUME_S)

    async def unreachable_tail(self, rng: random.Random) -> None:
        """Cut a reader off from a tail unit."""
        world = self._world
        records = await self._client.closed_records()
        reader = await connect(world)
        tail = world.units[self._chain(rng)[-1] - 1]
        self._inject(PathFault([tail.address], world.client_addresses[-1:]))
        await self._client.expect_reads(reader, records, _PAUSE_S_MAX)

    async def rolling_outages(self, rng: random.Random) -> None:
        """Take each machine of a chain down in turn. The last one stays down."""
        world, client = self._world, self._client
        records = await client.closed_records()
        chain = self._chain(rng)
        *returning, last = rng.sample(chain, len(chain))
        # After a unit has returned, the leader waits longer before it drops the next.
        limit_s = self._resume_s + world.options.sequencer.last_chain_dead_s
        for number in returning:
            with outage(world, world.machine(number), rng):
                await client.expect_appends(limit_s, 0.5)
            await asyncio.sleep(rng.uniform(0, 0.5))
        take_down(world, world.machine(last), rng)
        await client.expect_reads(await connect(world), records, limit_s)
        await client.expect_appends(limit_s, 0.5)

    async def dead_chain_election(self, rng: random.Random) -> None:
        """Take a chain down, and restart the leader. The other chains must take appends."""
        world = self._world
        take_down(world, [world.units[id_ - 1] for id_ in self._chain(rng)], rng)
        # An append that has a token of the dead chain must wait for it, so none is made yet.
        await asyncio.sleep(self._resume_s)
        for leader in world.leaders():
            restart_if_running(leader)
        await self._client.expect_appends(self._resume_s, 2.0)

    async def replaced_disk(self, rng: random.Random) -> None:
        """Wipe a unit that has large entries. Its rebuild must get no other unit dropped."""
        world, client = self._world, self._client
        size = _LARGE_DATAGRAMS * world.options.datagram_bytes_max
        size = min(size, world.options.unit_journal_bytes // 4)
        async with client.within(world.options.settle_s, "large entries were not appended"):
            for _ in range(_LARGE_ENTRIES * world.options.chains):
                await client.append(rng.randint(size // 2, size))
            await client.closed_records()
            # With empty caches, the units must read the entries from their disks.
            for host in world.units:
                restart_if_running(host)
            await client.append()
            await wait_for_redundancy(world)
        number = rng.choice(_redundant_machines(world.options))
        healthy = {unit for unit in self._layout.units if unit.id != number}
        world.count("wipe")
        world.wipe(world.units[number - 1])
        world.units[number - 1].start()
        await client.expect_appends(self._resume_s, 0.5)
        async with client.within(world.options.settle_s, "the rebuild did not finish"):
            while missing_redundancy(world) is not None:
                await client.expect_appends(0.0, 0.5)
        if dropped := sorted(unit.id for unit in healthy - {*self._layout.units}):
            raise RuleBroken(f"availability: a rebuild got the healthy units {dropped} dropped")

    def _chain(self, rng: random.Random) -> tuple[UnitId, ...]:
        return rng.choice(self._layout.open_segment.chains)

    def _inject(self, fault: PathFault) -> None:
        self._world.note("network", repr(fault))
        self._world.network.path_faults.append(fault)

"""Fault scheduler of a simulation: draws faults from the seed, injects them and heals them."""

from __future__ import annotations

import asyncio
import dataclasses
import random
from collections.abc import Callable, Coroutine
from dataclasses import dataclass

from corfu.journal.format import DamagedRecordError, journal_name, record_bytes
from corfu.layout import Layout
from corfu.messages import Scrub, ScrubIs
from corfu.ports import UnansweredError
from corfu.runtime.driver import Driver
from corfu.storage_units.index import STATE_MASK, cell_place
from corfu.storage_units.process import UnitProcess
from corfu.storage_units.store import Store
from corfu.types import Offset, State, SyncMode, UnitId

from .disk import Crashed
from .network import NetworkSettings
from .options import CALM
from .world import Host, World

# Machine faults: process crashes and pauses, disk failures and clock errors.

Step = Callable[[random.Random], Coroutine[object, object, None]]
"""Coroutine function that injects one fault and undoes it, using the given random generator."""


def any_host(world: World, rng: random.Random) -> Host:
    """Return a random machine of the cluster."""
    return rng.choice(world.hosts)


class MachineFaults:
    """Faults of server machines. The method names are the fault names in options and reports."""

    def __init__(self, world: World) -> None:
        self._world = world

    def kinds(self) -> dict[str, Step]:
        """Return the fault functions by name."""
        steps = (
            self.kill,
            self.leader_blink,
            self.crash_in_disk_operation,
            self.crash_in_send,
            self.power_cut,
            self.power_cut_all,
            self.kill_then_power_cut,
            self.pause,
            self.disk_full,
            self.slow_disk,
            self.failed_sync,
            self.long_absence,
            self.wipe,
            self.skewed_clock,
            self.frozen_clock,
            self.restore,
            self.chain_away,
        )
        return {step.__name__: step for step in steps}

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
            _arm(host, rng)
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
        host.excused = True
        host.disk.capacity_bytes = host.disk.used_bytes
        await asyncio.sleep(rng.uniform(0.2, 3))
        host.disk.capacity_bytes = None

    async def failed_sync(self, rng: random.Random) -> None:
        """Fail a sync. The process must exit, and its unsynced writes may be lost."""
        host = any_host(self._world, rng)
        host.excused = True
        host.disk.fail_next_sync()
        await asyncio.sleep(rng.uniform(0, 1))
        host.disk.mend()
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

    async def wipe(self, rng: random.Random) -> None:
        """Replace a unit's disk with an empty one, if other units have copies of its data."""
        host = rng.choice(self._world.units)
        if not replaceable(self._world, host):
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
        if not replaceable(world, host):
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
        host.slow_down(dataclasses.replace(self._world.options.latency, sync_s_max=slowest))
        await asyncio.sleep(rng.uniform(0.5, 4))
        host.slow_down(self._world.options.latency)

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
        promised = world.options.sync is SyncMode.ALWAYS or host in world.replicas
        if promised or replaceable(world, host):
            host.cut_power()
        else:
            host.kill()


def _downtime(rng: random.Random) -> float:
    """Draw a downtime in seconds. It is often too short for failure detection to notice."""
    return rng.choice((0.0, 0.01, rng.uniform(0, 0.5), rng.uniform(0, 3)))


def _arm(host: Host, rng: random.Random) -> None:
    left = rng.randint(1, 30)

    def before(_operation: str, _name: str) -> None:
        nonlocal left
        left -= 1
        if left == 0:
            raise Crashed

    host.excused = True
    host.disk.before_operation = before


def replaceable(world: World, host: Host) -> bool:
    """Return True if the layout is stable and each chain of the unit has another serving unit."""
    states = world.states()
    if len(states) < len(world.replicas) or any(state.intent for state in states):
        return False
    if len({state.active.epoch for state in states}) > 1:
        return False
    layout = states[0].active
    number = world.units.index(host) + 1
    return all(
        any(_holds(world, layout, id_) for id_ in chain if id_ != number)
        for segment in layout.segments
        for chain in segment.chains
        if number in chain
    )


def _holds(world: World, layout: Layout, id_: UnitId) -> bool:
    host = world.units[id_ - 1]
    process = host.process
    if not isinstance(process, UnitProcess) or not process.serves or host.paused:
        return False
    standing = process.core.store.standing
    return standing.served and standing.incarnation == layout.unit(id_).incarnation


# Network faults: partitions, lossy or slow links, and replays of old datagrams.


class NetworkFaults:
    """Faults of the network. The method names are the fault names in options and reports."""

    def __init__(self, world: World) -> None:
        self._world = world

    def kinds(self) -> dict[str, Step]:
        """Return the fault functions by name."""
        steps = (
            self.one_way,
            self.partition,
            self.flapping,
            self.isolate,
            self.swizzle,
            self.least_majority,
            self.stale_side,
            self.weather,
            self.cut_between_units,
            self.late,
        )
        return {step.__name__: step for step in steps}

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
            deaf = rng.sample(replicas, (len(replicas) - 1) // 2)
            for host in deaf:
                network.isolate(host.address)
            await asyncio.sleep(rng.uniform(0.05, 1.5))
            for host in deaf:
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


CAPTURE_EACH_MAX = 8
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

    def __init__(self, world: World, more: dict[str, Step] | None = None) -> None:
        self._world = world
        self._rng = random.Random(f"faults-{world.seed}")  # noqa: S311
        self._tasks: list[asyncio.Task[None]] = []
        self._driver: asyncio.Task[None] | None = None
        self._free = asyncio.Event()
        self._free.set()
        self.injected: list[Fault] = []
        self.rotten = Rotten(world)
        self._kinds: dict[str, Step] = {
            **MachineFaults(world).kinds(),
            **NetworkFaults(world).kinds(),
            "rot": self._rot,
            **(more or {}),
        }

    def begin(self) -> None:
        """Start injecting faults."""
        self._world.network.settings = self._world.options.network
        self._world.network.capture(kind_of_datagram, CAPTURE_EACH_MAX)
        self._driver = self._spawn(self._drive())

    async def heal(self) -> None:
        """End all faults and restart all stopped processes. Damage to disks remains."""
        for task in self._tasks:
            # Cancelling a failed task would mark its exception as retrieved.
            if not task.done():
                task.cancel()
        await _end_of(self._tasks)
        self._tasks.clear()
        world = self._world
        world.note("nemesis", "heals")
        world.network.heal()
        world.network.settings = CALM
        for host in world.hosts:
            host.heal()
            host.start()

    def _spawn(self, step: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(step, name="fault")
        self._tasks.append(task)
        return task

    async def _drive(self) -> None:
        options, loop = self._world.options, self._world.loop
        number = 0
        while True:
            await asyncio.sleep(self._rng.expovariate(1 / options.fault_gap_s))
            await self._free.wait()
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
            has_gateway_faults = options.gateways and options.gateway_kinds
            if has_gateway_faults and self._rng.random() < options.gateway_fault_share:
                kind = self._rng.choice(options.gateway_kinds)
            number += 1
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
        if not self._free.is_set():
            return
        self._free.clear()
        try:
            me = asyncio.current_task()
            others = [task for task in self._tasks if task not in (me, self._driver)]
            await _end_of(others)
            host = rng.choice(self._world.units)
            if not self.rotten.flip(host, rng):
                return
            if rng.random() < 0.5:
                host.kill()
                await asyncio.sleep(rng.uniform(0, 0.3))
                host.start()
            while self.rotten.left():
                await self.rotten.scrub()
                await asyncio.sleep(0.5)
        finally:
            self._free.set()


async def _end_of(tasks: list[asyncio.Task[None]]) -> None:
    """Wait for fault tasks. Unlike `gather`, this leaves exceptions for the loop to report."""
    if tasks:
        await asyncio.wait(tasks)


# Bit rot: corrupts records on a unit's disk and tracks whether they have been repaired.

_RECORDS_MAX = 5
_TRIES = 40
_ASK_S = 2.0


@dataclass(frozen=True, slots=True)
class _Flipped:
    """A record with a flipped bit. `cell` is its index cell at the time of the flip."""

    host: Host
    offset: Offset
    cell: int


class Rotten:
    """Injects and tracks bit rot. At most one copy of an offset is corrupt at a time."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._flipped: list[_Flipped] = []
        self._driver: Driver | None = None

    def flip(self, host: Host, rng: random.Random) -> bool:
        """Flip a bit in a few of a unit's replicated records. Return False if there are none.

        Only synced records are chosen, because a power cut may destroy the others anyway.
        """
        store = _store(host)
        if store is None or not store.standing.serving or not store.index.end:
            return False
        chosen: dict[Offset, int] = {}
        for _ in range(_TRIES):
            offset = Offset(rng.randrange(store.index.end))
            cell = store.index.get(offset)
            # One junk record covers many offsets, and a second flip could undo the first.
            if cell in chosen.values() or len(chosen) == _RECORDS_MAX:
                continue
            if self._is_elsewhere(store, offset):
                chosen[offset] = cell
        for offset, cell in chosen.items():
            place = cell_place(cell)
            name = journal_name(place.serial)
            data = host.disk.read(name, place.position, place.length)
            length = record_bytes(store.parse(cell, memoryview(data))[0].body_bytes)
            position = place.position + rng.randrange(length)
            host.disk.flip(name, position, rng.randrange(8))
            self._flipped.append(_Flipped(host, offset, cell))
            self._world.note(host.name, f"rots at offset {offset}, byte {position} of {name}")
        return bool(chosen)

    def left(self) -> list[str]:
        """Describe the unrepaired damage: corrupt records in use, and offsets marked suspect."""
        self._flipped = [flipped for flipped in self._flipped if not _is_healed(flipped)]
        found = [
            f"{flipped.host.name} at {flipped.offset}"
            for flipped in self._flipped
            if _matters(flipped)
        ]
        for host in self._world.units:
            store = _store(host)
            if store is not None:
                named = [o for o in store.suspicion.named if store.standing.seat_of(o) is not None]
                found += [f"{host.name} is damaged at {offset}" for offset in sorted(named)]
        return found

    async def scrub(self) -> None:
        """Run a scrub on every unit, and wait for those that respond to finish it."""
        if self._driver is None:
            _log, self._driver, _group = self._world.client()
            self._driver.link.cluster = self._world.cluster
        for host in self._world.units:
            if isinstance(host.process, UnitProcess):
                await _scrub(self._driver, host)

    def _is_elsewhere(self, store: Store, offset: Offset) -> bool:
        """Return True if an offset is durable on this unit and on all others of its chain."""
        seat = store.standing.seat_of(offset)
        if seat is None or len(seat.chain) < 2 or not _has(store, offset):
            return False
        for unit in seat.chain:
            other = _store(self._world.units[unit.id - 1])
            if other is None or other.standing.incarnation != unit.incarnation:
                return False
            if not other.standing.serving or not _has(other, offset):
                return False
        return True


def _store(host: Host) -> Store | None:
    process = host.process
    if not isinstance(process, UnitProcess) or not process.serves or host.paused:
        return None
    return process.core.store


def _has(store: Store, offset: Offset) -> bool:
    sound = store.state(offset) in (State.DATA, State.JUNK)
    return sound and store.others_durable and not store.memory.pending(offset)


def _matters(flipped: _Flipped) -> bool:
    """Return True if the unit is in the offset's chain, or is down and so might be.

    A unit that was removed from the chain may rejoin. The rebuild must then find the damage.
    """
    store = _store(flipped.host)
    return store is None or store.standing.seat_of(flipped.offset) is not None


def _is_healed(flipped: _Flipped) -> bool:
    """Return True if the record was replaced, trimmed or lost, or the flip hit only padding."""
    store = _store(flipped.host)
    if store is None:
        return False
    offset, cell = flipped.offset, flipped.cell
    if store.state(offset) in (State.TRIMMED, State.LOST):
        return True
    held = store.index.get(offset)
    if held & ~STATE_MASK != cell & ~STATE_MASK:
        return store.state(offset) is not State.DAMAGED
    if held != cell:
        return False
    place = cell_place(cell)
    data = flipped.host.disk.read(journal_name(place.serial), place.position, place.length)
    try:
        store.parse(cell, memoryview(data))
    except DamagedRecordError:
        return False
    return True


async def _scrub(driver: Driver, host: Host) -> None:
    begun: ScrubIs | None = None
    while isinstance(process := host.process, UnitProcess):
        own = process.identity
        message = Scrub(driver.new_request(), own.unit, own.incarnation, start=begun is None)
        try:
            told = await driver.ask(host.address, message, _ASK_S)
        except UnansweredError:
            return
        if not isinstance(told, ScrubIs):
            return
        if begun is None:
            begun = told
        if not told.running:
            return
        await driver.sleep(0.02)

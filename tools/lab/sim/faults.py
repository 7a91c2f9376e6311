"""What goes wrong in a run: each fault by name, drawn from the seed, undone after a while."""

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

# Faults of machines: processes that die or stop, disks that fail, clocks that go wrong.

Step = Callable[[random.Random], Coroutine[object, object, None]]
"""One fault from its beginning to its end, as its own generator draws it."""


def any_host(world: World, rng: random.Random) -> Host:
    """Return any machine of the cluster."""
    return rng.choice(world.hosts)


class MachineFaults:
    """What goes wrong with one machine, or with all of them."""

    def __init__(self, world: World) -> None:
        self._world = world

    def kinds(self) -> dict[str, Step]:
        """Return each fault by its name."""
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
        """Kill a process; it comes back."""
        host = any_host(self._world, rng)
        host.kill()
        await self._restart(host, rng)

    async def leader_blink(self, rng: random.Random) -> None:
        """Restart a replica faster than any election."""
        host = rng.choice(self._world.replicas)
        host.kill()
        host.start()
        await self._restart(host, rng)

    async def crash_in_disk_operation(self, rng: random.Random) -> None:
        """Kill at one of the next disk operations, perhaps again in the recovery after it."""
        host = any_host(self._world, rng)
        for _ in range(rng.randint(1, 3)):
            _arm(host, rng)
            await asyncio.sleep(rng.uniform(0, 0.5))
            if rng.random() < 0.5 and not host.running:
                self._cut_power(host)
            host.start()
        await self._restart(host, rng)

    async def power_cut(self, rng: random.Random) -> None:
        """A machine loses power."""
        host = any_host(self._world, rng)
        self._cut_power(host)
        await self._restart(host, rng)

    async def power_cut_all(self, rng: random.Random) -> None:
        """The power of every machine is cut at once."""
        for host in self._world.hosts:
            self._cut_power(host)
        await asyncio.gather(*(self._restart(host, rng) for host in self._world.hosts))

    async def kill_then_power_cut(self, rng: random.Random) -> None:
        """A process that was killed comes back, and then its machine loses power."""
        host = any_host(self._world, rng)
        host.kill()
        await self._restart(host, rng)
        await asyncio.sleep(rng.uniform(0, 0.2))
        self._cut_power(host)
        await self._restart(host, rng)

    async def pause(self, rng: random.Random) -> None:
        """Stop a process for a while, as by SIGSTOP."""
        host = any_host(self._world, rng)
        host.pause()
        await asyncio.sleep(rng.choice((0.05, 0.5, 2.0, 5.0)))
        host.resume()

    async def disk_full(self, rng: random.Random) -> None:
        """A disk takes no more bytes for a while."""
        host = any_host(self._world, rng)
        host.excused = True
        host.disk.capacity_bytes = host.disk.used_bytes
        await asyncio.sleep(rng.uniform(0.2, 3))
        host.disk.capacity_bytes = None

    async def failed_sync(self, rng: random.Random) -> None:
        """A sync fails: the process has to end, and what it wrote may be gone."""
        host = any_host(self._world, rng)
        host.excused = True
        host.disk.fail_next_sync()
        await asyncio.sleep(rng.uniform(0, 1))
        host.disk.mend()
        await self._restart(host, rng)

    async def long_absence(self, rng: random.Random) -> None:
        """A unit is away for longer than it takes to be left out of the layout."""
        host = rng.choice(self._world.units)
        host.kill()
        await asyncio.sleep(rng.uniform(1, 6))
        await self._restart(host, rng)

    async def chain_away(self, rng: random.Random) -> None:
        """All units of a chain are away at once, for longer than it takes to miss them."""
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
        """An operator replaces a unit's disk, while all that it holds is elsewhere, too."""
        host = rng.choice(self._world.units)
        if not replaceable(self._world, host):
            return
        self._world.wipe(host)
        await self._restart(host, rng)

    async def restore(self, rng: random.Random) -> None:
        """An old copy of a unit's folder is put back, while all that it held is elsewhere, too.

        Always of the same unit: if two of a chain forget, what both forgot is rightly lost.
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
        """Kill a process between two of the datagrams that it sends."""
        host = any_host(self._world, rng)
        host.crash_after_sends(rng.randint(0, 15))
        await asyncio.sleep(rng.uniform(0.1, 1.5))
        host.crash_after_sends(None)
        await self._restart(host, rng)

    async def slow_disk(self, rng: random.Random) -> None:
        """Every sync of one machine takes long: it is neither dead nor well."""
        host = any_host(self._world, rng)
        slowest = rng.choice((0.05, 0.3, 1.5))
        host.slow_down(dataclasses.replace(self._world.options.latency, sync_s_max=slowest))
        await asyncio.sleep(rng.uniform(0.5, 4))
        host.slow_down(self._world.options.latency)

    async def skewed_clock(self, rng: random.Random) -> None:
        """The clock of one process goes wrong, for as long as it lives."""
        any_host(self._world, rng).set_clock(rng.choice((0.5, 0.8, 0.95, 1.05, 1.3, 2.0)))

    async def frozen_clock(self, rng: random.Random) -> None:
        """The clock of one process stands still, while it goes on with what it is sent."""
        host = any_host(self._world, rng)
        host.set_clock(0.0)
        await asyncio.sleep(rng.uniform(0.1, 5))
        host.set_clock(1.0)

    async def _restart(self, host: Host, rng: random.Random) -> None:
        await asyncio.sleep(_downtime(rng))
        host.start()
        # A crash in its recovery leaves it down once more.
        while not host.running:
            await asyncio.sleep(rng.uniform(0, 1))
            host.start()

    def _cut_power(self, host: Host) -> None:
        """Cut the power of a machine, or only kill its process where a cut may lose entries.

        In sync mode OS an acknowledged entry is in page caches alone. It is promised only while a
        unit of its chain keeps that, so one that serves must be left beside the machine.
        """
        world = self._world
        promised = world.options.sync is SyncMode.ALWAYS or host in world.replicas
        if promised or replaceable(world, host):
            host.cut_power()
        else:
            host.kill()


def _downtime(rng: random.Random) -> float:
    """Return how long something stays down: often too short for anybody to notice."""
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
    """Tell whether every chain of a unit has another one that is there, and stays."""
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


# Faults of the network: ways that are cut, slow, or bring what is old.


class NetworkFaults:
    """What goes wrong between machines."""

    def __init__(self, world: World) -> None:
        self._world = world

    def kinds(self) -> dict[str, Step]:
        """Return each fault by its name."""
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
        """Nothing arrives from one machine at another, but the other way round."""
        network = self._world.network
        one, other = any_host(self._world, rng), any_host(self._world, rng)
        network.block([one.address], [other.address])
        await asyncio.sleep(rng.uniform(0.1, 3))
        network.unblock([one.address], [other.address])

    async def partition(self, rng: random.Random) -> None:
        """The machines fall apart into two sides."""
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
        """One machine reaches nobody, clients included."""
        host = any_host(self._world, rng)
        self._world.network.isolate(host.address)
        await asyncio.sleep(rng.uniform(0.1, 3))
        self._world.network.rejoin(host.address)

    async def weather(self, rng: random.Random) -> None:
        """All ways are bad for a while."""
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
        """Two units cannot reach each other, though both reach everybody else."""
        if len(self._world.units) < 2:
            return
        network = self._world.network
        one, other = rng.sample(self._world.units, 2)
        network.partition([one.address], [other.address])
        await asyncio.sleep(rng.uniform(0.5, 5))
        network.unblock([one.address], [other.address])
        network.unblock([other.address], [one.address])

    async def late(self, rng: random.Random) -> None:
        """Send an old datagram of each kind again, from epochs ago."""
        age = rng.choice((0.0, 1.0, 4.0))
        self._world.network.late(older_than_s=age)

    async def flapping(self, rng: random.Random) -> None:
        """A way between two machines comes and goes, in one direction or in both."""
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
        """Machines are cut off one after the other, and come back in another order."""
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
        """Only the least majority of replicas is reached, and it is another one each time."""
        network, replicas = self._world.network, list(self._world.replicas)
        for _ in range(rng.randint(1, 4)):
            deaf = rng.sample(replicas, (len(replicas) - 1) // 2)
            for host in deaf:
                network.isolate(host.address)
            await asyncio.sleep(rng.uniform(0.05, 1.5))
            for host in deaf:
                network.rejoin(host.address)

    async def stale_side(self, rng: random.Random) -> None:
        """The leader and a client reach the units, but no other replica: they hear nothing new.

        Now and then the leader's clock stands still, so that it does not step down either.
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
"""Where a frame's kind stands: behind magic and version."""


def kind_of_datagram(datagram: bytes) -> int | None:
    """Return the kind of a datagram's first frame; of a sealed one, about how long it is."""
    return datagram[_KIND_AT] if len(datagram) > _KIND_AT else None


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault of a run: the how-manieth it is, when it began, and of which kind."""

    number: int
    at_s: float
    kind: str


class Nemesis:
    """Injects the faults of a run until it is told to heal.

    Every fault draws from a generator of its own, so that one that is left out
    (`Options.only_faults`) takes nothing from those that stay.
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
        """Start injecting."""
        self._world.network.settings = self._world.options.network
        self._world.network.capture(kind_of_datagram, CAPTURE_EACH_MAX)
        self._driver = self._spawn(self._drive())

    async def heal(self) -> None:
        """End every fault and start what is down. The disks stay as the faults left them."""
        for task in self._tasks:
            # To cancel one that has failed would count as having looked at its failure.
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
        """Bits flip on one unit's disk, in records that the others of their chains hold soundly.

        Nothing else goes wrong until that is healed: with the other copies gone as well there
        would be a real loss, and rightly so.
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
    """Wait for faults. Not by `gather`: what one raised is a mistake here, for the loop to tell."""
    if tasks:
        await asyncio.wait(tasks)


# Rot: bits that flip on a unit's disk, and what must have become of them in the end.

_RECORDS_MAX = 5
_TRIES = 40
_ASK_S = 2.0


@dataclass(frozen=True, slots=True)
class _Flipped:
    """One record with a flipped bit. `cell` is what the index held of it."""

    host: Host
    offset: Offset
    cell: int


class Rotten:
    """What was made to rot in a run; at most one copy of an offset at a time."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._flipped: list[_Flipped] = []
        self._driver: Driver | None = None

    def flip(self, host: Host, rng: random.Random) -> bool:
        """Flip a bit in some records of a unit that its chains hold elsewhere, too; False if none.

        Only in what is synced: the rest a power cut may take anyway.
        """
        store = _store(host)
        if store is None or not store.standing.serving or not store.index.end:
            return False
        chosen: dict[Offset, int] = {}
        for _ in range(_TRIES):
            offset = Offset(rng.randrange(store.index.end))
            cell = store.index.get(offset)
            # Junk has one record for many offsets; a second flip could undo the first.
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
        """Return what is bad: records that rot and still count, offsets that a unit suspects."""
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
        """Have every unit look through what it holds; returns when those that answer have."""
        if self._driver is None:
            _log, self._driver, _group = self._world.client()
            self._driver.link.cluster = self._world.cluster
        for host in self._world.units:
            if isinstance(host.process, UnitProcess):
                await _scrub(self._driver, host)

    def _is_elsewhere(self, store: Store, offset: Offset) -> bool:
        """Tell whether an offset is durably here, and at every other unit of its chain."""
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
    """Tell whether the unit stands in the offset's chain, or may: it is down.

    One that was left out may join again; then the rebuild has to find it.
    """
    store = _store(flipped.host)
    return store is None or store.standing.seat_of(flipped.offset) is not None


def _is_healed(flipped: _Flipped) -> bool:
    """Tell whether a record is no longer what counts at its offset, or a flip in its padding."""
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

"""A simulated cluster: the production server and client code on simulated machines.

Every process of a simulation is constructed here. All randomness comes from generators derived from
the seed. Nothing here reads the system's clock or entropy.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from types import ModuleType

from msgspec.structs import replace

from corfu.archiver.process import ArchiverProcess
from corfu.client.appends.fast_path import FastPathBinding
from corfu.client.cluster import Cluster
from corfu.client.heartbeat_runner import HeartbeatRunner
from corfu.client.log_client import LogClient
from corfu.client.process_info import ProcessInfo
from corfu.client.sequencer_time import TOLERANCE_S, SequencerTime
from corfu.client.settings import ClientSettings
from corfu.cluster.layout import Replica, Unit
from corfu.config import LinkSettings
from corfu.fastpath import native
from corfu.journal.format import JournalSettings
from corfu.keys import AccessKey, ClusterKey, Role
from corfu.messages import ProcessName
from corfu.runtime.driver import Driver
from corfu.runtime.endpoint import open_endpoint
from corfu.sequencer.paxos.storage import ExpelledError, OutdatedFolderError, ReplicaIdentity
from corfu.sequencer.process import ReplicaProcess, format_joining, format_replica
from corfu.sequencer.replica import ReplicaCore
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.model import Bootstrap, ReplicaState
from corfu.storage_units.process import UnitProcess, format_unit
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.identity import UnitRemovedError
from corfu.tools.lab.sim.checks.invariants import RuleBroken, reports_violation, unit_without_mark
from corfu.tools.lab.sim.fault.blocked_loops import block_repeatedly
from corfu.tools.lab.sim.machine.cpu import FAST_PATH_SPEEDUP, SimCpu
from corfu.tools.lab.sim.machine.disk import Crashed, SimDisk
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency, SimDiskWorker
from corfu.tools.lab.sim.machine.loop import GROUP, ProcessTasks, VirtualLoop
from corfu.tools.lab.sim.machine.name_server import SimNameServer
from corfu.tools.lab.sim.machine.network import SimDatagrams, SimNetwork
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.operators.placement import draw_locations
from corfu.types import (
    Address,
    ClusterId,
    Incarnation,
    Offset,
    ReplicaId,
    Slot,
    SyncMode,
    UnitId,
)

from .options import RELIABLE_NETWORK, Options

_CLOCK_ERRORS_S = 0.0, 0.3, 5.0, 3600.0, 30 * 86_400.0


class World:
    """The replicas, units, clients and network of one simulation, all derived from one seed."""

    def __init__(self, seed: int, options: Options, loop: VirtualLoop | None = None) -> None:
        """`loop` is that of another world, if the simulation has two clusters."""
        self.seed = seed
        self.options = options
        self.loop = loop or VirtualLoop()
        self.rng = generator("world", seed)
        # Not a method of this class: the Rust cipher holds it where the garbage collector cannot
        # see the reference cycle.
        self.entropy: Callable[[int], bytes] = generator("entropy", seed).randbytes
        """Returns pseudo-random bytes derived from the seed. They never repeat within a run."""
        # Separate generators, so that a seed has the same faults with and without the fast path.
        self._native_rng = generator("lanes", seed)
        self._blocking_rng = generator("blocking", seed)
        self._fan_out_rng = generator("ways", seed)
        self.network = SimNetwork(self.loop, generator("network", seed), RELIABLE_NETWORK)
        self.network.route_bytes_max = options.route_bytes_max
        self.name_server = SimNameServer(self.loop, generator("names", seed))
        self._clock_rng = generator("wall-clocks", seed)
        self._nat_rng = generator("nat", seed)
        self.failure: BaseException | None = None
        self.faults: dict[str, int] = {}
        self.events: list[str] = []
        self.cluster = ClusterId(self.entropy(8))
        self.clusters = {self.cluster: self}
        """This world, and those of the mirrors' targets, which share its event loop."""
        first = None if options.keys == "off" else ClusterKey.new(self.cluster, self.entropy)
        self.cluster_keys: tuple[ClusterKey, ...] = () if first is None else (first,)
        self.clients_key = first if options.keys in ("open", "on") else None
        """Cluster key from which new clients' keys are derived, or None if they get no keys."""
        self.formats_required = options.keys == "on"
        """Whether newly formatted folders require keys."""
        self.key_at: dict[Address, bytes] = {}
        """Key name of each client that has a key, by address."""
        self.log_drivers: list[Driver] = []
        self.host_at: dict[Address, Host] = {}
        self.joining: list[Host] = []
        self.archiver_hosts: list[Host] = []
        self._replica_ids = options.replicas
        self.replicas = [self._replica_host(n) for n in range(1, options.replicas + 1)]
        count = options.chains * options.units_per_chain + options.spares
        self.units = [self._unit_host(n) for n in range(1, count + 1)]
        self.locations = draw_locations(seed, options, count)
        """The machine and zone of each unit; empty if every unit has its own machine."""
        self.checks_timers = True
        """Whether a timer that a core failed to update ends the run. Off when counting work."""
        self.client_addresses: list[Address] = []
        self.tcp_hosts: dict[str, Callable[[], Awaitable[str]]] = {}
        """The function that answers `probe_tcp` for each gateway's host name."""
        self.fastest_replica_clock = 1.0
        self.clock_errors: dict[Address, float] = {}
        """The seconds by which the wall clocks of replicas and clients are ahead, by address."""
        # Rule `one-clock-measures` needs a majority of right clocks during the whole run.
        fewest = min([options.replicas, *options.replica_counts])
        if options.wrong_wall_clocks == "replica" and fewest >= 3:
            # Virtual time starts at 0, so a replica cannot report a clock that is behind.
            wrong = self._clock_rng.choice(self.replicas)
            self.clock_errors[wrong.address] = abs(self._clock_error_s())
        self.on_chosen: Callable[[Slot, bytes, Directory], None] | None = None
        """Hook called for each Paxos slot when the first replica has applied it."""
        self.on_process_change: Callable[[Host], None] = lambda _: None
        """Hook called after a server's process has started, and before it ends."""
        self._directories: dict[Slot, tuple[str, tuple[int, int]]] = {}
        self._format()

    @property
    def hosts(self) -> list[Host]:
        """All machines of the cluster."""
        return [*self.replicas, *self.joining, *self.units, *self.archiver_hosts]

    @property
    def sequencers(self) -> tuple[Address, ...]:
        """The replicas' addresses."""
        return tuple(host.advertised or host.address for host in self.replicas)

    def machine(self, number: int) -> list[Host]:
        """Return the replica and the unit with a number, from 1. Faults of a machine hit both."""
        return [*self.replicas[number - 1 : number], *self.units[number - 1 : number]]

    def machine_addresses(self, number: int) -> list[Address]:
        """Return the addresses of the servers on a machine, for a `PathFault`."""
        return [host.address for host in self.machine(number)]

    def native(self) -> ModuleType | None:
        """Return the Rust module or None at random, so that clusters mix both implementations."""
        if self.options.key_hash_bits < 64:
            return None
        return native() if self._native_rng.random() < self.options.native_share else None

    def disks_intact(self) -> bool:
        """Return True if acknowledged entries are synced and no disk was wiped or restored."""
        wiped = not self.faults.keys().isdisjoint(("wipe", "restore", "lost chain"))
        return self.options.sync is SyncMode.ALWAYS and not wiped

    def note(self, *parts: str) -> None:
        """Add a line to the run's event list and to the trace hash."""
        self.loop.note(*parts)
        self.events.append(f"{self.loop.now:12.6f}  {'  '.join(parts)}")

    def count(self, kind: str) -> None:
        """Count a fault."""
        self.faults[kind] = self.faults.get(kind, 0) + 1

    def fail(self, error: BaseException) -> None:
        """Record the first failure of the run. `check` raises it."""
        if self.failure is None:
            self.failure = error

    def check(self) -> None:
        """Raise the recorded failure as RuleBroken, if there is one."""
        if isinstance(self.failure, RuleBroken):
            raise self.failure
        if self.failure is not None:
            raise RuleBroken(f"{self.failure!r}") from self.failure

    @asynccontextmanager
    async def within(self, limit_s: float, violation: str) -> AsyncIterator[None]:
        """Raise RuleBroken if a block takes too long. A recorded failure is the likely cause."""
        try:
            async with asyncio.timeout(limit_s):
                yield
        except TimeoutError:
            self.check()
            raise RuleBroken(violation) from None

    def trimmed(self, mark: Offset) -> None:
        """Check, after a trim has returned, that all units of the newest epoch have its mark.

        The check is skipped unless every process is running, because otherwise the newest epoch may
        be unknown.
        """
        if not all(host.running for host in self.hosts):
            return
        unit_states = [
            (host.name, host.process.core.store.unit_state)
            for host in self.units
            if isinstance(host.process, UnitProcess) and host.process.serves
        ]
        late = unit_without_mark(mark, (state.active.epoch for state in self.states()), unit_states)
        if late is not None:
            self.fail(RuleBroken(f"trim: {late}"))

    def applied(self, host: Host, slot: Slot, value: bytes, directory: Directory) -> None:
        """Check that all replicas have equal directories at a slot, also after recovery."""
        own = directory.digest, hash(directory.pack())
        if slot not in self._directories and self.on_chosen is not None:
            self.on_chosen(slot, value, directory)
        first, known = self._directories.setdefault(slot, (host.name, own))
        if own != known:
            self.fail(RuleBroken(f"directories of {host.name} and {first} differ at slot {slot}"))

    def start(self) -> None:
        """Start every process."""
        for host in self.hosts:
            host.start()

    @property
    def delay_error_s_max(self) -> float:
        """How early, in true time, a delay may end. Clocks count whole microseconds."""
        if self.options.wrong_wall_clocks != "clients":
            return 2e-6
        # Both clients know the sequencer time only to within a round trip and the tolerance.
        return 2 * (self.options.client.replica_budget_s + TOLERANCE_S)

    def wall_time(self, address: Address) -> float:
        """Return the reading of a machine's wall clock."""
        return self.loop.now + self.clock_errors.get(address, 0.0)

    def link_settings(self) -> LinkSettings:
        """Return the link settings of this run."""
        size = self.options.datagram_bytes_max
        raises = self.options.route_bytes_max > size
        return replace(self.options.link, datagram_bytes_max=size, raises_datagram_size=raises)

    def client_key(self, role: Role) -> AccessKey | None:
        """Return the access key for a new client, or None. Some clients share a key."""
        if self.clients_key is None:
            return None
        return self.clients_key.key(role, 2 + len(self.client_addresses) % 3)

    def client(
        self, *, ordered: bool = False, role: Role = Role.ADMIN
    ) -> tuple[LogClient, Driver, ProcessTasks]:
        """Create an unopened client on a new machine. Also return its driver and process group."""
        group = self.loop.group(f"client{len(self.client_addresses) + 1}")
        log, driver = group.run(self.open_client, ordered, None, role)
        return log, driver, group

    def admin(self) -> tuple[Cluster, ProcessTasks]:
        """Create an admin's cluster connection on a new machine. Also return its process group."""
        group = self.loop.group(f"admin{len(self.client_addresses) + 1}")
        return group.run(self._open_admin), group

    def _open_admin(self) -> Cluster:
        key = None if self.clients_key is None else self.clients_key.first_admin()
        driver = self.open_driver(self.native(), key)

        def learn(cluster: ClusterId) -> None:
            driver.link.cluster = cluster

        return Cluster(driver, ClientSettings(), self.rng, self.sequencers, learn)

    def open_socket(self, key: AccessKey | None) -> SimDatagrams:
        """Open a socket in the calling process, and append its address to `client_addresses`."""
        net, number = divmod(len(self.client_addresses), 250)
        self.client_addresses.append(Address(f"10.0.{3 + net}.{number + 1}", 7000))
        if self._nat_rng.random() < self.options.nat_share:
            self.network.nat.clients.add(self.client_addresses[-1])
        if key is not None:
            self.key_at[self.client_addresses[-1]] = key.name
        return self.network.endpoint(self.client_addresses[-1])

    def open_driver(self, module: ModuleType | None, key: AccessKey | None = None) -> Driver:
        """Open a socket in the calling process, and return its driver."""
        return open_endpoint(
            self.open_socket(key),
            cluster=None,
            settings=self.link_settings(),
            rng=self.rng,
            entropy=self.entropy,
            loop=self.loop,
            on_fatal=self.fail,
            resolver=self.name_server.resolve,
            native=module,
            key=key,
        )

    async def probe_tcp(self, address: Address) -> str | None:
        """Connect to a gateway. Return "", the error, or None if the host is unknown."""
        accept = self.tcp_hosts.get(address.host)
        return None if accept is None else await accept()

    def open_client(
        self,
        ordered: bool,
        heartbeat_runner: HeartbeatRunner | None = None,
        role: Role = Role.ADMIN,
        *,
        python_only: bool = False,
    ) -> tuple[LogClient, Driver]:
        """Create an unopened client in the calling process."""
        module = None if python_only else self.native()
        key = self.client_key(role)
        driver = self.open_driver(module, key)
        self.log_drivers.append(driver)
        process, rng = GROUP.get(), self._blocking_rng
        if process is not None and rng.random() < self.options.blocking_share:
            block_repeatedly(self.loop, process, rng, self.options.seconds)
        settings = replace(
            self.options.client,
            ordered=ordered,
            entry_bytes_target=max(1024, self.options.entry_bytes_target),
            # Treat either all units or none as distant.
            spread_path_s=0.0
            if self._fan_out_rng.random() < self.options.spread_share
            else math.inf,
        )

        def learn(cluster: ClusterId) -> None:
            driver.link.cluster = cluster

        async def stop() -> None:
            driver.stop()

        def wall() -> float:
            # A client that no replica has answered yet can only trust its own clock.
            is_wrong = error_s and clocks and clocks[0].is_measured
            return self.wall_time(driver.address) + (error_s if is_wrong else 0.0)

        clocks: list[SequencerTime] = []
        error_s = self._clock_error_s() if self.options.wrong_wall_clocks == "clients" else 0.0
        name = ProcessName(driver.address.host, "simulated", len(self.log_drivers))
        log = LogClient(
            driver,
            settings,
            rng=self.rng,
            entropy=self.entropy,
            sequencers=self.sequencers,
            on_cluster=learn,
            on_close=stop,
            wall=wall,
            process=ProcessInfo(name=None if role is Role.READER else name),
            compiled=None
            if module is None or driver._fast_path is None
            else FastPathBinding(module, driver, self.link_settings()),
            heartbeat_runner=heartbeat_runner,
            role=Role.ADMIN if key is None else role,
        )
        clocks.append(log.clock)
        return log, driver

    def _clock_error_s(self) -> float:
        return self._clock_rng.choice((-1, 1)) * self._clock_rng.choice(_CLOCK_ERRORS_S)

    def _replica_host(self, number: int) -> Host:
        address = Address(f"10.0.1.{number}", 9700)
        return Host(self, f"replica{number}", address, SimDisk(), self._build_replica)

    def _unit_host(self, number: int) -> Host:
        net = 1 if self.options.shared_hosts else 2
        address = Address(f"10.0.{net}.{number}", 9800)
        return Host(self, f"unit{number}", address, SimDisk(), self._build_unit)

    def _build_replica(
        self, host: Host, datagrams: SimDatagrams, worker: SimDiskWorker
    ) -> ReplicaProcess:
        return ReplicaProcess(
            disk=host.disk,
            worker=worker,
            datagrams=datagrams,
            loop=self.loop,
            rng=self.rng,
            entropy=self.entropy,
            settings=replace(
                self._sequencer_settings(),
                carries=self._fan_out_rng.random() >= self.options.older_share,
            ),
            log=host.on_log,
            on_fatal=host.on_fatal,
            native=self.native(),
            resolver=self.name_server.resolve,
            advertise=host.advertised,
            keys=host.keys,
            wall=lambda: self.wall_time(host.address),
            keeps_dated_files=False,
        )

    def _build_unit(
        self, host: Host, datagrams: SimDatagrams, worker: SimDiskWorker
    ) -> UnitProcess:
        module = self.native()
        if self.options.read_byte_s:
            assert host.group is not None
            datagrams.cpu = SimCpu(
                self.loop,
                host.group,
                byte_s=self.options.read_byte_s / (1 if module is None else FAST_PATH_SPEEDUP),
                servers=self.host_at,
                on_wait=partial(self._check_wait, host),
            )
        location = self.locations.get(UnitId(self.units.index(host) + 1))
        return UnitProcess(
            disk=host.disk,
            worker=worker,
            datagrams=datagrams,
            loop=self.loop,
            rng=self.rng,
            entropy=self.entropy,
            settings=replace(
                self._unit_settings(),
                offers=self._fan_out_rng.random() >= self.options.older_share,
                advertise=host.advertised or self.options.unit.advertise,
                machine=None if location is None else location.machine,
                zone=None if location is None else location.zone,
            ),
            boot_id=f"{host.name}-boot-{host.boot}",
            log=host.on_log,
            on_fatal=host.on_fatal,
            native=module,
            resolver=self.name_server.resolve,
            on_new_incarnation=host.on_new_incarnation,
            keys=host.keys,
        )

    def _check_wait(self, host: Host, seconds: float) -> None:
        """Check rule `bulk-work-yields` for a datagram that waited while its unit served reads."""
        if 0 < self.options.read_stall_s_max < seconds:
            text = f"reads kept {host.name} from its socket for {1000 * seconds:.0f} ms"
            self.fail(RuleBroken(f"liveness: {text}"))

    def wipe(self, host: Host) -> None:
        """Replace a unit's disk with an empty one and format it, as an operator would."""
        host.kill()
        self.note(host.name, "is wiped and formatted")
        host.disk = SimDisk()
        self._format_unit(host, Incarnation(self.entropy(16)))

    def _format_unit(self, host: Host, incarnation: Incarnation) -> None:
        format_unit(
            host.disk,
            cluster=self.cluster,
            unit=UnitId(self.units.index(host) + 1),
            incarnation=incarnation,
            sync=self.options.sync,
            settings=self._unit_settings(),
            required=self.formats_required,
        )

    def join_replica(self, source: ReplicaCore) -> Replica:
        """Format and start a joining replica, initialized with the state of `source`."""
        self._replica_ids += 1
        host = self._replica_host(self._replica_ids)
        group = source.paxos
        incarnation = Incarnation(self.entropy(16))
        identity = ReplicaIdentity(self.cluster, ReplicaId(self._replica_ids), incarnation)
        format_joining(
            host.disk,
            identity,
            group.applied,
            group.state,
            source.directory,
            self._sequencer_settings(),
            required=self.formats_required,
        )
        self.joining.append(host)
        host.start()
        return Replica(identity.replica, incarnation, host.address)

    def promote(self) -> None:
        """Move the admitted replicas from `joining` to `replicas`."""
        for host in list(self.joining):
            process = host.process
            if isinstance(process, ReplicaProcess) and process.core.paxos.admitted:
                self.joining.remove(host)
                self.replicas.append(host)

    def retire(self, host: Host) -> None:
        """Remove a former replica's machine from the cluster."""
        for hosts in (self.replicas, self.joining):
            if host in hosts:
                hosts.remove(host)

    def states(self) -> list[ReplicaState]:
        """Return the applied states of the running replicas."""
        return [
            host.process.core.state
            for host in self.replicas
            if isinstance(host.process, ReplicaProcess)
        ]

    def leaders(self) -> list[Host]:
        """Return the replicas that believe that they are the leader."""
        return [
            host
            for host in self.replicas
            if isinstance(host.process, ReplicaProcess) and host.process.core.leads
        ]

    def _sequencer_settings(self) -> SequencerSettings:
        options = self.options
        return replace(
            options.sequencer,
            idle_archive=options.idle_archive,
            accept_few_archivers=options.accept_few_archivers,
            journal=JournalSettings(file_bytes=options.replica_journal_bytes),
            link=self.link_settings(),
            window_offsets_min=options.window_offsets_min,
            # Use short windows, so that normally rare reservations happen often.
            window_offsets_steady=options.window_offsets_min,
            change_gap_s=options.change_gap_s,
            boot_grace_s=options.boot_grace_s,
            snapshot_slots=options.snapshot_slots,
            member_dead_s=options.member_dead_s
            if options.members or options.transactors or options.queue_workers
            else options.sequencer.member_dead_s,
        )

    def _unit_settings(self) -> UnitSettings:
        return replace(
            self.options.unit,
            journal_file_bytes=self.options.unit_journal_bytes,
            cache_bytes_max=self.options.unit_cache_bytes,
            scrub_rest_s=self.options.scrub_rest_s,
            parallel_persist=self.options.parallel_persist,
            link=self.link_settings(),
            sequencers=self.sequencers,
        )

    def _format(self) -> None:
        """Format every folder, as an operator does before the first start."""
        options = self.options
        units = tuple(
            Unit(UnitId(n), Incarnation(self.entropy(16)), host.advertised or host.address)
            for n, host in enumerate(self.units, 1)
        )
        replicas = tuple(
            Replica(ReplicaId(n), Incarnation(self.entropy(16)), host.advertised or host.address)
            for n, host in enumerate(self.replicas, 1)
        )
        width = options.units_per_chain
        chains = tuple(
            tuple(unit.id for unit in units[first : first + width])
            for first in range(0, options.chains * width, width)
        )
        members = units[: options.chains * width]
        bootstrap = Bootstrap(
            cluster=self.cluster,
            replicas=replicas,
            units=members,
            chains=chains,
            sync=options.sync,
            min_replicas=min(2, width),
        )
        for unit, host in zip(units, self.units, strict=True):
            self._format_unit(host, unit.incarnation)
        for replica, host in zip(replicas, self.replicas, strict=True):
            format_replica(
                host.disk,
                replica=replica.id,
                incarnation=replica.incarnation,
                bootstrap=bootstrap,
                settings=self._sequencer_settings(),
                required=self.formats_required,
            )


Process = UnitProcess | ReplicaProcess | ArchiverProcess


@dataclass(slots=True)
class Host:
    """Simulated server machine, with a persistent disk and at most one process at a time."""

    world: World
    name: str
    address: Address
    disk: SimDisk
    build: Callable[[Host, SimDatagrams, SimDiskWorker], Process]
    boot: int = 1
    process: Process | None = None
    group: ProcessTasks | None = None
    worker: SimDiskWorker | None = None
    datagrams: SimDatagrams | None = None
    may_crash: bool = False
    """Whether an injected fault may legitimately make the process exit."""

    stopping: ProcessTasks | None = None
    """The last process that was asked to stop cleanly."""

    is_removed: bool = False
    """Whether the machine is gone, so that a fault in progress cannot restart it."""

    starts: int = 0
    log: list[str] = field(default_factory=list)
    keys: tuple[ClusterKey, ...] = ()
    """Content of cluster.key for the next process that starts."""

    def __post_init__(self) -> None:
        world = self.world
        world.host_at[self.address] = self
        world.name_server.publish(self.name, self.address.host)
        if world.cluster_keys and (world.clients_key is not None or world.rng.random() < 0.5):
            self.keys = world.cluster_keys

    @property
    def advertised(self) -> Address | None:
        """The server's name and port, in a run with host names."""
        return Address(self.name, self.address.port) if self.world.options.host_names else None

    @property
    def clock(self) -> float:
        """Current time on the process's clock."""
        now = self.world.loop.now
        return (
            now if self.group is None or self.group.clock is None else self.group.clock.local(now)
        )

    @property
    def running(self) -> bool:
        """Whether there is a process, paused or not."""
        return self.process is not None

    @property
    def paused(self) -> bool:
        """Whether the process is paused, as by SIGSTOP."""
        return self.group is not None and self.group.paused

    def _check_timers(self) -> None:
        process = self.process
        if isinstance(process, ReplicaProcess) or (
            isinstance(process, UnitProcess) and process.serves
        ):
            process.core.timers.checked = self.world.checks_timers

    def start(self) -> None:
        """Start the process unless one is running. A crash during recovery counts as a kill."""
        if self.process is not None or self.is_removed:
            return
        world = self.world
        self.starts += 1
        self.group = world.loop.group(f"{self.name}#{self.starts}")
        self.datagrams = world.network.endpoint(self.address)
        self.worker = SimDiskWorker(
            self.disk, world.loop, world.rng, world.options.latency, self._died
        )
        world.note(self.name, "starts")
        try:
            self.process = self.group.run(self.build, self, self.datagrams, self.worker)
            self.group.run(self.process.start)
            self._check_timers()
            if isinstance(self.process, ReplicaProcess):
                self.process.core._learner.watch = partial(world.applied, self)
            world.on_process_change(self)
        except Crashed:
            world.note(self.name, "crashed while it started")
            self.kill()
        except OSError as error:
            if not self.may_crash:
                raise
            world.note(self.name, f"could not start: {error}")
            self.kill()

    def kill(self) -> None:
        """Kill the process, as with SIGKILL. The page cache survives."""
        if self.group is None:
            return
        self.world.note(self.name, "killed")
        self.world.on_process_change(self)
        self.disk.before_operation = None
        if self.worker is not None:
            self.worker.stop()
        if self.datagrams is not None:
            self.datagrams.close()
        self.group.kill()
        self.process = self.group = self.worker = self.datagrams = None
        self.disk.kill()

    async def stop(self) -> None:
        """Stop a replica or a unit cleanly, as with SIGTERM, and wait until it has ended."""
        process, group = self.process, self.group
        if group is None or not isinstance(process, UnitProcess | ReplicaProcess):
            return
        if self.stopping is not group:
            self.stopping = group
            self.world.note(self.name, "stops cleanly")
            group.run(
                self.world.loop.call_soon, lambda: asyncio.ensure_future(self._drain(process))
            )
        while self.group is group:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.005)

    async def _drain(self, process: UnitProcess | ReplicaProcess) -> None:
        try:
            await process.drain()
        except (Crashed, OSError) as error:
            self._died(error)
        else:
            self.world.loop.call_soon(self.kill, context=self.world.network.context)

    def cut_power(self) -> None:
        """Cut the machine's power. Some or all unsynced writes are lost."""
        self.kill()
        self.world.note(self.name, "loses power")
        self.boot += 1
        self.disk.power_cut(self.world.rng)

    def pause(self) -> None:
        """Pause the process, as with SIGSTOP."""
        if self.group is not None and self.worker is not None and not self.paused:
            self.world.note(self.name, "paused")
            self.group.pause()
            self.worker.pause()
            self.world.network.pause(self.address)

    def resume(self) -> None:
        """Resume the process, as with SIGCONT."""
        if self.group is not None and self.worker is not None and self.paused:
            self.world.note(self.name, "resumed")
            self.group.resume()
            self.worker.resume()
            self.world.network.resume(self.address)

    def hang_disk(self) -> None:
        """Make the disk finish no operation until `heal`. The process keeps running."""
        self.world.note(self.name, "disk hangs")
        self.disk.is_hung = True

    def remove_folder(self) -> None:
        """Remove the data folder under the running process, whose open files stay usable."""
        assert self.running
        self.world.note(self.name, "folder is removed")
        self.disk.is_removed = self.may_crash = True

    def heal(self) -> None:
        """End all faults of the machine and its process. Data lost from the disk stays lost."""
        if self.stopping is self.group:
            self.kill()
        self.resume()
        was_hung, self.disk.is_hung = self.disk.is_hung, False
        if was_hung and self.worker is not None:
            self.worker.resume()
        self.disk.before_operation = None
        self.disk.capacity_bytes = None
        self.disk.clear_sync_failures()
        # A process whose folder is removed exits at its next disk check.
        self.may_crash = self.disk.is_removed
        self.set_disk_latency(self.world.options.latency)
        if self.group is not None and self.group.clock is not None:
            self.set_clock(1.0)
        self.crash_after_sends(None)

    def set_disk_latency(self, latency: DiskLatency) -> None:
        """Set the disk's latency until the process ends."""
        if self.worker is not None:
            self.worker.latency = latency

    def set_clock(self, rate: float) -> None:
        """Make the process's clock run at speed `rate` from now on. 0 freezes it."""
        if self.group is not None:
            self.world.note(self.name, f"clock at rate {rate}")
            self.group.set_clock(rate)
            if isinstance(self.process, ReplicaProcess):
                self.world.fastest_replica_clock = max(self.world.fastest_replica_clock, rate)

    def crash_after_sends(self, count: int | None) -> None:
        """Crash the process when it tries to send more than `count` further datagrams.

        None cancels the crash.
        """
        if self.datagrams is not None:
            self.datagrams.limit_sends(count, self._crash_in_send)

    def _crash_in_send(self) -> None:
        self.world.note(self.name, "crashes while it sends")
        if self.worker is not None:
            self.worker.stop()
        self.world.loop.call_soon(self.kill, context=self.world.network.context)

    def on_fatal(self, error: BaseException) -> None:
        """Handle a fatal error of the process. It fails the run unless a fault explains it."""
        self._died(error)

    def _died(self, error: BaseException) -> None:
        self.world.note(self.name, f"dies of {error!r}")
        if isinstance(error, UnitRemovedError) and "lost majority" in self.world.faults:
            self.world.loop.call_soon(self._return_as_spare, context=self.world.network.context)
            return
        if isinstance(error, ExpelledError):
            self.world.retire(self)
        elif isinstance(error, OutdatedFolderError) and "blank_first_replica" in self.world.faults:
            self.world.count("outdated replica stops")
        elif not isinstance(error, Crashed | OSError) or not self.may_crash:
            self.world.fail(error)
        # Kill it later, from outside the process's own context.
        self.world.loop.call_soon(self.kill, context=self.world.network.context)

    def on_new_incarnation(self) -> None:
        """Restart the process after the unit has taken a new incarnation."""
        self.world.note(self.name, "is reborn")
        self.world.loop.call_soon(self._start_again, context=self.world.network.context)

    def _return_as_spare(self) -> None:
        self.world.wipe(self)
        self.start()

    def _start_again(self) -> None:
        self.kill()
        self.start()

    def on_log(self, text: str) -> None:
        """Record a line of the process's log, and check it for protocol violations."""
        self.log.append(f"{self.world.loop.now:.6f} {text}")
        self.world.note(self.name, "log", text)
        if reports_violation(text, disks_intact=self.world.disks_intact()):
            self.world.fail(RuleBroken(f"alarm: {self.name}: {text}"))

"""Disasters in a simulated cluster, and an operator who recovers from them with `corfu recover`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import TypeVar

from msgspec import structs

from corfu.admin.goal_client import set_goal
from corfu.archiver.stores.store import ArchiveStore, FolderStore
from corfu.cluster.goals import Goal, GoalKind
from corfu.errors import UnavailableError, UsageError
from corfu.health.checks import checked
from corfu.health.problems import ProblemCode
from corfu.health.status import ServerSample
from corfu.link import KeyPolicy
from corfu.runtime.endpoint import open_endpoint
from corfu.sequencer.process import ReplicaProcess
from corfu.sequencer.state.archive import config_of
from corfu.sequencer.state.idle_archive import idle_config_of
from corfu.tools.lab.history.options import LostChain
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.link_auditor import RECOVERY_ADDRESS
from corfu.tools.lab.sim.checks.recovery import expect_recovery, newest_state
from corfu.tools.lab.sim.checks.status import cluster_health
from corfu.tools.lab.sim.fault.base import restart_if_running
from corfu.tools.lab.sim.fault.machine_faults import is_redundant, is_serving
from corfu.tools.lab.sim.machine.disk_worker import SimDiskWorker
from corfu.tools.lab.sim.machine.object_store import STORE_URL
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import Host, World
from corfu.tools.recovery.chains import ChainPlan, ChainRecovery
from corfu.tools.recovery.directory import DirectoryHints
from corfu.tools.recovery.replicas import ReplicaPlan, ReplicaRecovery
from corfu.tools.recovery.servers import RecoveryError, Servers
from corfu.tools.recovery.survivor import read_survivor
from corfu.types import GoalId, ReplicaId, SyncMode, UnitId

from .advice import advised_arguments, wait_for_advice

_Result = TypeVar("_Result")
_TIMEOUT_S = 5.0
_POLL_S = 0.1
_NO_HINTS = DirectoryHints()


def with_disasters(options: Options) -> Options:
    """Return the options with a disaster in the middle of the run, and no other operator."""
    return replace(
        options,
        disasters=True,
        replicas=max(3, options.replicas),
        seconds=min(options.seconds, 2.0),
        append_gap_s=max(options.append_gap_s, 0.1),
        read_gap_s=max(options.read_gap_s, 0.2),
        goals=(),
        minority_stops=False,
        streams_first=True,
        keys="on" if options.keys == "on" else "off",
        key_steps=(),
        key_kinds=(),
    )


class RecoveryOperator:
    """Runs the recoveries as the commands do, from a machine with the cluster key."""

    def __init__(self, world: World) -> None:
        self._world = world
        keys = world.cluster_keys
        driver = open_endpoint(
            world.network.endpoint(RECOVERY_ADDRESS),
            cluster=world.cluster,
            settings=world.link_settings(),
            rng=world.rng,
            entropy=world.entropy,
            loop=world.loop,
            on_fatal=world.fail,
            log=world.note,
            key=KeyPolicy(keys, required=True) if keys else None,
        )
        self.servers = Servers(driver, _TIMEOUT_S)

    def folder_of(self, archiver: Host) -> ArchiveStore:
        """Return the folder of a stopped archiver."""
        world = self._world
        latency = world.options.latency
        worker = SimDiskWorker(archiver.disk, world.loop, world.rng, latency, world.fail)
        return FolderStore(archiver.disk, worker)

    def replica_recovery(
        self,
        survivor: Host,
        archives: Sequence[ArchiveStore] = (),
        hints: DirectoryHints = _NO_HINTS,
    ) -> ReplicaRecovery:
        """Return the recovery from a stopped replica."""
        settings = self._world._sequencer_settings()
        settings = structs.replace(settings, window_offsets_steady=128)
        known = read_survivor(survivor.disk, settings)
        return ReplicaRecovery(self.servers, known, archives, hints, settings, self._world.note)

    def chain_recovery(self) -> ChainRecovery:
        """Return the recovery from a power loss."""
        return ChainRecovery(self.servers, self._world.sequencers, self._world.note)

    async def fill_vacancies(self, survivor: Host) -> None:
        """Replace the replicas that the status names with new ones, one after the other."""
        world, process = self._world, survivor.process
        assert isinstance(process, ReplicaProcess)
        cluster, _ = world.admin()
        await cluster.open(world.options.settle_s)
        health = cluster_health(world)
        assert health is not None
        findings = process.core.findings(survivor.clock)
        servers = (ServerSample("", each.address, {}, 0, findings) for each in health.replicas)
        problems = checked(replace(health, servers=tuple(servers))).texts(
            ProblemCode.REPLICA_VACANT
        )
        for (named,) in advised_arguments(problems, "sequencer replace"):
            old = ReplicaId(int(named))
            new = world.join_replica(process.core)
            goal = Goal(GoalId(world.entropy(16)), GoalKind.REPLACE_REPLICA, (), new, old)
            while not (await set_goal(cluster, goal, world.options.settle_s)).accepted:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
            while world.joining or new not in process.core.state.active.replicas:
                await asyncio.sleep(_POLL_S)
                world.promote()
        cluster.close()
        if vacancies := process.core.state.vacancies:
            raise RuleBroken(f"missing-advice: replica {vacancies[0].id} must be replaced")


class Disasters:
    """Causes one disaster while the clients work, and recovers from it.

    Attributes:
        lost_chains: The offsets whose loss a recovery has announced.
    """

    def __init__(self, world: World, object_store: ArchiveStore | None) -> None:
        """`object_store` is the store that the archive is in or may move to, if any."""
        self.lost_chains: list[LostChain] = []
        self._world = world
        self._object_store = object_store
        self._rng = generator("disasters", world.seed)
        options = world.options
        self._has_services = bool(
            options.members or options.gateways or options.archivers or options.has_tables
        )
        """Whether the run's checks allow no loss of entries, cursors or policies."""

    async def run(self) -> None:
        """Return once the cluster has recovered. No other fault may be in progress."""
        world = self._world
        operator = RecoveryOperator(world)
        async with expect_recovery(world, "the cluster has not recovered from the disaster"):
            while not self._is_stable():  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
            may_lose = not (self._has_services or world.options.large_writers)
            if world.options.sync is SyncMode.OS and may_lose:
                await self._cut_power_of_chain(operator)
            else:
                await self._lose_majority(operator)

    def _is_stable(self) -> bool:
        world, state = self._world, newest_state(self._world)
        layout = state.active
        return (
            bool(layout.epoch and layout.open_segment.chains)
            and all(each.active == layout and not each.intent for each in world.states())
            and all(is_serving(world, layout, unit.id) for unit in layout.units)
        )

    async def _with_interruptions(self, command: Callable[[], Awaitable[_Result]]) -> _Result:
        """Run a command until it succeeds. Its first attempts may meet a unit's restart."""
        last = ""
        for attempt in range(10):
            task = asyncio.ensure_future(command())
            if not attempt and self._rng.random() < 0.5:
                await asyncio.wait([task], timeout=self._rng.choice((0.002, 0.02, 0.2, 3.01)))
                restart_if_running(self._rng.choice(self._world.units))
            try:
                return await task
            except (RecoveryError, UnavailableError) as error:
                self._world.note("operator", last := str(error))
                await asyncio.sleep(0.5)
        raise RuleBroken(f"liveness: the recovery keeps failing: {last}")

    async def _lose_majority(self, operator: RecoveryOperator) -> None:
        world, rng = self._world, self._rng
        world.count("lost majority")
        old = list(world.replicas)
        survivor = await self._stop_replicas()
        old.remove(survivor)
        # Rule `one-clock-measures` needs a majority of right clocks, and the survivor is alone.
        world.clock_errors.pop(survivor.address, None)
        # The status needs a replica that runs, and the recovery needs it stopped.
        survivor.start()
        await wait_for_advice(world, "recover replicas", lambda: True)
        survivor.kill()
        for host in world.archiver_hosts:
            host.kill()
        archives = list(map(operator.folder_of, world.archiver_hosts))
        hints = DirectoryHints(is_trimmed=True)
        # The recovery also applies a move that the survivor has only accepted.
        config = config_of(operator.replica_recovery(survivor).survivor.directory)
        if (store := self._object_store) is not None and (
            world.options.object_store or (config and config.store)
        ):
            archives, hints = [store], DirectoryHints(is_trimmed=True, store=STORE_URL)
        # A lease must have ended before its slots get a new owner, as after any real disaster.
        await asyncio.sleep(world.options.member_dead_s if self._has_services else 0)

        async def recover() -> ReplicaPlan:
            recovery = operator.replica_recovery(survivor, archives, hints)
            plan = await recovery.plan()
            return await recovery.carry_out(plan, survivor.disk, plan.view.missing)

        await self._with_interruptions(recover)
        if rng.random() < 0.3:
            survivor.cut_power()
        # The old majority returns, before or after the survivor, and must stop by itself.
        for hosts in rng.sample([old, [survivor], world.units], 3):
            for host in hosts:
                host.resume()
                host.start()
            await asyncio.sleep(rng.choice((0, 0.3, 1.0)))
        while len(world.replicas) > 1:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        await operator.fill_vacancies(survivor)
        for host in world.archiver_hosts:
            host.start()
        await self._resume_archive(survivor)

    async def _resume_archive(self, survivor: Host) -> None:
        process = survivor.process
        assert isinstance(process, ReplicaProcess)
        core = process.core
        while (
            config := config_of(core.directory) or idle_config_of(core.directory)
        ) and config.is_paused:
            async with await self._world.client()[0].open() as log:
                config = structs.replace(
                    config, revision=config.revision and config.revision + 1, is_paused=False
                )
                deadline = log.endpoint.now() + self._world.options.settle_s
                try:
                    await log.archive.configure(config, deadline)
                except UsageError as error:
                    # The run's admin has changed the settings meanwhile.
                    self._world.note("operator", str(error))
            await asyncio.sleep(_POLL_S)

    async def _stop_replicas(self) -> Host:
        """Stop all replicas and perhaps a unit, and return the survivor, which may be behind."""
        world, rng = self._world, self._rng
        survivor, unit = rng.choice(world.replicas), rng.choice(world.units)
        is_dispensable = is_redundant(world, unit)
        if self._has_services:
            survivor = max(world.replicas, key=_applied_slot)
            for host in world.replicas:
                if host is not survivor:
                    host.kill()
            # What it has applied must reach its disk.
            await asyncio.sleep(0.5)
        else:
            survivor.kill()
            if rng.random() < 0.7:
                # The survivor misses epochs, and perhaps the replacement of this unit.
                unit.kill()
                await asyncio.sleep(rng.choice((0, 2.5)))
                unit.start()
            await asyncio.sleep(rng.choice((0, 0.02, 0.5, 2.0)))
        for host in world.replicas:
            if host is survivor or rng.random() < 0.5:
                host.kill()
            else:
                host.pause()
        if is_dispensable and rng.random() < 0.4:
            unit.kill()
        return survivor

    async def _cut_power_of_chain(self, operator: RecoveryOperator) -> None:
        world, rng, since = self._world, self._rng, self._world.loop.now
        world.count("chain without power")
        chain = rng.choice(newest_state(world).active.open_segment.chains)
        hosts = world.hosts if rng.random() < 0.3 else [world.units[id_ - 1] for id_ in chain]
        for host in hosts:
            if rng.random() < 0.3:
                for name in host.disk.names():
                    host.disk.sync(name)
        await asyncio.sleep(rng.choice((0, 0.3)))
        for host in hosts:
            host.cut_power()
            host.start()
        # An operator who knows of the power loss may follow the runbook without the status.
        if rng.choice((False, True)):
            await wait_for_advice(world, "recover chains", lambda: _is_down(world, chain))

        async def recover() -> ChainPlan:
            recovery = operator.chain_recovery()
            plan = await recovery.plan()
            self.lost_chains += [
                LostChain(run.start, run.end, run.step, run.start % run.step, since)
                for run in plan.lost
            ]
            if plan.resuming:
                await recovery.carry_out(plan, plan.holders)
            return plan

        await self._with_interruptions(recover)


def _is_down(world: World, chain: tuple[UnitId, ...]) -> bool:
    layout = newest_state(world).active
    is_listed = any(chain in segment.chains for segment in layout.segments)
    return is_listed and not any(is_serving(world, layout, id_) for id_ in chain)


def _applied_slot(replica: Host) -> int:
    process = replica.process
    return process.core.paxos.applied if isinstance(process, ReplicaProcess) else 0

"""Injects faults into a local cluster by signalling its processes and wiping their folders.

Killed processes are restarted and wiped units are formatted. The cluster must do all other recovery
by itself.
"""

from __future__ import annotations

import asyncio
import random
import signal
import time
from collections.abc import Iterable

from corfu.tools.cli.common.connections import ask_health
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.tools.cli.local.processes import GATEWAY_ROLES, Process, exit_text, last_line
from corfu.tools.lab.children import run_module
from corfu.tools.lab.workload.clients import GROUP
from corfu.tools.lab.workload.load import Load
from corfu.tools.lab.workload.members import GroupAdminClient
from corfu.tools.lab.workload.process import WorkloadProcess
from corfu.tools.lab.workload.storm import storm
from corfu.types import UnitId

from .plan import ARCHIVER_KINDS, GATEWAY_KINDS, RESIZING_KINDS, Cycle, FaultKind
from .victims import Victims, missing_redundancy

STALE_STATUS_S = 1.5
"""Time after a process resumes during which the cluster's status of it may be stale."""

CLUSTER_DOWN_S_MAX = 1.0

STORM_READERS = 100

_STATUS_S = 5.0
_POLL_S = 0.25
_RESIZING_S_MAX = 600.0


class FaultInjector:
    """Injects the server faults of one run, one at a time."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._down: set[UnitId] = set()
        self._touched: dict[UnitId, float] = {}
        self.at = 0.0
        """Time at which the latest fault hit its first process."""

    @property
    def recently_hit(self) -> frozenset[UnitId]:
        """Units that are down, or were hit so recently that the cluster may not have noticed."""
        now = time.monotonic()
        recent = {id_ for id_, at in self._touched.items() if now - at < STALE_STATUS_S}
        return frozenset(self._down | recent)

    async def inject(self, cycle: Cycle, victims: Victims) -> None:
        """Inject a fault and undo it. On return, every process is running.

        Raises:
            CommandError: A process failed to restart or to stop on SIGTERM, or a storm of readers
                was not served or got a unit dropped.
        """
        self._down.update(self._hit(victims, cycle.kind))
        self.at = time.monotonic()
        try:
            await self._execute(cycle, victims)
        finally:
            now = time.monotonic()
            self._touched.update(dict.fromkeys(self._down, now))
            self._down.clear()

    def _hit(self, victims: Victims, kind: FaultKind) -> Iterable[UnitId]:
        if kind is FaultKind.KILL_CLUSTER:
            return map(UnitId, self._cluster.shape.unit_addresses())
        return victims.units if victims.spare is None else (*victims.units, victims.spare)

    async def _execute(self, cycle: Cycle, victims: Victims) -> None:
        targets = self._targets(cycle, victims)
        match cycle.kind:
            case FaultKind.KILL_CLUSTER:
                await self._kill_and_restart(targets, min(cycle.seconds, CLUSTER_DOWN_S_MAX))
            case FaultKind.WIPE:
                await self._wipe(targets[0], cycle.seconds)
            case FaultKind.WIPE_TWICE:
                await self._wipe_twice(targets[0], targets[1], cycle.seconds)
            case FaultKind.READER_STORM:
                await self._reader_storm(cycle.seconds)
            case FaultKind.REPLACE:
                assert victims.spare is not None
                await replace_unit(self._cluster.cluster, victims.units[0], victims.spare)
            case FaultKind.MAINTENANCE:
                cluster, unit = self._cluster.cluster, str(victims.units[0])
                await _command(cluster, "maintenance", "start", unit)
                await self._kill_and_restart(targets, cycle.seconds)
                await _command(cluster, "maintenance", "end", unit)
            case kind if kind in RESIZING_KINDS:
                await self._resize_and_kill(cycle, victims, targets[0])
            case kind if kind.startswith("stop-"):
                await self._stop(targets, cycle.seconds)
            case kind if kind.startswith("restart-"):
                await self._restart_gracefully(targets, cycle.seconds)
            case _:
                await self._kill_and_restart(targets, cycle.seconds)

    def _targets(self, cycle: Cycle, victims: Victims) -> list[Process]:
        processes = self._cluster.processes
        if cycle.kind is FaultKind.KILL_CLUSTER:
            return list(processes)
        if cycle.kind in GATEWAY_KINDS | ARCHIVER_KINDS:
            roles = GATEWAY_ROLES if cycle.kind in GATEWAY_KINDS else ("archiver",)
            groups = ([each for each in processes if each.program.role == role] for role in roles)
            return [group[int(cycle.draw * len(group))] for group in groups if group]
        found: list[Process] = []
        if victims.replica is not None:
            found.append(self._cluster.process("sequencer", victims.replica))
        found += [self._cluster.process("storage", id_) for id_ in victims.units]
        if victims.spare is not None:
            found.append(self._cluster.process("storage", victims.spare))
        return found

    async def _kill_and_restart(self, processes: list[Process], down_s: float) -> None:
        await asyncio.gather(*(process.kill() for process in processes))
        await self._restart(processes, down_s)

    async def _restart(self, processes: list[Process], down_s: float) -> None:
        await asyncio.sleep(down_s)
        # A gateway exits if it finds no cluster at startup, so gateways start last.
        gateways = [each for each in processes if each.program.role in GATEWAY_ROLES]
        for group in ([each for each in processes if each not in gateways], gateways):
            await asyncio.gather(*map(self._cluster.restart, group))

    async def _stop(self, processes: list[Process], stopped_s: float) -> None:
        for process in processes:
            process.pause()
        try:
            await asyncio.sleep(stopped_s)
        finally:
            for process in processes:
                process.resume()

    async def _resize_and_kill(self, cycle: Cycle, victims: Victims, leader: Process) -> None:
        resizing = asyncio.create_task(self._resize(cycle.kind, victims))
        try:
            await asyncio.sleep(cycle.seconds)
            await self._kill_and_restart([leader], 0.0)
            await asyncio.wait_for(resizing, _RESIZING_S_MAX)
        except TimeoutError:
            raise CommandError(f"not done after {_RESIZING_S_MAX:.0f} s", Status.NO) from None
        finally:
            resizing.cancel()
            await asyncio.wait([resizing])

    async def _resize(self, kind: FaultKind, victims: Victims) -> None:
        """Shrink the cluster as an operator would, and return it to its shape."""
        cluster, shape = self._cluster.cluster, self._cluster.shape
        if kind is FaultKind.CHANGE_COPIES:
            await _command(cluster, "chain", "copies", str(shape.replicas - 1))
            await self._wait_for_spares(shape.chains, shape.replicas - 1)
            await _command(cluster, "chain", "copies", str(shape.replicas))
            return
        units = [str(id_) for id_ in victims.units]
        await _command(cluster, "chain", "retire", units[0], "--move")
        for unit in units:
            await _command(cluster, "unit", "drain", unit, "--undo")
        await self._wait_for_spares(shape.chains - 1, shape.replicas)
        await _command(cluster, "chain", "add", *units)

    async def _wait_for_spares(self, chains: int, copies: int) -> None:
        """Wait until the units that have left the layout have rejoined as spares."""
        units = self._cluster.shape.units
        while True:
            health = await ask_health(self._cluster.cluster, _STATUS_S)
            if missing_redundancy(health, units=units, chains=chains, replicas=copies) is None:
                return
            await asyncio.sleep(_POLL_S)

    async def _reader_storm(self, seconds: float) -> None:
        cluster = self._cluster.cluster
        before = (await ask_health(cluster, _STATUS_S)).best.layout.units
        async with storm(STORM_READERS, {"CORFU_CLUSTER": cluster}) as readers:
            self.at = time.monotonic()
            readers.start()
            await asyncio.sleep(seconds)
            if not any(await readers.records()):
                raise CommandError("no reader was served", Status.NO)
        after = (await ask_health(cluster, _STATUS_S)).best.layout.units
        if dropped := [str(unit.id) for unit in before if unit not in after]:
            raise CommandError(f"load alone got units dropped: {', '.join(dropped)}", Status.NO)

    async def _wipe(self, process: Process, down_s: float) -> Process:
        """Kill a unit, format its folder, restart it, and return the new process."""
        await process.kill()
        await self._cluster.reformat(process)
        await asyncio.sleep(down_s)
        return await self._cluster.restart(process)

    async def _wipe_twice(self, leader: Process, unit: Process, down_s: float) -> None:
        again = await self._wipe(unit, 0.0)
        # This leader is about to discover the new incarnation. The next leader finds another.
        await leader.kill()
        await self._wipe(again, 0.0)
        await self._restart([leader], down_s)

    async def _restart_gracefully(self, processes: list[Process], down_s: float) -> None:
        statuses = await asyncio.gather(*(process.terminate() for process in processes))
        for process, status in zip(processes, statuses, strict=True):
            if status != 0:
                raise CommandError(
                    f"{process.program.name} received SIGTERM and {exit_text(status)}: "
                    f"{last_line(process.output())}",
                    Status.NO,
                )
        await self._restart(processes, down_s)


async def inject_group_fault(cycle: Cycle, load: Load, admin: GroupAdminClient) -> None:
    """Inject a fault of `GROUP_KINDS` and undo it.

    Raises:
        CommandError: A member exited unexpectedly, or failed to start or stop.
        UnavailableError: No leader answered the reset.
    """
    load.require_all()
    member = load.members[int(cycle.draw * len(load.members))]
    if cycle.kind is FaultKind.RESET_GROUP:
        await admin.reset(GROUP, random.Random(cycle.draw))  # noqa: S311
    elif cycle.kind is FaultKind.STOP_MEMBER:
        await _pause(member, cycle.seconds, load)
    else:
        kills = cycle.kind is FaultKind.KILL_MEMBER
        await load.end_member(member, signal.SIGKILL if kills else signal.SIGTERM)
        await asyncio.sleep(cycle.seconds)
        await load.start_members()


async def inject_bank_fault(cycle: Cycle, load: Load) -> None:
    """Inject a fault of `BANK_KINDS` and undo it.

    Raises:
        CommandError: A client exited unexpectedly, or failed to start.
    """
    load.require_all()
    number = int(cycle.draw * len(load.bank_processes))
    if cycle.kind is FaultKind.STOP_CLIENT:
        await _pause(load.bank_processes[number], cycle.seconds, load)
    else:
        await load.replace_bank_process(number, cycle.seconds)


async def _pause(client: WorkloadProcess, seconds: float, load: Load) -> None:
    client.process.send_signal(signal.SIGSTOP)
    await asyncio.sleep(seconds)
    load.require_all()
    client.process.send_signal(signal.SIGCONT)


async def replace_unit(cluster: str, old: UnitId, new: UnitId) -> None:
    """Replace unit `old` with the spare `new`, as an operator would. `old` becomes a spare.

    Raises:
        CommandError: The command failed.
    """
    await _command(cluster, "unit", "replace", str(old), str(new))
    # A replaced unit stays drained until the operator undoes the goal.
    await _command(cluster, "unit", "replace", str(old), str(new), "--undo")


async def _command(cluster: str, *arguments: str) -> None:
    environment = {"CORFU_CLUSTER": cluster}
    async with run_module("corfu.tools.cli.main", *arguments, environment=environment) as child:
        await child.process.communicate()
        if child.process.returncode != 0:
            raise CommandError(f"corfu {' '.join(arguments)}: {child.last_error()}", Status.NO)


_TEXTS = {
    FaultKind.KILL_LEADER: "kill -9 leader {replica} {down}",
    FaultKind.KILL_REPLICA: "kill -9 replica {replica} {down}",
    FaultKind.KILL_HEAD: "kill -9 {place} unit {units} {down}",
    FaultKind.KILL_MIDDLE: "kill -9 {place} unit {units} {down}",
    FaultKind.KILL_TAIL: "kill -9 {place} unit {units} {down}",
    FaultKind.KILL_SPARE: "kill -9 spare unit {spare} {down}",
    FaultKind.KILL_CLUSTER: "kill -9 the whole cluster",
    FaultKind.KILL_TWO: "kill -9 units {units} of one chain {down}",
    FaultKind.STOP_LEADER: "SIGSTOP leader {replica} {down}",
    FaultKind.STOP_REPLICA: "SIGSTOP replica {replica} {down}",
    FaultKind.STOP_HEAD: "SIGSTOP {place} unit {units} {down}",
    FaultKind.STOP_MIDDLE: "SIGSTOP {place} unit {units} {down}",
    FaultKind.STOP_TAIL: "SIGSTOP {place} unit {units} {down}",
    FaultKind.WIPE: "wipe {place} unit {units}, back {after}",
    FaultKind.WIPE_TWICE: "wipe {place} unit {units}, kill -9 leader {replica} {down}, wipe again",
    FaultKind.LEADER_AND_UNIT: "kill -9 leader {replica} and {place} unit {units} {down}",
    FaultKind.LONG_ABSENCE: "kill -9 {place} unit {units} {down}",
    FaultKind.RESTART_REPLICA: "SIGTERM replica {replica} {down}",
    FaultKind.RESTART_UNIT: "SIGTERM {place} unit {units} {down}",
    FaultKind.RESTART_LEADER: "SIGTERM leader {replica} {down}",
    FaultKind.RESTART_MACHINE: "SIGTERM leader {replica} and {place} unit {units} {down}",
    FaultKind.MAINTENANCE: "kill -9 {place} unit {units} in maintenance {down}",
    FaultKind.REPLACE: "replace {place} unit {units} by unit {spare}",
    FaultKind.CHANGE_COPIES: "remove and add a copy, kill -9 leader {replica} {after}",
    FaultKind.RETIRE_CHAIN: "retire and add units {units}, kill -9 leader {replica} {after}",
    FaultKind.READER_STORM: f"{STORM_READERS} readers scan the log {{down}}",
    FaultKind.KILL_MEMBER: "kill -9 a member, a new one {after}",
    FaultKind.STOP_MEMBER: "SIGSTOP a member {down}",
    FaultKind.RESTART_MEMBER: "SIGTERM a member, a new one {after}",
    FaultKind.RESET_GROUP: "reset the group",
    FaultKind.KILL_CLIENT: "kill -9 clients of the bank, new ones {after}",
    FaultKind.STOP_CLIENT: "SIGSTOP clients of the bank {down}",
    FaultKind.KILL_GATEWAY: "kill -9 a gateway of each protocol {down}",
    FaultKind.STOP_GATEWAY: "SIGSTOP a gateway of each protocol {down}",
    FaultKind.RESTART_GATEWAY: "SIGTERM a gateway of each protocol {down}",
    FaultKind.KILL_ARCHIVER: "kill -9 an archiver {down}",
    FaultKind.STOP_ARCHIVER: "SIGSTOP an archiver {down}",
    FaultKind.RESTART_ARCHIVER: "SIGTERM an archiver {down}",
}


def describe(cycle: Cycle, victims: Victims) -> str:
    """Return a one-line description of a fault."""
    return _TEXTS[cycle.kind].format(
        replica=victims.replica,
        place=victims.place,
        units=" and ".join(map(str, victims.units)),
        spare=victims.spare,
        down=f"for {cycle.seconds:.1f} s",
        after=f"after {cycle.seconds:.1f} s",
    )

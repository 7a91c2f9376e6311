"""One nemesis run: applies load, injects each fault, waits for recovery and checks the history."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeVar

import corfu
from corfu.cluster.addresses import parse_addresses
from corfu.errors import CorfuError, UnavailableError
from corfu.health.checks import assess
from corfu.health.status import ClusterStatus
from corfu.tools.cli.common.connections import ask_replicas, connect_admin
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.tools.lab.history.operations import FinalLog, Operation
from corfu.tools.lab.history.own_entries import with_own_entries
from corfu.tools.lab.workload.bank import audit_bank
from corfu.tools.lab.workload.clients import GROUP
from corfu.tools.lab.workload.final_log import FinalLogError, compare_units, read_final_log
from corfu.tools.lab.workload.load import Clients, Load
from corfu.tools.lab.workload.members import GroupAdminClient
from corfu.tools.lab.workload.recorder import Recorder

from .delays import measure_delays
from .injector import FaultInjector, describe, inject_bank_fault, inject_group_fault
from .plan import BANK_KINDS, GROUP_KINDS, Cycle, FaultKind, draw_cycles
from .report import (
    FaultResult,
    NemesisReport,
    Totals,
    check_history,
    count,
    cycle_line,
    exceeded_limits,
)
from .services import ArchiveAdmin, GatewayLoad, add_servers
from .victims import ClusterSnapshot, Victims, conflicts, missing_redundancy, victims

T = TypeVar("T")

FIRST_APPENDS_S_MAX = 30.0
APPENDS_S_MAX = 60.0
"""Time limit for appends to resume after a fault was undone."""

REDUNDANCY_S_MAX = 180.0
"""Time limit for full redundancy. Segments merge at least 10 s after the last change."""

END_S_MAX = 60.0
"""Time limit for clients to exit. One client operation takes at most 30 s."""

FINAL_READ_S_MAX = 300.0
STATUS_S = 0.5
POLL_S = 0.25


class ViolationError(Exception):
    """The cluster violated a rule or did not recover, which ends the run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOptions:
    """Faults, load and limits of one run.

    Attributes:
        seed: Seed of the faults and of the clients.
        kinds: Kinds of fault to draw from.
        cycles: Maximum number of faults, if any.
        minutes: Time after which no further fault is injected, if any.
        clients: The native clients.
        protocols: Protocols whose gateways and clients also run.
        archive: Whether the archive is on.
        leader_s: Limit on the time for appends to resume after the loss of a leader.
        unit_s: Limit on the time for appends to resume after the loss of a storage unit.
    """

    seed: int
    kinds: tuple[FaultKind, ...]
    cycles: int | None
    minutes: float | None
    clients: Clients
    protocols: tuple[str, ...]
    archive: bool
    leader_s: float | None
    unit_s: float | None


@dataclass(slots=True)
class _ActiveFault:
    """An injected fault whose effect is still being measured.

    Append samples before index `first_sample` completed before the fault.
    """

    cycle: Cycle
    text: str
    clock: str
    at: float
    first_sample: int
    redundancy_s: float | None = None


class NemesisRun:
    """One nemesis run. It starts and stops the given cluster."""

    def __init__(
        self, cluster: LocalCluster, options: RunOptions, echo: Callable[[str], None]
    ) -> None:
        self.faults: list[FaultResult] = []
        self.violations: list[str] = []
        self.totals: Totals | None = None
        self.history: list[Operation] = []
        self.final: FinalLog | None = None
        self._cluster = cluster
        self._options = options
        self._echo = echo
        self._load = Load(cluster.folder, cluster.cluster, options.seed, options.clients)
        self._gateways = GatewayLoad(cluster, options.protocols)
        self._admin: GroupAdminClient | None = None
        self._archive: ArchiveAdmin | None = None
        self._evicted_below: int | None = None
        self._injector = FaultInjector(cluster)
        self._hits: list[_ActiveFault] = []

    async def run(self) -> None:
        """Execute the run and collect its `violations`. All processes are stopped on return."""
        opened = AsyncExitStack()
        try:
            await self._start(opened)
            await self._collect(self._inject_all())
            self.violations += await self._gateways.finish()
            self.violations += await self._load.end(END_S_MAX)
            self._measure()
            if not self.violations:
                await self._collect(self._wait_for_group())
            self.violations += await self._load.end_members(END_S_MAX)
            await self._check_final_log()
        finally:
            await self._gateways.kill()
            await self._load.kill()
            await self._cluster.stop()
            await opened.aclose()

    def report(self, seconds: float) -> NemesisReport:
        """Return the report of the finished run, which took `seconds`."""
        options = self._options
        return NemesisReport(
            seed=options.seed,
            cycles=options.cycles or len(self.faults),
            seconds=seconds,
            faults=tuple(self.faults),
            totals=self.totals,
            violations=(
                *self.violations,
                *exceeded_limits(self.faults, leader_s=options.leader_s, unit_s=options.unit_s),
            ),
            kept=None,
            gateways=self._gateways.totals(),
            evicted_below=self._evicted_below,
        )

    async def _start(self, opened: AsyncExitStack) -> None:
        options = self._options
        add_servers(self._cluster, options.protocols, archive=options.archive)
        await self._cluster.start()
        await self._cluster.serving()
        log = await opened.enter_async_context(corfu.connect(self._cluster.cluster))
        if options.clients.members:
            self._admin = GroupAdminClient(log, Recorder(time.monotonic, self.history.append))
        if options.archive:
            self._archive = ArchiveAdmin(log)
            await self._archive.turn_on()
        await self._gateways.start()
        await self._load.start()

    async def _collect(self, step: Awaitable[None]) -> None:
        """Run a step, and keep its violation."""
        try:
            await step
        except ViolationError as found:
            self.violations.append(str(found))

    async def _inject_all(self) -> None:
        """Inject every fault, then wait until everything has recovered.

        Raises:
            ViolationError: Something did not recover, or a process exited unexpectedly.
        """
        options = self._options
        await self._wait_for_appends(0.0, FIRST_APPENDS_S_MAX)
        await self._wait_for_consumers()
        began = time.monotonic()
        for cycle in itertools.islice(draw_cycles(options.seed, options.kinds), options.cycles):
            await self._run_cycle(cycle)
            if options.minutes is not None and time.monotonic() - began >= options.minutes * 60:
                break
        await self._wait_for_redundancy()
        await self._wait_for_consumers()
        if self._archive is not None:
            await _wait(self._archive.evicted(), "the units had not evicted the log")

    async def _run_cycle(self, cycle: Cycle) -> None:
        chosen = await self._victims(cycle)
        hit = _ActiveFault(
            cycle,
            describe(cycle, chosen),
            time.strftime("%H:%M:%S"),
            time.monotonic(),
            len(self._load.samples),
        )
        self._hits.append(hit)
        try:
            await self._inject(hit, chosen)
        except (CommandError, UnavailableError) as error:
            raise ViolationError(f"cycle {cycle.number}, {hit.text}: {error}") from error
        await self._wait_for_appends(hit.at, APPENDS_S_MAX)
        if not cycle.overlap:
            await self._wait_for_redundancy()
            hit.redundancy_s = time.monotonic() - hit.at
            await self._wait_for_consumers()
        self._echo(cycle_line(self._result(hit, time.monotonic()), self._options.cycles))

    async def _inject(self, hit: _ActiveFault, chosen: Victims) -> None:
        if hit.cycle.kind in GROUP_KINDS:
            assert self._admin is not None
            await inject_group_fault(hit.cycle, self._load, self._admin)
            return
        if hit.cycle.kind in BANK_KINDS:
            await inject_bank_fault(hit.cycle, self._load)
            return
        try:
            await self._injector.inject(hit.cycle, chosen)
        finally:
            hit.at = self._injector.at

    async def _wait_for_group(self) -> None:
        """Wait until the consumer group, if any, has processed everything now in the log."""
        if self._admin is not None:
            await _wait(self._admin.caught_up(GROUP), "the group had not caught up")

    async def _wait_for_consumers(self) -> None:
        """Wait for the group, and until each protocol has delivered a new record."""
        await self._wait_for_group()
        for client in self._gateways.clients:
            await _wait(
                self._gateways.progressed(client),
                f"{client.name}: no new record was acknowledged and consumed",
            )

    async def _victims(self, cycle: Cycle) -> Victims:
        """Wait until the cycle's fault can be injected safely, and choose its victims."""
        failure = f"{cycle.kind} could not be injected safely within"
        found = await self._poll(partial(victims, cycle.kind), failure)
        return found[int(cycle.draw * len(found))]

    async def _wait_for_appends(self, since: float, budget_s: float) -> None:
        await _wait(self._load.resumed(since), "a client's appends had not resumed", budget_s)

    async def _wait_for_redundancy(self) -> None:
        await self._poll(lambda now: now.fully_redundant, "redundancy was not full after")

    async def _poll(self, find: Callable[[ClusterSnapshot], T], failure: str) -> T:
        """Poll the cluster's status until `find` returns a true value, and return that."""
        deadline = time.monotonic() + REDUNDANCY_S_MAX
        while time.monotonic() < deadline:
            now = await self._snapshot()
            if now is not None and (found := find(now)):
                return found
            await asyncio.sleep(POLL_S)
        health = await self._health()
        missing = "no replica answers" if health is None else self._missing_redundancy(health)
        raise ViolationError(
            f"{failure} {REDUNDANCY_S_MAX:.0f} s: {missing or 'redundancy is full'}"
        )

    async def _snapshot(self) -> ClusterSnapshot | None:
        """Poll the cluster's status. Return None if no replica answers.

        Raises:
            ViolationError: A process has exited, or the status shows a conflict or lost entries.
        """
        health = await self._health()
        for process in self._cluster.deaths():
            raise ViolationError(process.describe_exit())
        if health is None:
            return None
        for conflict in conflicts(health):
            raise ViolationError(conflict)
        recently_hit = self._injector.recently_hit
        fully_redundant = not recently_hit and self._missing_redundancy(health) is None
        return ClusterSnapshot(health, recently_hit, fully_redundant)

    async def _health(self) -> ClusterStatus | None:
        asked = parse_addresses(self._cluster.cluster)
        answers = await ask_replicas(asked, STATUS_S)
        return assess(asked, answers) if answers else None

    def _missing_redundancy(self, health: ClusterStatus) -> str | None:
        shape = self._cluster.shape
        return missing_redundancy(
            health, units=shape.units, chains=shape.chains, replicas=shape.replicas
        )

    def _result(self, hit: _ActiveFault, until: float) -> FaultResult:
        """Return a fault with the append delays that it caused up to `until`."""
        samples = self._load.samples[hit.first_sample :]
        measured = measure_delays(samples, hit.at, until)
        return FaultResult(
            hit.cycle.number, hit.cycle.kind, hit.text, hit.clock, measured, hit.redundancy_s
        )

    def _measure(self) -> None:
        """Measure every fault again, because appends that it delayed may have completed since."""
        nexts = [hit.at for hit in self._hits[1:]]
        ends = [*nexts, time.monotonic()]
        # If no fault was injected, `ends` has one element too many.
        self.faults = [
            self._result(hit, until) for hit, until in zip(self._hits, ends, strict=False)
        ]

    async def _check_final_log(self) -> None:
        """Read the whole log, compare it with all units, and check the history."""
        self.history = sorted([*self.history, *self._load.history()], key=lambda each: each.invoked)
        try:
            async with asyncio.timeout(FINAL_READ_S_MAX):
                self.final = await self._read()
        except TimeoutError:
            self.violations.append(f"the log was not read in {FINAL_READ_S_MAX:.0f} s")
        except (CorfuError, FinalLogError) as error:
            self.violations.append(f"reading the whole log: {error}")
        if self.final is not None:
            options = self._options
            if options.protocols or (options.archive and options.clients.bank_clients):
                self.history, self.final = with_own_entries(self.history, self.final)
            self.totals = count(self.history, self.final)
            self.violations += await asyncio.to_thread(check_history, self.history, self.final)

    async def _read(self) -> FinalLog:
        if self._archive is not None:
            await self._archive.stop_evicting()
        async with corfu.connect(self._cluster.cluster) as log:
            if self._load.bank_processes:
                recorder = Recorder(time.monotonic, self.history.append)
                self.violations += await audit_bank(log, recorder, "")
            final = await read_final_log(log)
        if self._archive is not None:
            self._evicted_below = await self._archive.trim_mark()
        # Compare the units only if there is no violation, which implies full redundancy.
        if not self.violations:
            self.final = final
            health = await self._health()
            if health is None:
                raise FinalLogError("no replica answers")
            layout = health.best.layout
            async with connect_admin(
                parse_addresses(self._cluster.cluster), layout.cluster
            ) as asker:
                on_units = max(final.trimmed_below, self._evicted_below or 0)
                await compare_units(asker.driver, layout, replace(final, trimmed_below=on_units))
        return final


async def _wait(
    recovery: Awaitable[object], failure: str, budget_s: float = REDUNDANCY_S_MAX
) -> None:
    """Wait for a recovery. Raise ViolationError if it takes too long, or if a client exits."""
    try:
        await asyncio.wait_for(recovery, budget_s)
    except TimeoutError:
        raise ViolationError(f"{failure} after {budget_s:.0f} s") from None
    except (CommandError, UnavailableError) as error:
        raise ViolationError(str(error)) from error

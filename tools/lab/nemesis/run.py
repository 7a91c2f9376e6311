"""One nemesis run: applies load, injects each fault, waits for recovery and checks the history."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass

import corfu
from corfu.addresses import parse_addresses
from corfu.errors import CorfuError, UnavailableError
from corfu.health import Health, assess
from corfu.tools.cli.admin_client import ask_replicas, connect_admin
from corfu.tools.cli.failure import CommandError
from corfu.tools.cli.local_cluster import (
    LocalCluster,
)
from corfu.tools.cli.processes import exit_text, last_line
from corfu.tools.lab.history.operations import FinalLog, Operation
from corfu.tools.lab.workload.bank import audit_bank
from corfu.tools.lab.workload.clients import GROUP
from corfu.tools.lab.workload.final_log import FinalLogError, compare_units, read_final_log
from corfu.tools.lab.workload.load import Clients, Load
from corfu.tools.lab.workload.members import GroupAdminClient
from corfu.tools.lab.workload.recorder import Recorder

from .delays import measure_delays
from .injector import FaultInjector, describe, inject_bank_fault, inject_group_fault
from .plan import BANK_KINDS, GROUP_KINDS, Cycle
from .report import (
    FaultResult,
    NemesisReport,
    Totals,
    check_history,
    count,
    cycle_line,
    exceeded_limits,
)
from .victims import ClusterSnapshot, Victims, conflicts, missing_redundancy, victims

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
        self,
        cluster: LocalCluster,
        cycles: Sequence[Cycle],
        *,
        seed: int,
        clients: int,
        echo: Callable[[str], None],
        members: int = 0,
        bank_clients: int = 0,
    ) -> None:
        self.faults: list[FaultResult] = []
        self.violations: list[str] = []
        self.totals: Totals | None = None
        self.history: list[Operation] = []
        self.final: FinalLog | None = None
        self._cluster = cluster
        self._cycles = cycles
        self._seed = seed
        self._echo = echo
        config = Clients(clients, members=members, bank_clients=bank_clients)
        self._load = Load(cluster.folder, cluster.cluster, seed, config)
        self._admin: GroupAdminClient | None = None
        self._injector = FaultInjector(cluster)
        self._hits: list[_ActiveFault] = []

    async def run(self) -> None:
        """Execute the run and collect its `violations`. All processes are stopped on return."""
        opened = AsyncExitStack()
        try:
            await self._cluster.start()
            await self._cluster.serving()
            await self._load.start()
            if self._load.members:
                log = await opened.enter_async_context(corfu.connect(self._cluster.cluster))
                self._admin = GroupAdminClient(log, Recorder(time.monotonic, self.history.append))
            try:
                await self._inject_all()
            except ViolationError as found:
                self.violations.append(str(found))
            self.violations += await self._load.end(END_S_MAX)
            self._measure()
            await self._end_group()
            await self._check_final_log()
        finally:
            await self._load.kill()
            await self._cluster.stop()
            await opened.aclose()

    def report(
        self, *, seconds: float, leader_s: float | None, unit_s: float | None
    ) -> NemesisReport:
        """Return the report of the finished run.

        Args:
            seconds: Duration of the run.
            leader_s: Limit on the time for appends to resume after the loss of a leader.
            unit_s: Limit on the time for appends to resume after the loss of a storage unit.
        """
        return NemesisReport(
            seed=self._seed,
            cycles=len(self._cycles),
            seconds=seconds,
            faults=tuple(self.faults),
            totals=self.totals,
            violations=(
                *self.violations,
                *exceeded_limits(self.faults, leader_s=leader_s, unit_s=unit_s),
            ),
            kept=None,
        )

    async def _inject_all(self) -> None:
        """Inject every fault, then wait for full redundancy.

        Raises:
            ViolationError: Appends or redundancy did not recover, or a process exited unexpectedly.
        """
        await self._wait_for_appends(0.0, FIRST_APPENDS_S_MAX)
        await self._wait_for_group()
        for cycle in self._cycles:
            await self._run_cycle(cycle)
        await self._wait_for_redundancy()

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
            await self._wait_for_group()
        self._echo(cycle_line(self._result(hit, time.monotonic()), len(self._cycles)))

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
        if self._admin is None:
            return
        try:
            await asyncio.wait_for(self._admin.caught_up(GROUP), REDUNDANCY_S_MAX)
        except TimeoutError:
            raise ViolationError(
                f"the group had not caught up after {REDUNDANCY_S_MAX:.0f} s"
            ) from None

    async def _end_group(self) -> None:
        try:
            if not self.violations:
                await self._wait_for_group()
        except ViolationError as found:
            self.violations.append(str(found))
        self.violations += await self._load.end_members(END_S_MAX)

    async def _victims(self, cycle: Cycle) -> Victims:
        """Wait until the cycle's fault can be injected safely, and choose its victims."""
        deadline = time.monotonic() + REDUNDANCY_S_MAX
        while time.monotonic() < deadline:
            now = await self._snapshot()
            found = victims(cycle.kind, now) if now is not None else ()
            if found:
                return found[int(cycle.draw * len(found))]
            await asyncio.sleep(POLL_S)
        raise ViolationError(
            f"{cycle.kind} could not be injected safely within {REDUNDANCY_S_MAX:.0f} s: "
            f"{await self._describe_missing()}"
        )

    async def _wait_for_appends(self, since: float, budget_s: float) -> None:
        try:
            async with asyncio.timeout(budget_s):
                await self._load.resumed(since)
        except TimeoutError:
            raise ViolationError(
                f"a client's appends had not resumed after {budget_s:.0f} s"
            ) from None
        except CommandError as error:
            raise ViolationError(str(error)) from error

    async def _wait_for_redundancy(self) -> None:
        """Wait for full redundancy."""
        deadline = time.monotonic() + REDUNDANCY_S_MAX
        while time.monotonic() < deadline:
            now = await self._snapshot()
            if now is not None and now.fully_redundant:
                return
            await asyncio.sleep(POLL_S)
        raise ViolationError(
            f"redundancy was not full after {REDUNDANCY_S_MAX:.0f} s: "
            f"{await self._describe_missing()}"
        )

    async def _snapshot(self) -> ClusterSnapshot | None:
        """Poll the cluster's status. Return None if no replica answers.

        Raises:
            ViolationError: A process has exited, or the status shows a conflict or lost entries.
        """
        health = await self._health()
        for process in self._cluster.deaths():
            assert process.status is not None
            raise ViolationError(
                f"{process.program.name} {exit_text(process.status)}: {last_line(process.output())}"
            )
        if health is None:
            return None
        for conflict in conflicts(health):
            raise ViolationError(conflict)
        recently_hit = self._injector.recently_hit
        fully_redundant = not recently_hit and self._missing_redundancy(health) is None
        return ClusterSnapshot(health, recently_hit, fully_redundant)

    async def _health(self) -> Health | None:
        asked = parse_addresses(self._cluster.cluster)
        answers = await ask_replicas(asked, STATUS_S)
        return assess(asked, answers) if answers else None

    def _missing_redundancy(self, health: Health) -> str | None:
        shape = self._cluster.shape
        return missing_redundancy(
            health, units=shape.units, chains=shape.chains, replicas=shape.replicas
        )

    async def _describe_missing(self) -> str:
        health = await self._health()
        return (
            "no replica answers"
            if health is None
            else self._missing_redundancy(health) or "redundancy is full"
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
            self.totals = count(self.history, self.final)
            self.violations += await asyncio.to_thread(check_history, self.history, self.final)

    async def _read(self) -> FinalLog:
        async with corfu.connect(self._cluster.cluster) as log:
            if self._load.bank_processes:
                recorder = Recorder(time.monotonic, self.history.append)
                self.violations += await audit_bank(log, recorder, "")
            final = await read_final_log(log)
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
                await compare_units(asker.driver, layout, final)
        return final

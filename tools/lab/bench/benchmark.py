"""Runs worker processes against a cluster and combines their reports into one result."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from corfu.tools.cli.failure import CommandError, Status

from .jobs.base import Assignment
from .stats.machine import machine
from .stats.result import BenchResult
from .stats.usage import RoleUse, by_role
from .stats.workload import Figures, together
from .target import Target, look_at
from .worker_pool import Crew, Measured, WorkerReport

Clients = Sequence[tuple[str, Assignment]]
"""The role name and the job of each worker process."""

Say = Callable[[str], None]

PREPARE_S_MAX = 600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchmarkPlan:
    """Name, options and duration of one benchmark.

    Attributes:
        command: Name of the `corfu bench` command.
        settings: The command's option values by name, which are echoed in the result.
        warmup_s: Duration of the warm-up, which is not measured.
        seconds: Duration of the measurement window.
    """

    command: str
    settings: Mapping[str, object]
    warmup_s: float
    seconds: float


def plan_of(command: str, settings: Mapping[str, object]) -> BenchmarkPlan:
    """Return the plan of a command whose settings include `--warmup` and `--seconds`."""
    warmup_s, seconds = settings["warmup"], settings["seconds"]
    assert isinstance(warmup_s, float)
    assert isinstance(seconds, float)
    return BenchmarkPlan(command=command, settings=settings, warmup_s=warmup_s, seconds=seconds)


class Interrupts:
    """Ctrl-C handler. The first Ctrl-C sets `stop`; a second one aborts the program."""

    def __init__(self) -> None:
        self.stop = asyncio.Event()

    @contextlib.contextmanager
    def heard(self) -> Iterator[asyncio.Event]:
        """Install the handler for the duration of the context, and yield the `stop` event."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGINT, self._interrupt)
        try:
            yield self.stop
        finally:
            loop.remove_signal_handler(signal.SIGINT)

    def _interrupt(self) -> None:
        self.stop.set()
        asyncio.get_running_loop().remove_signal_handler(signal.SIGINT)


async def measure(plan: BenchmarkPlan, target: Target, clients: Clients, say: Say) -> BenchResult:
    """Run the clients against a cluster, and return a result with one row per workload.

    Raises:
        CommandError: A worker process failed or timed out.
    """
    before = machine()
    say("starting clients")
    async with Crew(clients) as crew:
        servers = await look_at(target.cluster)
        interrupts = Interrupts()
        with interrupts.heard() as stop:
            measured = await crew.measure(
                plan.warmup_s, plan.seconds, servers.watched, stop, progress_of(plan, say)
            )
    return BenchResult(
        command=plan.command,
        settings=plan.settings,
        target=servers.shape,
        machine=before,
        figures=rows_of(measured.reports),
        uses=(*client_uses(measured.reports), *by_role(measured.before, measured.after)),
        counters=counters_of(measured),
        interrupted=interrupts.stop.is_set(),
    )


async def prepare(target: Target, clients: Clients, say: Say) -> None:
    """Run jobs that have a record limit, such as filling the log, without measuring them.

    Raises:
        CommandError: A worker process failed, or the jobs took longer than `PREPARE_S_MAX`.
    """
    say("starting clients")
    stop = asyncio.Event()

    def progress(passed: float, records: int) -> None:
        say(f"preparing: {records:,} records after {passed:.0f} s")

    async with Crew(clients) as crew:
        measured = await crew.measure(0.0, PREPARE_S_MAX, (), stop, progress)
    for report in measured.reports:
        if report.figures.errors:
            text = next(iter(report.figures.errors))
            raise CommandError(f"preparing {target.cluster}: {text}", Status.NO)
        if report.figures.records < report.assignment.limit:
            raise CommandError(
                f"preparing took longer than {PREPARE_S_MAX:.0f} s", Status.UNAVAILABLE
            )


def rows_of(reports: Sequence[WorkerReport]) -> tuple[Figures, ...]:
    """Merge the reports into one row per workload, in order of first appearance."""
    kinds = dict.fromkeys(report.figures.what for report in reports)
    return tuple(
        together(kind, (each.figures for each in reports if each.figures.what == kind))
        for kind in kinds
    )


def client_uses(reports: Sequence[WorkerReport]) -> tuple[RoleUse, ...]:
    """Return the resource usage of the worker processes, summed by role."""
    rows: dict[str, RoleUse] = {}
    for report in reports:
        row = rows.get(report.role, RoleUse(report.role))
        rows[report.role] = row.plus(report.cpu_s, report.counters.get("kernel_drops"))
    return tuple(rows.values())


def progress_of(plan: BenchmarkPlan, say: Say) -> Callable[[float, int], None]:
    """Return a callback that shows the elapsed time and the throughput so far."""

    def progress(passed: float, records: int) -> None:
        if not passed:
            say(f"{plan.command}: warming up")
            return
        rate = records / passed
        say(f"{plan.command}: {passed:.0f} of {plan.seconds:g} s, {rate:,.0f} records/s")

    return progress


def counters_of(measured: Measured) -> dict[str, int]:
    """Return the counters of all workers for the measurement window, summed by name."""
    total: dict[str, int] = {}
    for report in measured.reports:
        for name, value in report.counters.items():
            total[name] = total.get(name, 0) + value
    return total

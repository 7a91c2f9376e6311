"""Runs worker processes against a cluster and combines their reports into one result."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import corfu
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.runner import first_interrupt

from .jobs.base import JobSpec
from .stats.machine import machine
from .stats.result import BenchResult
from .stats.usage import RoleUsage, usage_by_role
from .stats.workload import WorkloadStats, merge_stats
from .target import ClusterInfo, StatusCallback, Target, inspect_cluster
from .worker_pool import PoolReport, WorkerPool, WorkerReport

Clients = Sequence[tuple[str, JobSpec]]
"""The role name and the job of each worker process."""

PREPARE_S_MAX = 600.0

WARMUP_S = 1.0
"""Default warm-up of `run_jobs`."""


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


def make_plan(command: str, settings: Mapping[str, object]) -> BenchmarkPlan:
    """Return the plan of a command whose settings include `--warmup` and `--seconds`."""
    warmup_s, seconds = settings["warmup"], settings["seconds"]
    assert isinstance(warmup_s, float)
    assert isinstance(seconds, float)
    return BenchmarkPlan(command=command, settings=settings, warmup_s=warmup_s, seconds=seconds)


async def measure(plan: BenchmarkPlan, target: Target, clients: Clients) -> BenchResult:
    """Run the clients against a cluster. See `measure_workers`."""
    target.show_status("starting clients")
    inspect = partial(inspect_cluster, target.cluster)
    return await measure_workers(plan, clients, inspect, target.show_status)


async def measure_workers(
    plan: BenchmarkPlan,
    clients: Clients,
    inspect: Callable[[], Awaitable[ClusterInfo]],
    show_status: StatusCallback,
) -> BenchResult:
    """Return a result with one row per workload. `inspect` is called once the workers are ready.

    Raises:
        CommandError: A worker process failed or timed out.
    """

    def progress(elapsed_s: float, records: int) -> None:
        if not elapsed_s:
            show_status(f"{plan.command}: warming up")
            return
        rate = records / elapsed_s
        show_status(f"{plan.command}: {elapsed_s:.0f} of {plan.seconds:g} s, {rate:,.0f} records/s")

    before = machine()
    async with WorkerPool(clients) as pool:
        servers = await inspect()
        with first_interrupt() as stop:
            measured = await pool.measure(
                plan.warmup_s, plan.seconds, servers.processes, stop, progress
            )
    return BenchResult(
        command=plan.command,
        settings=plan.settings,
        target=servers.shape,
        machine=before,
        stats=merge_reports(measured.reports),
        usage=(*client_usage(measured.reports), *usage_by_role(measured.before, measured.after)),
        counters=sum_counters(measured),
        interrupted=stop.is_set(),
    )


async def run_jobs(
    target: Target, jobs: Sequence[JobSpec], seconds: float, warmup_s: float = WARMUP_S
) -> tuple[WorkloadStats, ...]:
    """Run each job in a process. Raises CommandError after any failed call."""
    plan = BenchmarkPlan(command="appending", settings={}, warmup_s=warmup_s, seconds=seconds)
    result = await measure(plan, target, [("client", job) for job in jobs])
    if result.interrupted:
        raise KeyboardInterrupt
    if result.errors:
        raise CommandError(f"a call failed: {next(iter(result.errors))}", Status.NO)
    return result.stats


async def count_records(source: corfu.Log | corfu.Stream) -> int:
    """Scan a log or a stream, and return the number of its records."""
    return sum([len(batch) async for batch in source.scan_batches()])


async def prepare(target: Target, clients: Clients) -> None:
    """Run jobs that have a record limit, such as filling the log, without measuring them.

    Raises:
        CommandError: A worker process failed, or the jobs took longer than `PREPARE_S_MAX`.
    """
    target.show_status("starting clients")
    stop = asyncio.Event()

    def progress(elapsed_s: float, records: int) -> None:
        target.show_status(f"preparing: {records:,} records after {elapsed_s:.0f} s")

    async with WorkerPool(clients) as pool:
        measured = await pool.measure(0.0, PREPARE_S_MAX, (), stop, progress)
    for report in measured.reports:
        if report.stats.errors:
            text = next(iter(report.stats.errors))
            raise CommandError(f"could not fill the log at {target.cluster}: {text}", Status.NO)
        if report.stats.records < report.spec.limit:
            raise CommandError(
                f"filling the log took longer than {PREPARE_S_MAX:.0f} s", Status.UNAVAILABLE
            )


def merge_reports(reports: Sequence[WorkerReport]) -> tuple[WorkloadStats, ...]:
    """Merge the reports into one row per workload, in order of first appearance."""
    kinds = dict.fromkeys(report.stats.what for report in reports)
    return tuple(
        merge_stats(kind, (each.stats for each in reports if each.stats.what == kind))
        for kind in kinds
    )


def client_usage(reports: Sequence[WorkerReport]) -> tuple[RoleUsage, ...]:
    """Return the resource usage of the worker processes, summed by role."""
    rows: dict[str, RoleUsage] = {}
    for report in reports:
        row = rows.get(report.role, RoleUsage(report.role))
        rows[report.role] = row.plus(report.cpu_s, report.counters.get("kernel_drops"))
    return tuple(rows.values())


def sum_counters(measured: PoolReport) -> dict[str, int]:
    """Return the counters of all workers for the measurement window, summed by name."""
    total = Counter[str]()
    for report in measured.reports:
        total.update(report.counters)
    return total

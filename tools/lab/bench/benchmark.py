"""Runs jobs in worker processes, and combines their reports into one result."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Any

from msgspec import json, structs

from corfu.runtime.event_loop import cancel_and_wait
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.runner import first_interrupt
from corfu.tools.lab.children import Child, run_module

from .jobs.base import Failed, JobReport, JobSpec, Ready, Schedule
from .stats.machine import machine
from .stats.result import BenchResult
from .stats.usage import RoleUsage, sample_usage, usage_by_role
from .stats.workload import WorkloadStats, merge_stats
from .target import ClusterInfo, ClusterSpec, StatusCallback, inspect_cluster, target

READY_S_MAX = 60.0
"""Timeout for a worker to connect and generate its records."""

END_S_MAX = 75.0
"""Timeout for the reports after the window. A worker may start late, and a call may take 30 s."""

START_DELAY_S = 0.1
"""Delay between sending the schedule and the start, so that all workers start together."""


async def measure_cluster(
    command: str,
    settings: Mapping[str, Any],
    jobs: Sequence[JobSpec],
    spec: ClusterSpec,
    show_status: StatusCallback,
) -> BenchResult:
    """Start or find the cluster of `spec`, and `measure` the jobs on it."""
    async with target(spec, show_status) as running:
        show_status("measuring")
        connected = [structs.replace(job, cluster=running.cluster) for job in jobs]
        return await measure(command, settings, connected, await inspect_cluster(running.cluster))


async def measure(
    command: str, settings: Mapping[str, Any], jobs: Sequence[JobSpec], servers: ClusterInfo
) -> BenchResult:
    """Run each job in a process, and return a result with one row per kind of job.

    The run ends after the settings `warmup` and `seconds`, when all jobs are complete, or at the
    first Ctrl-C.

    Raises:
        CommandError: A worker process failed or timed out.
    """
    description = machine()
    async with AsyncExitStack() as stack:
        starts = [run_module(f"{__package__}.worker", json.encode(job).decode()) for job in jobs]
        workers = [await stack.enter_async_context(each) for each in starts]
        await _read_messages(workers, READY_S_MAX)
        start_ns = time.monotonic_ns() + int(START_DELAY_S * 1e9)
        schedule = Schedule(start_ns, settings["warmup"], settings["seconds"])
        for worker in workers:
            worker.send_line(json.encode(schedule).decode())
        with first_interrupt() as stop:
            timeout_s = schedule.warmup_s + schedule.seconds + END_S_MAX
            reading = asyncio.create_task(_read_messages(workers, timeout_s))
            stopping = asyncio.create_task(_stop_workers(workers, stop))
            stack.push_async_callback(cancel_and_wait, reading, stopping)
            samples = []
            for until_s in (schedule.begin_ns / 1e9, schedule.begin_ns / 1e9 + schedule.seconds):
                await asyncio.wait([reading], timeout=max(0.0, until_s - time.monotonic()))
                samples.append(sample_usage(servers.processes))
            reports = [each for each in await reading if isinstance(each, JobReport)]
    assert len(reports) == len(jobs)
    counters = Counter[str]()
    for report in reports:
        counters.update(report.counters)
    return BenchResult(
        command=command,
        settings=settings,
        target=servers.shape,
        machine=description,
        stats=merge_reports(reports),
        usage=(*client_usage(reports), *usage_by_role(*samples)),
        counters=counters,
        interrupted=stop.is_set(),
    )


async def _stop_workers(workers: Sequence[Child], stop: asyncio.Event) -> None:
    await stop.wait()
    for worker in workers:
        worker.send_line("stop")


async def _read_messages(workers: Sequence[Child], timeout_s: float) -> list[Ready | JobReport]:
    """Return the next message of each worker. Raises CommandError as soon as one has failed."""

    async def read(number: int, worker: Child) -> Ready | JobReport:
        if not (line := await worker.read_line()):
            raise CommandError(f"client {number} {await worker.describe_exit()}", Status.NO)
        message: Ready | JobReport | Failed = json.decode(line, type=Ready | JobReport | Failed)
        if isinstance(message, Failed):
            raise CommandError(f"client {number}: {message.text}", message.status)
        return message

    try:
        async with asyncio.timeout(timeout_s):
            return await asyncio.gather(*(read(*each) for each in enumerate(workers, 1)))
    except TimeoutError:
        text = f"a client has not answered within {timeout_s:.0f} s"
        raise CommandError(text, Status.UNAVAILABLE) from None


def merge_reports(reports: Sequence[JobReport]) -> tuple[WorkloadStats, ...]:
    """Merge the reports into one row per workload, in order of first appearance."""
    kinds = dict.fromkeys(report.stats.what for report in reports)
    return tuple(
        merge_stats(kind, (each.stats for each in reports if each.stats.what == kind))
        for kind in kinds
    )


def client_usage(reports: Sequence[JobReport]) -> tuple[RoleUsage, ...]:
    """Return the resource usage of the worker processes, summed by role."""
    rows: dict[str, RoleUsage] = {}
    for report in reports:
        row = rows.get(report.role, RoleUsage(report.role))
        rows[report.role] = row.plus(report.cpu_s, report.counters.get("kernel_drops"))
    return tuple(rows.values())

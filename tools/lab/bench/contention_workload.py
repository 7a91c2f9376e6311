"""The workload of `corfu bench transactions` in which all clients increment one row."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from corfu.tools.cli.common.failure import CommandError, Status

from .benchmark import WARMUP_S, merge_reports, sum_counters
from .goals import Figures, median_figures
from .jobs.base import JobKind, JobSpec
from .target import Target
from .transaction_workloads import RECORD_BYTES, Sizes
from .worker_pool import WorkerPool


async def measure_contention(running: Target, sizes: Sizes) -> Figures:
    """Compare one client with many tasks of one client, and with many processes."""
    job = JobSpec(kind=JobKind.TRANSACT, cluster=running.cluster, size=RECORD_BYTES, one_row=True)
    cases = {
        "single": [job],
        "tasks": [replace(job, inflight=sizes.tasks)],
        "processes": [job] * sizes.processes,
    }

    async def one_round(number: int) -> Figures:
        figures: Figures = {}
        for name, jobs in cases.items():
            running.show_status(f"{name}, round {number + 1} of {sizes.rounds}")
            own = [replace(each, stream=f"bench.{name}.{number}") for each in jobs]
            found = await _measure(own, sizes.seconds)
            figures[f"{name}_per_s"] = per_s = found.pop("per_s")
            if name != "single":
                figures[f"{name}_per_single"] = per_s / figures["single_per_s"]
                figures |= {f"{name}_{figure}": value for figure, value in found.items()}
        return figures

    return median_figures([await one_round(number) for number in range(sizes.rounds)])


async def _measure(jobs: list[JobSpec], seconds: float) -> Figures:
    async with WorkerPool([("client", each) for each in jobs]) as pool:
        report = await pool.measure(
            WARMUP_S, seconds, (), asyncio.Event(), lambda _at, _records: None
        )
    (stats,) = merge_reports(report.reports)
    if stats.errors or not stats.records:
        why = next(iter(stats.errors), "none has succeeded")
        raise CommandError(f"a commit failed: {why}", Status.NO)
    counters = sum_counters(report)
    commits = [count for name, count in counters.items() if name != "conflicts"]
    return {
        "per_s": stats.records / stats.seconds,
        "attempts_per_commit": 1 + counters["conflicts"] / sum(commits),
        "worst_share": min(commits) * len(commits) / sum(commits),
        "slowest_ms": stats.latency.percentile(100) / 1e6,
    }

"""`corfu bench queue`: the throughput of one worker of a work queue, and how several share jobs."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable

import click

import corfu
import corfu.sync
from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.common.options import number_option, option, output_option, own_key
from corfu.tools.lab.bench.goals import Figures, Goal, require_count
from corfu.tools.lab.bench.options import temporary_cluster_options, work_option
from corfu.tools.lab.bench.queue_mixed import JOBS, WORKERS, measure_mixed
from corfu.tools.lab.bench.report import on_cluster, print_goals, run_with_status
from corfu.tools.lab.bench.target import ClusterSpec, Target

WORKLOADS = ("async", "blocking", "retries", "mixed")
GOALS = (
    *(Goal(work, "jobs_per_s", 100_000, is_minimum=True) for work in WORKLOADS[:2]),
    Goal("mixed", "time_ratio", 1.15, is_minimum=False),
)

_STREAM = "bench.jobs"
_RETRY_EVERY = 100
_RECORDS_PER_CALL, _BYTES_PER_CALL = 500, 1_000_000
_TIMEOUT_S = 60.0

EPILOG = f"""\
\b
Examples:
  corfu bench queue --sync os
  corfu bench queue --work async --jobs 200000 --size 1000 -o json

\b
Workloads:
  async     a worker acknowledges each job of a backlog
  blocking  the same with corfu.sync
  retries   like async, but one job in {_RETRY_EVERY} is retried once
  mixed     {WORKERS} workers run {JOBS} jobs of 10 ms to 10 s, compared with one queue in memory

They share one temporary cluster. The time runs from the first job until all acknowledgements are
stored. A missed goal does not change the exit status, which is 1 if a job is missing.

{STATUS_HELP}"""


def _start_meter() -> Callable[[int, int], Figures]:
    """Return a function of the finished and the expected jobs, which returns the rates."""
    began, began_cpu_s = time.perf_counter(), time.process_time()

    def figures(finished: int, expected: int) -> Figures:
        seconds, cpu_s = time.perf_counter() - began, time.process_time() - began_cpu_s
        require_count(finished, expected, "jobs")
        return {"jobs_per_s": finished / seconds, "jobs_per_cpu_s": finished / cpu_s}

    return figures


async def _append_jobs(cluster: str, jobs: int, size: int) -> None:
    data = os.urandom(size)
    async with corfu.connect(cluster, key=own_key(), timeout=_TIMEOUT_S) as log:
        step = max(1, min(_RECORDS_PER_CALL, _BYTES_PER_CALL // (size + 1)))
        for first in range(0, jobs, step):
            await log.stream(_STREAM).append_many([data] * min(step, jobs - first))


async def _work(cluster: str, name: str, jobs: int) -> Figures:
    retries, finished, meter = name == "retries", 0, None
    async with (
        corfu.connect(cluster, key=own_key(), timeout=_TIMEOUT_S) as log,
        log.queue(name, streams=[_STREAM], tries=5, idle_timeout=_TIMEOUT_S) as worker,
    ):
        async for job in worker:
            meter = meter or _start_meter()
            if retries and job.deliveries == 1 and job.position.index % _RETRY_EVERY == 0:
                job.retry()
                continue
            job.ack()
            if (finished := finished + 1) == jobs:
                break
        await worker.flush()
        return (meter or _start_meter())(finished, jobs)


def _work_blocking(cluster: str, name: str, jobs: int) -> Figures:
    finished, meter = 0, None
    with (
        corfu.sync.connect(cluster, key=own_key(), timeout=_TIMEOUT_S) as log,
        log.queue(name, streams=[_STREAM], tries=5, idle_timeout=_TIMEOUT_S) as worker,
    ):
        for job in worker:
            meter = meter or _start_meter()
            job.ack()
            if (finished := finished + 1) == jobs:
                break
        worker.flush()
        return (meter or _start_meter())(finished, jobs)


@click.command(epilog=EPILOG)
@work_option(WORKLOADS)
@option("--jobs", default=2_000_000, help="Give the backlog N jobs.")
@number_option("--size", 1_000_000, 100, "Give each job N bytes.", minimum=0)
@option("--longest-ms", default=10_000, help="Scale the mixed jobs so that the longest takes N ms.")
@temporary_cluster_options
@output_option
def queue(
    spec: ClusterSpec, wanted: list[str], jobs: int, size: int, longest_ms: int, output: str
) -> None:
    """Measure the jobs per second of a queue's worker, and how several share jobs."""

    async def measure_all(running: Target) -> dict[str, Figures]:
        if wanted != ["mixed"]:
            running.show_status("appending the jobs")
            await _append_jobs(running.cluster, jobs, size)
        results = {}
        for name in wanted:
            running.show_status(name)
            if name == "blocking":
                results[name] = await asyncio.to_thread(_work_blocking, running.cluster, name, jobs)
            elif name == "mixed":
                results[name] = await measure_mixed(running.cluster, longest_ms / 1000)
            else:
                results[name] = await _work(running.cluster, name, jobs)
        return results

    results = run_with_status(on_cluster(spec, measure_all))
    print_goals(
        "queue",
        {"jobs": jobs, "size": size, "longest_ms": longest_ms},
        spec,
        results,
        GOALS,
        output,
    )

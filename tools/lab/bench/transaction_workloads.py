"""The workloads of `corfu bench transactions` on one cluster, and the goals of all of them."""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace

import corfu
from corfu.client.log_client import LogClient
from corfu.stream_records import StreamRecord
from corfu.tools.cli.common.connections import ask_health
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import own_key
from corfu.transactional.transactions import Transaction

from .benchmark import WARMUP_S, count_records, merge_reports, run_jobs, sum_counters
from .goals import Figures, Goal, median_figures, require_count
from .jobs.base import JobKind, JobSpec
from .target import ANSWER_S, Target
from .worker_pool import WorkerPool

RECORD_BYTES = 100
BACKGROUND_PER_S = 500
CLIENTS = 32
MIRROR_MB_PER_S = 20

GOALS = (
    Goal("plain", "p50_ratio", 1.1),
    Goal("latency", "conditional_per_plain", 3),
    Goal("latency", "get_per_tail", 2),
    Goal("commits", "conditional_per_s", 2000, is_minimum=True),
    Goal("commits", "conditional_conflicts", 0),
    Goal("commits", "transact_per_s", 2000, is_minimum=True),
    Goal("commits", "transact_conflicts", 0),
    Goal("contention", "tasks_per_single", 0.5, is_minimum=True),
    Goal("contention", "tasks_worst_share", 0.5, is_minimum=True),
    Goal("contention", "processes_per_single", 0.5, is_minimum=True),
    Goal("contention", "processes_worst_share", 0.5, is_minimum=True),
    Goal("process", "records_per_s", 30_000, is_minimum=True),
    Goal("load", "s_per_million_keys", 5),
    Goal("mirror", "mb_per_s", MIRROR_MB_PER_S, is_minimum=True),
    Goal("mirror", "lag_s_p99", 1),
)

_TIMEOUT_S = 120.0
_PROCESSES = 2
_RECORDS_PER_CALL = 500
_RECORD_KEYS = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class Sizes:
    """The sizes of the workloads. The command's options of the same names describe them."""

    rounds: int
    seconds: float
    calls: int
    failovers: int
    tasks: int
    processes: int
    records: int
    keys: int
    megabytes: int
    round_trip_ms: float


def _connect(running: Target) -> AbstractAsyncContextManager[LogClient]:
    return corfu.connect(running.cluster, key=own_key(), timeout=_TIMEOUT_S)


async def measure_plain(running: Target, sizes: Sizes) -> Figures:
    """Measure serial plain appends: alone, beside commits, and beside as many plain appends."""
    serial = JobSpec(kind=JobKind.APPEND, cluster=running.cluster, size=RECORD_BYTES)
    appends = replace(serial, row="load", rate=BACKGROUND_PER_S, inflight=16, stream="bench.plain")
    commits = replace(appends, kind=JobKind.CONDITIONAL, stream="bench.conditional")

    async def p50_ms(*others: JobSpec) -> float:
        rows = await run_jobs(running, [serial, *others], sizes.seconds / sizes.rounds)
        return rows[0].latency.percentile(50) / 1e6

    async def one_round() -> Figures:
        alone, beside_commits = await p50_ms(), await p50_ms(commits)
        return {
            "p50_ms_alone": alone,
            "p50_ms_beside_commits": beside_commits,
            "p50_ratio": beside_commits / alone,
            "p50_ratio_beside_appends": await p50_ms(appends) / alone,
        }

    return median_figures([await one_round() for _ in range(sizes.rounds)])


async def measure_latency(running: Target, sizes: Sizes) -> Figures:
    """Measure the median latency of each kind of call. One client makes them in turns."""
    data, key = os.urandom(RECORD_BYTES), b"key"
    async with _connect(running) as log:
        plain, table = log.stream("bench.plain"), log.table("bench.table")
        conditional = log.stream("bench.conditional")
        seen = int(await log.tail())

        async def append_if() -> None:
            nonlocal seen
            seen = (await conditional.append(data, key=key, unchanged_since=seen)).offset + 1

        async def rewrite(tx: Transaction) -> None:
            tx.put(table, key, await tx.get(table, key, data))

        async def append_elsewhere() -> None:
            await plain.append(data, key=key)

        calls: dict[str, Callable[[], Awaitable[object]]] = {
            "plain": append_elsewhere,
            "conditional": append_if,
            "transact": lambda: log.transact(rewrite),
            "tail": log.tail,
            "get": lambda: table.get(key),
            "get_after_append": lambda: table.get(key),
        }
        samples: dict[str, list[float]] = {name: [] for name in calls}
        for _ in range(sizes.rounds):
            for name, call in calls.items():
                running.show_status(name)
                for _ in range(max(1, sizes.calls // sizes.rounds)):
                    if name == "get_after_append":
                        await append_elsewhere()
                    began = time.perf_counter()
                    await call()
                    samples[name].append(time.perf_counter() - began)
    ms = {f"{name}_ms": statistics.median(each) * 1e3 for name, each in samples.items()}
    return ms | {
        "conditional_per_plain": ms["conditional_ms"] / ms["plain_ms"],
        "get_per_tail": ms["get_ms"] / ms["tail_ms"],
    }


async def measure_commits(running: Target, sizes: Sizes) -> Figures:
    """Measure the commits of `CLIENTS` clients with disjoint keys, while leaders are killed."""
    job = JobSpec(kind=JobKind.CONDITIONAL, cluster=running.cluster, size=RECORD_BYTES)
    each = CLIENTS // _PROCESSES
    jobs = {
        "conditional": replace(job, sessions=each),
        "transact": replace(job, kind=JobKind.TRANSACT, sessions=each),
        "transact_shared": replace(job, kind=JobKind.TRANSACT, inflight=each),
    }
    figures: Figures = {}
    for name, own in jobs.items():
        running.show_status(name)
        spec = replace(own, stream=f"bench.{name}")
        async with WorkerPool([("client", spec)] * _PROCESSES) as pool:
            killing = asyncio.create_task(_kill_leaders(running, sizes))
            try:
                report = await pool.measure(
                    WARMUP_S, sizes.seconds, (), asyncio.Event(), lambda _at, _records: None
                )
                await killing
            finally:
                killing.cancel()
        (stats,) = merge_reports(report.reports)
        if stats.errors or not stats.records:
            why = next(iter(stats.errors), "none has succeeded")
            raise CommandError(f"a commit failed: {why}", Status.NO)
        cpu_s = sum(worker.cpu_s for worker in report.reports)
        figures[f"{name}_per_s"] = stats.records / stats.seconds
        figures[f"{name}_conflicts"] = sum_counters(report)["conflicts"]
        figures[f"{name}_client_cpu_ms"] = cpu_s * 1e3 / stats.records
    return figures


async def _kill_leaders(running: Target, sizes: Sizes) -> None:
    """Kill and restart the leader at even intervals of the measurement window."""
    local, began = running.temporary, time.monotonic() + WARMUP_S
    for number in range(1, sizes.failovers + 1):
        due = began + sizes.seconds * number / (sizes.failovers + 1)
        await asyncio.sleep(due - time.monotonic())
        await local.serving()
        if (leader := (await ask_health(running.cluster, ANSWER_S)).leader) is None:
            raise CommandError("the cluster has no leader to kill", Status.UNAVAILABLE)
        process = local.process("sequencer", leader.replica)
        await process.kill()
        await local.restart(process)


async def measure_process(running: Target, sizes: Sizes) -> Figures:
    """Measure one member that appends one output for each record of a backlog."""
    data = os.urandom(RECORD_BYTES)
    async with _connect(running) as log:
        inputs, outputs = log.stream("bench.inputs"), log.stream("bench.outputs")
        running.show_status("appending the inputs")
        for numbers in _calls(sizes.records):
            keys = (b"%08d" % (number % _RECORD_KEYS) for number in numbers)
            last = (await inputs.append_many([inputs.record(data, key=key) for key in keys]))[-1]
    running.show_status("processing")
    async with _connect(running) as log, log.group("bench", streams=[inputs.name]) as member:
        outputs = log.stream(outputs.name)
        starts: list[tuple[float, float]] = []

        async def forward(tx: Transaction, record: StreamRecord) -> None:
            if not starts:
                starts.append((time.perf_counter(), time.process_time()))
            tx.append(outputs, record.data, key=record.key)
            if record.position == last:
                member.stop()

        await member.process(forward)
        seconds, cpu_s = time.perf_counter() - starts[0][0], time.process_time() - starts[0][1]
        found = await count_records(outputs)
    require_count(found, sizes.records, "outputs")
    return {"records_per_s": found / seconds, "records_per_cpu_s": found / cpu_s}


async def measure_load(running: Target, sizes: Sizes) -> Figures:
    """Measure the first stale `get` of a new client, which loads the whole table."""
    data = os.urandom(RECORD_BYTES)

    def fill(tx: Transaction, table: corfu.Table, numbers: range) -> None:
        for number in numbers:
            tx.put(table, b"%016d" % number, data)

    async with _connect(running) as log:
        for numbers in _calls(sizes.keys):
            running.show_status(f"writing: {100 * numbers.start // sizes.keys} %")
            await log.transact(fill, log.table("bench.large"), numbers)
    running.show_status("loading")
    async with _connect(running) as log:
        table, began, used_s = log.table("bench.large"), time.perf_counter(), time.process_time()
        await table.get(b"", stale=True)
        seconds, cpu_s = time.perf_counter() - began, time.process_time() - used_s
        require_count(len(await table.items()), sizes.keys, "rows")
    millions = sizes.keys / 1e6
    return {"s_per_million_keys": seconds / millions, "cpu_s_per_million_keys": cpu_s / millions}


def _calls(count: int) -> list[range]:
    """Split the numbers below `count` into those of each call."""
    starts = range(0, count, _RECORDS_PER_CALL)
    return [range(start, min(start + _RECORDS_PER_CALL, count)) for start in starts]

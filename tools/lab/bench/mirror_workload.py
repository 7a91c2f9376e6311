"""The mirror workload of `corfu bench transactions`, whose source is on an emulated host."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path

import corfu
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.lab.children import run_module
from corfu.types import SyncMode

from .benchmark import count_records, prepare, run_jobs
from .emulated_hosts import Network
from .goals import MB, Figures, require_count
from .jobs.base import TAG_BYTES, JobKind, JobSpec
from .network_emulator import LinkProperties
from .peers.base import Host, PeerError, Setup
from .peers.corfu import CorfuServers
from .stats.usage import cpu_s
from .target import ClusterSpec, StatusCallback, Target, target, temporary_folder
from .transaction_workloads import MIRROR_MB_PER_S, Sizes

_LOAD, _MARKS = "bench.load", "bench.marks"
"""The order across streams is kept, so a mark arrives only after all earlier load."""

_RECORD_BYTES, _RECORDS_PER_CALL = 1000, 50
_MARKS_PER_S = 50
_WARMUP_S = 3.0
_COPY_S_MAX = 300.0


@dataclass(frozen=True, slots=True)
class DistantCluster:
    """A cluster of three replicas and one chain, whose servers all run on one emulated host."""

    cluster: str
    host: Host
    pids: list[int]


@contextlib.asynccontextmanager
async def distant_cluster(
    round_trip_s: float, sync: SyncMode, parent: Path | None
) -> AsyncIterator[DistantCluster]:
    """Yield a temporary cluster in a folder under `parent`. Raises CommandError."""
    async with contextlib.AsyncExitStack() as stack:
        folder = stack.enter_context(temporary_folder(parent))
        (host,) = (await Network(1, LinkProperties(round_trip_s=round_trip_s)).create(stack)).hosts
        servers = CorfuServers(Setup(sync=sync, hosts=(host,) * 3), folder)
        try:
            await servers.start(stack)
        except PeerError as error:
            raise CommandError(str(error), Status.LOCAL) from error
        yield DistantCluster(servers.target["cluster"], host, servers.pids()["log"])


@contextlib.asynccontextmanager
async def running_mirror(
    name: str, source: str, cluster: str, *options: str
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run `corfu mirror start`. Raises CommandError, and cancels the block, if the mirror exits."""
    arguments = "mirror", "start", name, "--from", source, "--cluster", cluster, *options
    async with run_module("corfu.tools", *arguments) as child:
        process = child.process
        exited = asyncio.create_task(process.wait())
        try:
            async with asyncio.timeout(None) as block:

                def interrupt(_task: object) -> None:
                    block.reschedule(0)

                exited.add_done_callback(interrupt)
                try:
                    yield process
                finally:
                    exited.remove_done_callback(interrupt)
        except TimeoutError:
            if process.returncode is None:
                raise
            raise CommandError(f"the mirror {await child.describe_exit()}", Status.NO) from None
        finally:
            exited.cancel()


async def measure_mirror(spec: ClusterSpec, sizes: Sizes, show_status: StatusCallback) -> Figures:
    """Measure how fast a mirror copies a backlog, and then its lag under a steady load."""
    show_status("starting the source cluster")
    async with (
        distant_cluster(sizes.round_trip_ms / 1e3, spec.sync, spec.parent) as source,
        target(spec, show_status) as near,
    ):
        load = JobSpec(
            kind=JobKind.APPEND,
            cluster=source.cluster,
            enter=source.host.enter,
            stream=_LOAD,
            size=_RECORD_BYTES,
            batch=_RECORDS_PER_CALL,
            inflight=16,
        )
        records = int(sizes.megabytes * MB) // _RECORD_BYTES
        backlog = [replace(load, limit=records), replace(load, stream=_MARKS, limit=1)]
        for job in backlog:
            await prepare(Target(source.cluster, None, show_status), [("client", job)])
        options = "--streams", f"{_LOAD},{_MARKS}", "--prefix", ""
        async with running_mirror("bench", source.cluster, near.cluster, *options) as mirror:
            show_status("copying the backlog")
            seconds, used_s = await _time_backlog(near, mirror.pid, records)
            figures = {"mb_per_s": sizes.megabytes / seconds}
            figures |= {"mb_per_cpu_s": sizes.megabytes / used_s} if used_s else {}
            return figures | await _measure_lag(near, load, sizes)


async def _time_backlog(near: Target, pid: int, records: int) -> tuple[float, float]:
    """Return the time and the mirror's CPU time from its registration until the first mark."""
    async with corfu.connect(near.cluster) as log:
        marks = log.stream(_MARKS)
        await marks.create()
        try:
            async with asyncio.timeout(_COPY_S_MAX):
                # The first entry of the new cluster is the mirror's registration.
                async with contextlib.aclosing(log.follow(0, raw=True)) as entries:
                    await anext(entries)
                began, before_s = time.monotonic(), cpu_s(pid) or 0.0
                async with contextlib.aclosing(marks.follow(0)) as found:
                    await anext(found)
        except TimeoutError:
            text = f"the backlog was not copied in {_COPY_S_MAX:.0f} s"
            raise CommandError(text, Status.UNAVAILABLE) from None
        result = time.monotonic() - began, (cpu_s(pid) or 0.0) - before_s
        require_count(await count_records(log.stream(_LOAD)), records, "copied records")
    return result


async def _measure_lag(near: Target, load: JobSpec, sizes: Sizes) -> Figures:
    """Measure the time from the append of a mark until a follower of the target receives it."""
    tag, calls_per_s = secrets.token_hex(TAG_BYTES), MIRROR_MB_PER_S * MB / load.batch / load.size
    jobs = [
        JobSpec(kind=JobKind.FOLLOW, cluster=near.cluster, stream=_MARKS, tag=tag),
        replace(load, row="load", rate=calls_per_s, inflight=64),
        replace(load, stream=_MARKS, batch=1, rate=_MARKS_PER_S, tag=tag),
    ]
    marks, appended, _ = await run_jobs(near, jobs, sizes.seconds, _WARMUP_S)
    if not marks.records:
        raise CommandError("the lag was not measured: no record has arrived", Status.NO)
    return {
        "load_mb_per_s": appended.bytes / appended.seconds / MB,
        "lag_s_p50": marks.latency.percentile(50) / 1e9,
        "lag_s_p99": marks.latency.percentile(99) / 1e9,
    }

"""Runs the workloads of `corfu bench index` on two logs, in each place where records can be."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import statistics
import time
from collections.abc import Sequence

from corfu.messages import ArchiveConfig
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.local.processes import Role, stop_all

from .archive_target import STALL_S_MAX, ArchiveTarget, open_log
from .goals import MB, Figures, Goal, require_count
from .index_gateways import GATEWAYS, running_gateway, time_gateway_start
from .index_workloads import READS, STARTS, IndexSizes, SharedLog
from .target import ClusterSpec, StatusCallback, target

WORKLOADS = (*READS, *STARTS, *GATEWAYS)
PLACES = "running", "restarted", "archived"
GOALS = tuple(Goal(work, f"{place}_ratio", 2) for work in WORKLOADS for place in PLACES)

_START_SAMPLES_MAX = 5
_POLL_S = 0.1

_FILES: dict[str, tuple[Role, str, str]] = {
    "restarted": ("storage", "journal-*", "postings-*"),
    "archived": ("archiver", "*.data", "*.keys"),
}


async def measure_index(
    spec: ClusterSpec, sizes: IndexSizes, wanted: Sequence[str], show_status: StatusCallback
) -> dict[str, Figures]:
    """Return the figures of the wanted workloads, and the size of the larger log's index."""
    results: dict[str, Figures] = {work: {} for work in (*wanted, "size")}
    # The table would activate an idle archive as soon as the larger log exceeds `--hot`.
    spec = dataclasses.replace(spec, settings=("idle_archive=false", *spec.settings))
    async with contextlib.AsyncExitStack() as stack:
        logs = []
        for factor in (1, sizes.factor):
            running = await stack.enter_async_context(target(spec, show_status))
            cluster = ArchiveTarget(running, await stack.enter_async_context(open_log(running)))
            logs.append(SharedLog(cluster, sizes, factor))
            await logs[-1].fill()
        for place in PLACES:
            show_status(f"{place}: preparing")
            for each in logs:
                if place == "restarted":
                    await _restart(each.cluster)
                elif place == "archived":
                    await _archive(each.cluster, has_kafka="kafka" in wanted)
            # Otherwise the kernel would write the larger log back during the samples.
            await asyncio.to_thread(os.sync)
            for work in wanted:
                show_status(f"{place}: {work}")
                figures = await _compare(logs, work, sizes.samples)
                results[work] |= {f"{place}_{name}": value for name, value in figures.items()}
            if place == "restarted":
                await _wait_for_posting_files(logs[-1].cluster)
            if place in _FILES:
                results["size"] |= _size_figures(logs[-1].cluster, *_FILES[place])
    return results


async def _compare(logs: Sequence[SharedLog], work: str, samples: int) -> Figures:
    """Time a workload on the two logs alternately, because the machine's speed drifts."""
    if work not in READS:
        # A second start of a gateway would find what the first one has stored.
        samples = 1 if work in GATEWAYS else min(samples, _START_SAMPLES_MAX)
    pairs = [[1000 * await _time(log, work, n) for log in logs] for n in range(samples)]
    small, large = map(statistics.median, zip(*pairs, strict=True))
    figures = {"small_ms": small, "large_ms": large, "ratio": large / small}
    if work in READS:
        figures["first_small_ms"], figures["first_large_ms"] = pairs[0]
    return figures


async def _time(shared: SharedLog, work: str, sample: int) -> float:
    if work in GATEWAYS:
        return await time_gateway_start(shared.cluster.target, work)
    call = (READS | STARTS)[work]
    async with open_log(shared.cluster.target) as log:
        began = time.perf_counter()
        await call(shared, log, sample)
        return time.perf_counter() - began


async def _restart(cluster: ArchiveTarget) -> None:
    """Restart all replicas and units, and wait until the earlier epoch's offsets are closed."""
    local = cluster.local
    replicas, units = (
        [each for each in local.processes if each.program.role == role]
        for role in ("sequencer", "storage")
    )
    # Without a leader, no unit is dropped from its chain.
    await stop_all(replicas)
    await stop_all(units)
    for processes in (units, replicas):
        await asyncio.gather(*map(local.restart, processes))
    await local.serving()
    position = await cluster.log.append(b"x")
    deadline = cluster.deadline
    while cluster.log.internals.backend.closed_until < position.offset:
        if cluster.log.endpoint.now() > deadline:
            raise CommandError("the restarted cluster closes no offsets", Status.UNAVAILABLE)
        await asyncio.sleep(_POLL_S)
        await cluster.log.tail()


async def _wait_for_posting_files(cluster: ArchiveTarget) -> None:
    """Wait until the first unit has written the postings that were buffered at its restart."""
    endpoint = cluster.log.endpoint
    unit = cluster.local.process("storage", 1)
    deadline = endpoint.now() + STALL_S_MAX
    while endpoint.now() < deadline:
        counts = await cluster.counts(unit)
        # A unit counts no offset as unindexed before it learns that the offset is closed.
        if counts["index_bytes"] and not counts["unindexed_offsets"]:
            return
        await asyncio.sleep(_POLL_S)
    raise CommandError("the restarted unit does not complete its index", Status.UNAVAILABLE)


async def _archive(cluster: ArchiveTarget, *, has_kafka: bool) -> None:
    """Turn the archive on, and wait until the units have evicted everything."""
    # Once a Kafka gateway has run, the archive needs its checkpoints.
    async with running_gateway(cluster.target, "kafka") if has_kafka else contextlib.nullcontext():
        config = ArchiveConfig(1, store="", hot_s=0, hot_bytes=0, copies=1)
        await cluster.log.archive.configure(config, cluster.deadline)
        await cluster.evict_all()
        await cluster.wait_until_idle()
    usage = await cluster.log.archive.usage(cluster.deadline)
    require_count(usage.unindexed_files, 0, "archive files without an index")


def _size_figures(cluster: ArchiveTarget, role: Role, data: str, index: str) -> Figures:
    """Return the sizes of the data files and index files of one server, given their patterns."""
    folder = cluster.local.process(role, 1).program.data
    data_mb, index_mb = (
        sum(each.stat().st_size for each in folder.rglob(pattern)) / MB for pattern in (data, index)
    )
    sizes = {"data_mb": data_mb, "index_mb": index_mb, "index_percent": 100 * index_mb / data_mb}
    return {f"{role}_{name}": value for name, value in sizes.items()}

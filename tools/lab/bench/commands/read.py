"""`corfu bench read`: read throughput and latency, from memory or from disk."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import option
from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.tools.lab.bench.benchmark import measure, measure_cluster
from corfu.tools.lab.bench.jobs.base import JobKind, JobSpec
from corfu.tools.lab.bench.options import (
    clients_option,
    duration_options,
    parse_stream_options,
    set_option,
    size_option,
    stream_options,
    target_options,
)
from corfu.tools.lab.bench.report import run_and_exit
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.target import ClusterInfo, ClusterSpec, StatusCallback, target

MEGABYTES = 64
"""Default amount of data. It fits in the memory of the units of two chains."""

COLD_MEGABYTES = 256
FILL_CALL_BYTES = 48 << 10
FILL_INFLIGHT = 32
FILL_S_MAX = 600.0

READ_EPILOG = f"""\
\b
Examples:
  corfu bench read                                  scan 64 MB repeatedly, from memory
  corfu bench read --cold --megabytes 1000          scan once, from disk
  corfu bench read --cluster 127.0.0.1:9700 --seconds 30     scan an existing log

A temporary cluster is filled first. A cluster named by --cluster is read as it is, unless
--megabytes is given. Latency is the wait for the next batch of a scan. CPU is per record read.

With --cold, the temporary cluster is stopped after it is filled, its files are evicted from the
page cache, and it is restarted. Each client then reads the log once.

{STATUS_HELP}"""


@click.command(epilog=READ_EPILOG)
@size_option()
@clients_option("Run N reader processes.")
@option(
    "--megabytes",
    type=click.IntRange(1, 1_000_000),
    help=f"Append N megabytes first.  [default: {MEGABYTES}, --cold: {COLD_MEGABYTES}, "
    "--cluster: none]",
)
@click.option("--cold", is_flag=True, help="Read from disk, not from memory.")
@stream_options
@set_option
@duration_options
@target_options
def read(
    spec: ClusterSpec,
    megabytes: int | None,
    cold: bool,
    output: str,
    **options: Any,
) -> None:
    """Measure read throughput and latency."""
    stream, keys = parse_stream_options(options)
    if cold and spec.cluster is not None:
        raise CommandError(
            "--cold restarts the cluster and cannot be used with --cluster", Status.USAGE
        )
    if megabytes is None and spec.cluster is None:
        megabytes = COLD_MEGABYTES if cold else MEGABYTES
    if cold:
        # Skip the warm-up, since each entry is read from disk only once.
        options["warmup"] = 0.0
    settings = {**options, "cold": cold, "megabytes": megabytes}
    job = JobSpec(kind=JobKind.SCAN, once=cold, stream=stream, settings=options["set"])

    async def work(show_status: StatusCallback) -> BenchResult:
        async with target(spec, show_status) as running:
            if megabytes is not None:
                show_status("appending")
                await fill(running.cluster, options["size"], megabytes, stream, keys)
            if cold:
                show_status("restarting the cluster with a cold page cache")
                await restart_cold(running.temporary)
            jobs, filled = [job] * options["clients"], ClusterSpec(cluster=running.cluster)
            return await measure_cluster("read", settings, jobs, filled, show_status)

    run_and_exit(work, output)


async def fill(cluster: str, size: int, megabytes: int, stream: str, keys: int) -> None:
    """Append `megabytes` of records. Raises CommandError if that fails or takes too long."""
    job = JobSpec(
        kind=JobKind.APPEND,
        cluster=cluster,
        size=size,
        batch=max(1, FILL_CALL_BYTES // (size + 4)),
        inflight=FILL_INFLIGHT,
        limit=max(1, megabytes * 1_000_000 // size),
        stream=stream,
        keys=keys,
    )
    result = await measure(
        "fill", {"warmup": 0.0, "seconds": FILL_S_MAX}, [job], ClusterInfo({}, [])
    )
    if result.interrupted:
        raise KeyboardInterrupt
    if result.errors or result.stats[0].seconds >= FILL_S_MAX:
        reason = next(iter(result.errors), f"it took longer than {FILL_S_MAX:.0f} s")
        raise CommandError(f"could not fill the log at {cluster}: {reason}", Status.NO)


async def restart_cold(local: LocalCluster) -> None:
    """Stop a cluster, evict its files from the page cache, and start it again."""
    await local.stop()
    for path in sorted(local.folder.rglob("*")):
        if path.is_file():
            await asyncio.to_thread(evict_from_page_cache, path)
    await local.start()
    await local.serving()


def evict_from_page_cache(path: Path) -> None:
    """Sync a file and evict it from the page cache."""
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(descriptor)

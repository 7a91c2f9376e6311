"""`corfu bench read`: read throughput and latency, from memory or from disk."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import option
from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.tools.lab.bench.benchmark import make_plan, measure, prepare
from corfu.tools.lab.bench.jobs.base import JobKind, JobSpec
from corfu.tools.lab.bench.options import (
    clients_option,
    duration_options,
    inflight_option,
    parse_stream_options,
    set_option,
    size_option,
    stream_options,
    target_options,
)
from corfu.tools.lab.bench.report import on_cluster, run_and_exit
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.target import ClusterSpec, Target

MEGABYTES = 64
"""Default amount of data. It fits in the memory of the units of two chains."""

COLD_MEGABYTES = 256
FILL_CALL_BYTES = 48 << 10
FILL_INFLIGHT = 32

READ_EPILOG = f"""\
\b
Examples:
  corfu bench read                                  scan 64 MB repeatedly, from memory
  corfu bench read --cold --megabytes 1000          scan once, from disk
  corfu bench read --random --inflight 64           read single entries at random offsets
  corfu bench read --cluster 127.0.0.1:9700 --seconds 30     scan an existing log

A temporary cluster is filled first. A cluster named by --cluster is read as it is, unless
--megabytes is given. Latency is the wait for the next batch of a scan, or with --random the
duration of one `log.read` call. CPU is per record read.

With --cold, the temporary cluster is stopped after it is filled, its files are evicted from the
page cache, and it is restarted. Each client then reads the log once.

{STATUS_HELP}"""


@click.command(epilog=READ_EPILOG)
@size_option()
@clients_option("Run N reader processes.")
@click.option("--random", is_flag=True, help="Read entries at random offsets; do not scan.")
@inflight_option("Keep N reads in flight per client, with --random.", 1)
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
    random: bool,
    megabytes: int | None,
    cold: bool,
    output: str,
    plot: Path | None,
    **options: Any,
) -> None:
    """Measure read throughput and latency."""
    stream, keys = parse_stream_options(options)
    if stream and random:
        raise click.UsageError("--random reads entries of all streams: omit --stream")
    if cold and spec.cluster is not None:
        raise CommandError(
            "--cold restarts the cluster and cannot be used with --cluster", Status.USAGE
        )
    if megabytes is None and spec.cluster is None:
        megabytes = COLD_MEGABYTES if cold else MEGABYTES
    if cold and not random:
        # Skip the warm-up, since each entry is read from disk only once.
        options["warmup"] = 0.0
    settings = {**options, "random": random, "cold": cold, "megabytes": megabytes}
    plan = make_plan("read", settings)

    async def work(target: Target) -> BenchResult:
        if megabytes is not None:
            fill = replace(fill_spec(target, options["size"], megabytes), stream=stream, keys=keys)
            await prepare(target, [("producer", fill)])
        if cold:
            target.show_status("restarting the cluster with a cold page cache")
            await restart_cold(target.temporary)
        job = JobSpec(
            kind=JobKind.READ if random else JobKind.SCAN,
            cluster=target.cluster,
            inflight=options["inflight"],
            once=cold,
            stream=stream,
            settings=options["set"],
        )
        return await measure(plan, target, [("client", job)] * options["clients"])

    run_and_exit(on_cluster(spec, work), output, plot)


def fill_spec(target: Target, size: int, megabytes: int) -> JobSpec:
    """Return the spec of a producer that appends `megabytes` of records and exits."""
    return JobSpec(
        kind=JobKind.APPEND,
        cluster=target.cluster,
        size=size,
        batch=max(1, FILL_CALL_BYTES // (size + 4)),
        inflight=FILL_INFLIGHT,
        limit=max(1, megabytes * 1_000_000 // size),
    )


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

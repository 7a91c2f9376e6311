"""`corfu bench archive`: the cost and speed of the archive, compared with its goals."""

from __future__ import annotations

from dataclasses import asdict, replace
from functools import partial
from typing import Any

import click

from corfu.messages import ARCHIVERS_MAX
from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.common.options import number_option, option, output_option
from corfu.tools.lab.bench.archive_backup import measure_backup
from corfu.tools.lab.bench.archive_goals import GOALS
from corfu.tools.lab.bench.archive_target import archive_target
from corfu.tools.lab.bench.archive_workloads import (
    LOAD_MB_PER_S,
    History,
    Sizes,
    measure_compaction,
    measure_latency,
    measure_retention,
    measure_worker,
)
from corfu.tools.lab.bench.goals import Figures
from corfu.tools.lab.bench.options import seconds_option, temporary_cluster_options, work_option
from corfu.tools.lab.bench.report import print_goals, run_workloads
from corfu.tools.lab.bench.target import ClusterSpec, StatusCallback

WORKLOADS = ("latency", "worker", "retention", "lookup", "scan", "compaction", "backup")

EPILOG = f"""\
\b
Examples:
  corfu bench archive                          all workloads, in about six minutes
  corfu bench archive --work worker,scan --sync os
  corfu bench archive --work compaction --updates 1000000 --keys 10000 -o json

\b
Workloads:
  latency     serial appends beside a load of {LOAD_MB_PER_S} MB/s, without and with the archive
  worker      the worker's throughput per CPU second, for entries of 32 KB and of 1 KB
  retention   size and writes of the archive if 90 % of the records are short-lived
  lookup      a scan of a rare stream in a large archive
  scan        a scan of that whole archive
  compaction  updates of random keys in a compacted stream
  backup      the lag of `corfu backup --follow` at {LOAD_MB_PER_S} MB/s

Each runs on a new temporary cluster, whose archive is in folders and evicts at once (--hot 0). A
missed goal does not change the exit status, which is 1 if an append fails or a record is missing.

{STATUS_HELP}"""

_ON_ONE_CLUSTER = {
    "worker": measure_worker,
    "retention": measure_retention,
    "compaction": measure_compaction,
    "backup": measure_backup,
}


async def _measure(
    wanted: list[str], spec: ClusterSpec, sizes: Sizes, work: str, show_status: StatusCallback
) -> dict[str, Figures]:
    """Run a workload, and any other wanted one that can share its cluster."""
    if work == "latency":
        return {work: await measure_latency(spec, sizes, show_status)}
    async with archive_target(spec, show_status) as found:
        if work in _ON_ONE_CLUSTER:
            return {work: await _ON_ONE_CLUSTER[work](found, sizes)}
        history = History(found, sizes)
        await history.fill()
        # The lookup comes first, because a scan fills the archivers' caches.
        reads = {"lookup": history.measure_lookup, "scan": history.measure_scan}
        return {name: await read() for name, read in reads.items() if name in wanted}


@click.command(epilog=EPILOG)
@work_option(WORKLOADS)
@option("--rounds", default=3, help="latency: Alternate the two clusters N times.")
@seconds_option("--seconds", 10.0, "latency: Measure N s per turn.")
@option("--megabytes", default=1000, help="worker, retention: Append N MB.")
@option("--entries", default=200_000, help="worker: Then append N entries of 1 KB.")
@option("--history-megabytes", default=2000, help="lookup, scan: Append N MB.")
@option("--rare", default=1000, help="lookup: Give each rare stream N records.")
@option("--updates", default=10_000_000, help="compaction: Append N updates.")
@number_option("--keys", 10_000_000, 100_000, "compaction: Choose among N keys.")
@seconds_option("--backup-seconds", 55.0, "backup: Append for N seconds.")
@number_option("--archivers", ARCHIVERS_MAX, 1, "Start N archivers.")
@temporary_cluster_options
@output_option
def archive(
    spec: ClusterSpec, wanted: list[str], archivers: int, output: str, **options: Any
) -> None:
    """Measure the archive: its worker, retention, reads, compaction and backup."""
    spec, sizes = replace(spec, archivers=archivers), Sizes(**options)
    results = run_workloads(wanted, partial(_measure, wanted, spec, sizes))
    print_goals("archive", asdict(sizes), spec, results, GOALS, output)

"""`corfu bench transactions`: conditional appends, tables, processing and mirrors."""

from __future__ import annotations

from dataclasses import asdict
from functools import partial
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option, option, output_option
from corfu.tools.lab.bench import transaction_workloads as workloads
from corfu.tools.lab.bench.contention_workload import measure_contention
from corfu.tools.lab.bench.emulated_hosts import unavailable_reason
from corfu.tools.lab.bench.goals import Figures
from corfu.tools.lab.bench.mirror_workload import measure_mirror
from corfu.tools.lab.bench.options import seconds_option, temporary_cluster_options, work_option
from corfu.tools.lab.bench.report import print_goals, run_workloads
from corfu.tools.lab.bench.target import ClusterSpec, StatusCallback, target

_ON_ONE_CLUSTER = {
    "plain": workloads.measure_plain,
    "latency": workloads.measure_latency,
    "commits": workloads.measure_commits,
    "contention": measure_contention,
    "process": workloads.measure_process,
    "load": workloads.measure_load,
}
WORKLOADS = (*_ON_ONE_CLUSTER, "mirror")

EPILOG = f"""\
\b
Examples:
  sudo corfu bench transactions                all workloads, in about five minutes
  corfu bench transactions --work latency,process --sync os
  corfu bench transactions --work load --keys 100000 -o json

\b
Workloads:
  plain       serial plain appends, alone and beside {workloads.BACKGROUND_PER_S} commits per second
  latency     a conditional append, a transaction and `get`, compared with plain calls
  commits     {workloads.CLIENTS} clients with disjoint keys, while leaders are killed
  contention  increments of one row by one client, many tasks and many processes
  process     one member that processes a backlog exactly once
  load        the first read of a large table
  mirror      a mirror's throughput and lag over an emulated link (needs Linux and root)

Each runs on a new temporary cluster. A missed goal does not change the exit status, which is 1 if a
call fails or a record is missing.

{STATUS_HELP}"""


async def _measure(
    spec: ClusterSpec, sizes: workloads.Sizes, work: str, show_status: StatusCallback
) -> dict[str, Figures]:
    if work == "mirror":
        return {work: await measure_mirror(spec, sizes, show_status)}
    async with target(spec, show_status) as running:
        return {work: await _ON_ONE_CLUSTER[work](running, sizes)}


@click.command(epilog=EPILOG)
@work_option(WORKLOADS)
@option("--rounds", default=3, help="plain, latency, contention: Alternate the cases N times.")
@seconds_option(
    "--seconds", 10.0, "plain, commits, contention, mirror: Measure each case for N seconds."
)
@option("--calls", default=1000, help="latency: Make N calls of each kind.")
@number_option("--failovers", None, 1, "commits: Kill N leaders per case.", minimum=0)
@option("--tasks", default=1000, help="contention: Run N tasks in one client.")
@option("--processes", default=16, help="contention: Run N processes.")
@option("--records", default=300_000, help="process: Process N records.")
@option("--keys", default=1_000_000, help="load: Give the table N rows.")
@option("--megabytes", default=300, help="mirror: Copy a backlog of N MB.")
@option(
    "--round-trip-ms",
    type=click.FloatRange(0, 1000),
    default=80.0,
    help="mirror: Give the link a round trip of N ms.",
)
@temporary_cluster_options
@output_option
def transactions(spec: ClusterSpec, wanted: list[str], output: str, **options: Any) -> None:
    """Measure conditional appends, tables, exactly-once processing and mirrors."""
    if "mirror" in wanted:
        reason = (
            "its source has no keys, so omit --require-keys"
            if spec.sealed
            else unavailable_reason()
        )
        if reason is not None:
            text = f"the mirror workload cannot run: {reason}, or select others with --work"
            raise CommandError(text, Status.USAGE)
    sizes = workloads.Sizes(**options)
    results = run_workloads(wanted, partial(_measure, spec, sizes))
    print_goals("transactions", asdict(sizes), spec, results, workloads.GOALS, output)

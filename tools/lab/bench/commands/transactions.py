"""`corfu bench transactions`: conditional appends, tables, processing and mirrors."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

import click

from corfu.tools.cli.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.options import output_option
from corfu.tools.cli.runner import run
from corfu.tools.cli.tables import new_console
from corfu.tools.lab.bench import transaction_workloads as workloads
from corfu.tools.lab.bench.bench_command import (
    option,
    parse_names,
    pop_cluster_spec,
    print_report,
    temporary_cluster_options,
)
from corfu.tools.lab.bench.benchmark import StatusCallback
from corfu.tools.lab.bench.emulated_hosts import unavailable_reason
from corfu.tools.lab.bench.goals import Figures, goal_table, judge
from corfu.tools.lab.bench.mirror_workload import measure_mirror
from corfu.tools.lab.bench.target import ClusterSpec, target

_ON_ONE_CLUSTER = {
    "plain": workloads.measure_plain,
    "latency": workloads.measure_latency,
    "commits": workloads.measure_commits,
    "process": workloads.measure_process,
    "load": workloads.measure_load,
}
WORKLOADS = (*_ON_ONE_CLUSTER, "mirror")

EPILOG = f"""\
\b
Examples:
  sudo corfu bench transactions                all workloads, in about three minutes
  corfu bench transactions --work latency,process --sync os
  corfu bench transactions --work load --keys 100000 -o json

\b
Workloads:
  plain    serial plain appends, alone and beside {workloads.BACKGROUND_PER_S} commits per second
  latency  a conditional append, a transaction and `get`, compared with plain calls
  commits  {workloads.CLIENTS} clients with disjoint keys, while leaders are killed
  process  one member that processes a backlog exactly once
  load     the first read of a large table
  mirror   a mirror's throughput and lag over an emulated link (needs Linux and root)

Each runs on a new temporary cluster. A missed goal does not change the exit status. That is 1 if a
call fails or a record is missing.

{STATUS_HELP}"""


async def _measure(
    work: str, spec: ClusterSpec, sizes: workloads.Sizes, show_status: StatusCallback
) -> Figures:
    if work == "mirror":
        return await measure_mirror(spec, sizes, show_status)
    async with target(spec, show_status) as running:
        return await _ON_ONE_CLUSTER[work](running, sizes, show_status)


@click.command(epilog=EPILOG)
@click.option("--work", metavar="NAME,...", help="Run only these workloads.  [default: all]")
@option("--rounds", default=3, help="plain, latency: Alternate the compared cases N times.")
@option(
    "--seconds",
    type=click.FloatRange(min=0.1),
    default=10.0,
    help="plain, commits, mirror: Measure each case for N seconds.",
)
@option("--calls", default=1000, help="latency: Make N calls of each kind.")
@option("--failovers", type=click.IntRange(0), default=1, help="commits: Kill N leaders per case.")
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
def transactions(work: str | None, output: str, **options: Any) -> None:
    """Measure conditional appends, tables, exactly-once processing and mirrors."""
    spec = pop_cluster_spec(options)
    wanted = parse_names("--work", ",".join(WORKLOADS) if work is None else work, WORKLOADS)
    if "mirror" in wanted:
        reason = "its source has no keys, so omit --sealed" if spec.sealed else unavailable_reason()
        if reason is not None:
            text = f"the mirror workload cannot run: {reason}, or select others with --work"
            raise CommandError(text, Status.USAGE)
    sizes = workloads.Sizes(**options)

    async def measure_all() -> dict[str, Figures]:
        results = {}
        with new_console(stderr=True).status("", refresh_per_second=4) as status:
            for name in wanted:

                def show_status(text: str, name: str = name) -> None:
                    status.update(f"{name}: {text}")

                results[name] = await _measure(name, spec, sizes, show_status)
        return results

    outcomes = judge(run(measure_all()), workloads.GOALS)
    shape = {name: getattr(spec, name) for name in ("chains", "replicas", "sealed")}
    settings = {**asdict(sizes), **shape, "sync": spec.sync.value}
    print_report("transactions", settings, goal_table(outcomes), output, results=outcomes)

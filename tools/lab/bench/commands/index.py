"""`corfu bench index`: whether small reads and starts get slower with more unrelated data."""

from __future__ import annotations

from dataclasses import asdict, replace
from functools import partial
from typing import Any

import click

from corfu.tools.cli.common.extras import require_packages
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option, option, output_option
from corfu.tools.cli.local.dev import require_gateway_extras
from corfu.tools.lab.bench.goals import MB
from corfu.tools.lab.bench.index_gateways import GATEWAYS
from corfu.tools.lab.bench.index_runner import GOALS, WORKLOADS, measure_index
from corfu.tools.lab.bench.index_workloads import RECORDS, IndexSizes
from corfu.tools.lab.bench.options import temporary_cluster_options, work_option
from corfu.tools.lab.bench.report import print_goals, run_with_status
from corfu.tools.lab.bench.target import ClusterSpec, temporary_folder

EPILOG = f"""\
\b
Examples:
  corfu bench index --chains 1 --copies 1 --sync os     logs of 1 GB and 10 GB
  corfu bench index --megabytes 100 --work quiet,key,row

\b
Workloads:
  quiet, key              a scan of the {RECORDS} records of a quiet stream, or of one key
  row                     a read of one row of a table
  group, process, queue   a new consumer joins, handles a quiet stream, and leaves
  kafka, kinesis, pulsar  a gateway's process starts, and a client reads a quiet stream

Each is the first call of a new connection. It runs on two temporary clusters, of which one has
--factor times the data: first on running units, then after a restart, and then from the archive.
A missed goal does not change the exit status.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@work_option(WORKLOADS)
@option("--megabytes", default=1000, help="Give the smaller log N MB of another stream.")
@option("--keys", default=20_000, help=f"Give its keyed stream N keys of {RECORDS} records.")
@option("--rows", default=50_000, help="Give its table N rows.")
@option("--factor", default=10, help="Give the larger log N times as much of all three.")
@number_option("--samples", 1000, 21, "Report the median of N reads.")
@temporary_cluster_options
@output_option
def index(spec: ClusterSpec, wanted: list[str], output: str, **options: Any) -> None:
    """Measure small reads and starts in a log, and in a much larger one."""
    if spec.sealed and not set(wanted).isdisjoint(GATEWAYS):
        text = "the gateways' clients do not log in: with --require-keys, omit them from --work"
        raise CommandError(text, Status.USAGE)
    require_gateway_extras(**{name: name in wanted for name in GATEWAYS})
    if "pulsar" in wanted:
        require_packages("bench", ["pulsar"])
    sizes = IndexSizes(**options)
    bytes_needed = int(sizes.megabytes * MB) * (1 + sizes.factor) * (spec.replicas + 1)
    with temporary_folder(spec.parent, bytes_needed) as folder:
        spec = replace(spec, archivers=1, parent=folder)
        results = run_with_status(partial(measure_index, spec, sizes, wanted))
    print_goals("index", asdict(sizes), spec, results, GOALS, output)

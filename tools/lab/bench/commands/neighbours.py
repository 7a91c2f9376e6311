"""`corfu bench neighbours`: the latency of other clients beside a slow writer."""

from __future__ import annotations

import textwrap
from functools import partial
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.common.options import number_option, option, output_option
from corfu.tools.cli.common.tables import print_sections
from corfu.tools.lab.bench.neighbours.kinds import DEFAULT_WRITERS, READERS, WriterKind
from corfu.tools.lab.bench.neighbours.results import latency_table, writer_table
from corfu.tools.lab.bench.neighbours.runner import Plan, measure_neighbours
from corfu.tools.lab.bench.options import parse_names, temporary_cluster_options
from corfu.tools.lab.bench.report import on_cluster, print_report, run_with_status
from corfu.tools.lab.bench.target import ClusterSpec
from corfu.tools.lab.nemesis.services import require_extras

_DEFAULTS = textwrap.fill(", ".join(DEFAULT_WRITERS), 90, break_on_hyphens=False)

EPILOG = f"""\
\b
Examples:
  corfu bench neighbours --sync os             the default writers, in about six minutes
  corfu bench neighbours --writers killed,frozen-1mib-kafka --readers follower,kafka -o json

\b
A writer is named FAULT[-SIZE][-TARGET][-own]:
  FAULT   blocked (event loop), gil, frozen, killed, distant (50 ms), large (16 MiB) or none
  SIZE    100kb, 1mib or 16mib, instead of 200 bytes
  TARGET  conditional, table, kafka, pulsar or kinesis, instead of a plain stream
  own     measures followers of its own stream and of the whole log, after the first second

\b
Default writers:
{textwrap.indent(_DEFAULTS, "  ")}

Each alternates with a prompt writer of the same rate and CPU use, on a temporary cluster. A missed
goal does not change the exit status. Gateways require `pip install
'corfu-log[bench,kafka,pulsar]'`.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@click.option(
    "--writers",
    metavar="NAME,...",
    default=",".join(DEFAULT_WRITERS),
    help="Measure these writers.  [default: see below]",
)
@click.option(
    "--readers",
    metavar="NAME,...",
    default=",".join(READERS),
    help=f"Run these readers of other streams.  [default: {', '.join(READERS)}]",
)
@number_option("--rounds", None, 5, "Alternate the prompt and the slow writer N times.")
@option("--seconds", type=click.FloatRange(1, 60), default=2.0, help="Measure N s per turn.")
@number_option("--rate", 1000, 20, "Send N records per second to each reader.", minimum=2)
@temporary_cluster_options
@output_option
def neighbours(spec: ClusterSpec, writers: str, readers: str, output: str, **sizes: Any) -> None:
    """Measure how much a slow writer delays other clients."""
    try:
        kinds = list(dict.fromkeys(WriterKind.parse(name.strip()) for name in writers.split(",")))
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    plan = Plan(writers=kinds, readers=parse_names("--readers", readers, READERS), **sizes)
    require_extras(plan.gateways)
    work = on_cluster(spec, partial(measure_neighbours, plan=plan))
    results = run_with_status(work, refreshes_per_s=1)
    shape = {"chains": spec.chains, "replicas": spec.replicas, "sealed": spec.sealed}
    settings = {**sizes, **shape, "sync": spec.sync.value}
    print_report("neighbours", settings, latency_table(results), output, results=results)
    if output != "json":
        print_sections(writer_table(results))

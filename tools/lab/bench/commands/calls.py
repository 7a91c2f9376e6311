"""`corfu bench calls`: the cost of every public call and data command, and its cliffs."""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import Any, get_args

import click

from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, SilentExit, Status
from corfu.tools.cli.common.options import POSITIVE, option, output_option
from corfu.tools.cli.common.tables import plain_table
from corfu.tools.lab.bench.call_runner import CallRunner
from corfu.tools.lab.bench.call_table import WORKLOADS, Workload
from corfu.tools.lab.bench.cliffs import Age, Cliff, Cost, Interface, Writer, find_cliffs
from corfu.tools.lab.bench.options import names_option, parse_integers, temporary_cluster_options
from corfu.tools.lab.bench.peers.processes import missing_package
from corfu.tools.lab.bench.report import print_report, run_with_status
from corfu.tools.lab.bench.stats.formatting import count_text
from corfu.tools.lab.bench.target import ClusterSpec

EPILOG = f"""\
\b
Examples:
  corfu bench calls --work 'Table.*' --writer native      tables, in every variant
  corfu bench calls --interface embedded                  no servers
  corfu bench calls -o json                               everything, which takes a long time

Each workload makes one small call, such as Table.get, with a new log object. The log has a stream
and a table with --records records each, which are young (on the storage units) or evicted (only in
the archive). A figure is the fastest sample, in ms. Deletions run last, and at the last age.

A cliff is a cost that is 3 times that with fewer records, or 10 times that with another interface,
age or writer, and at least 20 ms more. The exit status is 1 if a workload fails, but not for a
cliff. Requires `pip install 'corfu-log[arrow,bench,kafka]'`.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@option("--work", type=str, default="*", metavar="PATTERN,...", help="Run these workloads.")
@names_option("--interface", get_args(Interface), "Use these APIs, or the command line.")
@option(
    "--records",
    type=str,
    default="1000,1000000",
    metavar="N,...",
    help="Fill logs with this many records.",
)
@names_option("--age", get_args(Age), "Measure records of these ages.")
@names_option("--writer", get_args(Writer), "Write the streams with these clients.")
@option("--samples", default=5, help="Make each call N times. Slow ones stop after two.")
@option("--timeout", type=POSITIVE, default=120.0, help="Fail a workload after N seconds.")
@output_option
@temporary_cluster_options
def calls(spec: ClusterSpec, output: str, **options: Any) -> None:
    """Measure every public call and data command, and find costs that grow with the log."""
    sizes = parse_integers("--records", options["records"], 100_000_000)
    if any(size % 1000 for size in sizes):
        raise CommandError("--records must be multiples of 1000", Status.USAGE)
    if "kafka" in options["writer"] and (
        why := missing_package("confluent_kafka", "confluent-kafka")
    ):
        raise CommandError(f"cannot use --writer kafka: {why}", Status.LOCAL)
    runner = CallRunner(
        spec=spec,
        workloads=_select(options["work"].split(",")),
        interfaces=options["interface"],
        sizes=sizes,
        ages=options["age"],
        writers=options["writer"],
        samples=options["samples"],
        timeout_s=options["timeout"],
    )
    try:
        run_with_status(runner.run)
    finally:
        if runner.costs:
            _report(runner.costs, options, output)
    if any(cost.error for cost in runner.costs):
        raise SilentExit(Status.NO)


def _select(patterns: list[str]) -> list[Workload]:
    for pattern in patterns:
        if not any(fnmatchcase(each.name, pattern) for each in WORKLOADS):
            raise CommandError(
                f"--work {pattern!r} matches no workload: expected a name such as Table.get",
                Status.USAGE,
            )
    return [each for each in WORKLOADS if any(fnmatchcase(each.name, p) for p in patterns)]


def _report(costs: list[Cost], settings: dict[str, Any], output: str) -> None:
    """Print a row for each workload and interface, and then the cliffs and the errors."""
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for cost in costs:
        variant = cost.variant
        cells = rows.setdefault((cost.work, variant.interface), {})
        cells[f"{variant.records:,}\n{variant.age}\n{variant.writer}"] = (
            "failed" if cost.error else count_text(cost.ms)
        )
    columns = dict.fromkeys(column for cells in rows.values() for column in cells)
    table, cliffs = plain_table("workload", "interface", *columns), find_cliffs(costs)
    for key, cells in sorted(rows.items()):
        table.add_row(*key, *(cells.get(column, "") for column in columns))
    print_report("calls", settings, table, output, costs=costs, cliffs=cliffs)
    if output != "json":
        errors = [
            f"ERROR {each.work} ({each.variant}): {each.error}" for each in costs if each.error
        ]
        click.echo("\n".join(["", *map(_cliff_text, cliffs), *errors]))


def _cliff_text(cliff: Cliff) -> str:
    cost, other = cliff.cost, getattr(cliff.base.variant, cliff.dimension)
    return (
        f"cliff: {cost.work} ({cost.variant}) takes {count_text(cost.ms)} ms, but "
        f"{count_text(cliff.base.ms)} ms with --{cliff.dimension} {other}"
    )

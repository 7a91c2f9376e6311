"""`corfu bench tenants`: the cost of rights and the accuracy of quotas, against their goals."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.common.options import option, output_option
from corfu.tools.lab.bench.comparison_command import unavailable
from corfu.tools.lab.bench.goals import Figures
from corfu.tools.lab.bench.options import seconds_option, temporary_cluster_options, work_option
from corfu.tools.lab.bench.report import print_goals, run_workloads
from corfu.tools.lab.bench.target import ClusterSpec, StatusCallback
from corfu.tools.lab.bench.tenant_workloads import GOALS, WORKLOADS, Sizes, tenant_site

EPILOG = f"""\
\b
Examples:
  corfu bench tenants --sync os                all workloads, in about three minutes
  corfu bench tenants --work rates --quota-mb 10 -o json

\b
Workloads:
  rules      throughput of a tenant with 10,000 rules, and of a writer key, in batches of 10 KB
  change     time until a new or removed rule applies to a connected client
  rates      what two producers and two consumers of one tenant achieve, against its quotas
  neighbour  a tenant's serial latency, alone and beside one that offers ten times its quota

Each runs librdkafka against a new temporary cluster with keys and one gateway. A missed goal does
not change the exit status. Requires `pip install 'corfu-log[bench,kafka]'`.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@work_option(WORKLOADS)
@option("--rounds", default=5, help="rules, change, neighbour: Alternate the two sides N times.")
@seconds_option("--seconds", 2.0, "rules, neighbour: Measure N s per turn.")
@seconds_option("--rate-seconds", 30.0, "rates: Measure for N seconds.")
@option(
    "--quota-mb",
    type=click.FloatRange(min=0.1),
    default=2.0,
    help="rates, neighbour: Set quotas of N MB/s.",
)
@temporary_cluster_options
@output_option
def tenants(spec: ClusterSpec, wanted: list[str], output: str, **options: Any) -> None:
    """Measure the cost of tenants' rights, and the accuracy of quotas."""
    unavailable(["gateway"], is_required=True)
    spec, sizes = replace(spec, sealed=True), Sizes(**options)

    async def measure_one(name: str, show_status: StatusCallback) -> dict[str, Figures]:
        async with tenant_site(spec, show_status) as site:
            return {name: await WORKLOADS[name](site, sizes)}

    print_goals("tenants", asdict(sizes), spec, run_workloads(wanted, measure_one), GOALS, output)

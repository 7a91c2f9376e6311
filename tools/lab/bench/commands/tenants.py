"""`corfu bench tenants`: the cost of rights and the accuracy of quotas, against their goals."""

from __future__ import annotations

from dataclasses import asdict
from functools import partial
from typing import Any

import click

from corfu.tools.cli.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.options import output_option
from corfu.tools.cli.runner import run
from corfu.tools.cli.tables import new_console
from corfu.tools.lab.bench.bench_command import (
    option,
    parse_names,
    pop_cluster_spec,
    print_report,
    temporary_cluster_options,
)
from corfu.tools.lab.bench.comparison_command import unavailable
from corfu.tools.lab.bench.goals import Figures, goal_table, judge
from corfu.tools.lab.bench.peers.base import PeerError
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

_positive_option = partial(option, type=click.FloatRange(min=0.1))


@click.command(epilog=EPILOG)
@click.option("--work", metavar="NAME,...", help="Run only these workloads.  [default: all]")
@option("--rounds", default=5, help="rules, change, neighbour: Alternate the two sides N times.")
@_positive_option("--seconds", default=2.0, help="rules, neighbour: Measure N s per turn.")
@_positive_option("--rate-seconds", default=30.0, help="rates: Measure for N seconds.")
@_positive_option("--quota-mb", default=2.0, help="rates, neighbour: Set quotas of N MB/s.")
@temporary_cluster_options
@output_option
def tenants(work: str | None, output: str, **options: Any) -> None:
    """Measure the cost of tenants' rights, and the accuracy of quotas."""
    spec = pop_cluster_spec(options)
    wanted = parse_names("--work", ",".join(WORKLOADS) if work is None else work, tuple(WORKLOADS))
    unavailable(["gateway"], is_required=True)
    sizes = Sizes(**options)

    async def measure_all() -> dict[str, Figures]:
        results = {}
        with new_console(stderr=True).status("", refresh_per_second=4) as status:
            for name in wanted:
                show_status = partial(lambda name, text: status.update(f"{name}: {text}"), name)
                try:
                    async with tenant_site(spec, show_status) as site:
                        results[name] = await WORKLOADS[name](site, sizes)
                except PeerError as error:
                    raise CommandError(f"{name}: {error}", Status.NO) from error
        return results

    outcomes = judge(run(measure_all()), GOALS)
    shape = {"chains": spec.chains, "replicas": spec.replicas, "sync": spec.sync.value}
    print_report("tenants", asdict(sizes) | shape, goal_table(outcomes), output, results=outcomes)

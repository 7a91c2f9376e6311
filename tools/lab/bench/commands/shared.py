"""`corfu bench shared`: small programs on a cluster with other clients, compared with NATS."""

from __future__ import annotations

from contextlib import AsyncExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.common.options import option, output_option
from corfu.tools.lab.bench.comparison_command import unavailable
from corfu.tools.lab.bench.goals import MB, Figures
from corfu.tools.lab.bench.index_workloads import RECORDS
from corfu.tools.lab.bench.options import (
    compared_sync_option,
    data_option,
    seconds_option,
    work_option,
)
from corfu.tools.lab.bench.peers.base import Setup
from corfu.tools.lab.bench.peers.nats import SERVERS, NatsServers
from corfu.tools.lab.bench.report import print_goals, run_with_status
from corfu.tools.lab.bench.shared_clients import System
from corfu.tools.lab.bench.shared_workloads import (
    CONNECTIONS,
    FOLLOWERS,
    GOALS,
    SLOW_WRITERS,
    WORKLOADS,
    SharedSizes,
    compare,
)
from corfu.tools.lab.bench.target import ClusterSpec, StatusCallback, target, temporary_folder
from corfu.types import SyncMode

EPILOG = f"""\
\b
Examples:
  corfu bench shared
  corfu bench shared --work quiet,key,row --megabytes 100

\b
Workloads:
  neighbours  delivery beside {SLOW_WRITERS} writers of another stream that block their event loops
  fanout      delivery to {FOLLOWERS} followers of one stream
  writers     {CONNECTIONS} connections append one record at a time
  updates     {CONNECTIONS} connections each read and update their own row
  row         a new connection reads one row of a table
  key         a new connection reads the {RECORDS} records of one key
  quiet       a new connection reads a stream of {RECORDS} records, among those of another

One chain of three units alternates with three NATS JetStream servers. Requires nats-server and
`pip install 'corfu-log[bench]'`. A missed goal does not change the exit status.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@work_option(WORKLOADS)
@option("--megabytes", default=1000, help="Surround the quiet stream with N MB of another.")
@option("--keys", default=20_000, help="Give the keyed stream N keys.")
@option("--rows", default=50_000, help="Give the table N rows.")
@option("--rounds", default=5, help="Report the medians of N rounds.")
@seconds_option("--seconds", 3, "Measure deliveries and rates for N seconds in each round.")
@compared_sync_option
@data_option
@output_option
def shared(wanted: list[str], sync: str, data: Path | None, output: str, **options: Any) -> None:
    """Compare small programs on a shared cluster with NATS JetStream."""
    unavailable(["nats"], is_required=True)
    sizes = SharedSizes(**options)
    settings = asdict(sizes)
    spec = ClusterSpec(cluster=None, chains=1, sync=SyncMode(sync), parent=data)
    bulk_bytes = int(sizes.megabytes * MB) if "quiet" in wanted else 0

    async def measure(show_status: StatusCallback) -> dict[str, Figures]:
        async with AsyncExitStack() as stack, target(spec, show_status) as running:
            show_status("starting NATS")
            nats = NatsServers(Setup(sync=spec.sync), folder)
            await nats.start(stack)
            settings["nats_version"] = nats.version
            systems = System("corfu", running.cluster), System("nats", ",".join(nats.addresses))
            return {work: await compare(work, systems, sizes, show_status) for work in wanted}

    with temporary_folder(data, bulk_bytes * (spec.replicas + SERVERS)) as folder:
        results = run_with_status(measure)
    print_goals("shared", settings, spec, results, GOALS, output)

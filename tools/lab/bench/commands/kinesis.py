"""`corfu bench kinesis`: a Kinesis gateway beside kinesalite, against its goals."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option, option, output_option
from corfu.tools.cli.gateways.gateway_kinesis import require_kinesis_extra
from corfu.tools.lab.bench.goals import Figures, side_by_side
from corfu.tools.lab.bench.kinesis_workloads import GOALS, WORKLOADS, KinesisSizes, kinesis_servers
from corfu.tools.lab.bench.options import FOLDER, temporary_cluster_options, work_option
from corfu.tools.lab.bench.peers.base import PeerError
from corfu.tools.lab.bench.report import print_goals, run_with_status
from corfu.tools.lab.bench.target import ClusterSpec, StatusCallback

EPILOG = f"""\
\b
Examples:
  corfu bench kinesis --sync os
  npm install kinesalite && corfu bench kinesis --kinesalite node_modules/kinesalite

\b
Workloads:
  put_records  PutRecords with 500 records of 1 KB, on four connections
  get_records  GetRecords from the start of four shards, on one connection each
  put_record   latency of PutRecord with 1 KB
  subscribe    time from the start of a put until a subscriber has the record

They run against a new temporary cluster with one gateway. kinesalite keeps one copy, in memory. A
missed goal does not change the exit status. Requires `pip install 'corfu-log[kinesis]'`.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@work_option(WORKLOADS)
@option(
    "--kinesalite",
    type=FOLDER,
    metavar="DIR",
    help="Also measure kinesalite, from the folder of its npm package.",
)
@number_option("--records", None, 100_000, "put_records, get_records: Move N records.", 2000)
@number_option("--calls", 20_000, 2000, "put_record, subscribe: Time N calls.", minimum=10)
@temporary_cluster_options
@output_option
def kinesis(
    spec: ClusterSpec, wanted: list[str], kinesalite: Path | None, output: str, **options: Any
) -> None:
    """Measure a Kinesis gateway, optionally beside kinesalite."""
    require_kinesis_extra()
    if kinesalite is not None and shutil.which("node") is None:
        raise CommandError("kinesalite needs Node.js: put `node` in PATH", Status.USAGE)
    sizes = KinesisSizes(**options)

    async def measure_all(show_status: StatusCallback) -> dict[str, Figures]:
        results = {}
        async with kinesis_servers(spec, kinesalite, show_status) as servers:
            for name in wanted:
                by_server = {}
                for server in servers:
                    show_status(f"{name}: {server.name}")
                    try:
                        by_server[server.name] = await WORKLOADS[name](server, sizes)
                    except (ConnectionError, asyncio.IncompleteReadError) as error:
                        raise PeerError(f"{server.name}: {error}") from error
                results[name] = side_by_side(by_server, "kinesalite")
        return results

    print_goals("kinesis", asdict(sizes), spec, run_with_status(measure_all), GOALS, output)

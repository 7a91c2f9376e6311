"""`corfu deploy reserve`: reserve the ids of new servers in the cluster."""

from __future__ import annotations

import json

import click

from corfu.client.log_client import LogClient
from corfu.keys import Role
from corfu.messages import DirectoryIs, ReserveServerIds
from corfu.tools.cli.common.common_options import CommonOptions, common_options
from corfu.tools.cli.common.options import require_role
from corfu.types import ReplicaId, UnitId

from .deploy_format import parse_server


@click.command(
    epilog="""\
\b
Examples:
  corfu deploy reserve storage-7 sequencer-4

corfu deploy apply runs this before it formats a server. Each id must be higher than all that its
role has used or reserved, or else none is reserved.
"""
)
@click.argument("servers", nargs=-1, required=True, metavar="ROLE-ID...")
@common_options
def reserve(opts: CommonOptions, servers: tuple[str, ...]) -> None:
    """Reserve the ids of new replicas and units, so that no other operator gets them."""
    require_role(Role.ADMIN, "reserving server ids")
    parsed = list(map(parse_server, servers))
    replicas = tuple(ReplicaId(id_) for is_replica, id_ in parsed if is_replica)
    units = tuple(UnitId(id_) for is_replica, id_ in parsed if not is_replica)

    async def send(log: LogClient) -> None:
        message = ReserveServerIds(log.endpoint.new_request(), replicas, units)
        await log.directory.expect(
            DirectoryIs, message, log.internals.deadline(None), "reserve the ids"
        )

    opts.run(send)
    text = f"reserved {', '.join(servers)}"
    click.echo(json.dumps({"reserved": servers}) if opts.as_json else text)

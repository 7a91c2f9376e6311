"""`corfu service`: the gateways, archivers, mirrors and backups that the cluster expects."""

from __future__ import annotations

import click

from corfu.admin.services import add_service, read_services, remove_service
from corfu.client.log_client import LogClient
from corfu.cluster.addresses import parse_address
from corfu.health.services import service_json, state_text
from corfu.keys import Role
from corfu.messages import REPORT_VALID_S, ServiceKind
from corfu.tools.cli.common.common_options import CommonOptions, common_options
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import require_role
from corfu.tools.cli.common.tables import name_cell, plain_table, table_console
from corfu.tools.mirror.state import checked_mirror_name
from corfu.tools.mirror.status import MirrorMonitor

_KINDS = {each.label: each for each in ServiceKind}


@click.group(
    epilog="""\
\b
Examples:
  corfu service list
  corfu service remove kafka 10.0.0.3:9092

The cluster expects a service from its deployment or its first start on, and is degraded while it is
not running. A gateway or an archiver that starts at a new address takes the place of one that has
ended. A promotion removes a mirror, and corfu archive retire an archiver.
"""
)
def service() -> None:
    """List, add or remove the gateways, archivers, mirrors and backups that are expected."""


@service.command("list", epilog="\b\nExamples:\n  corfu service list -o json")
@common_options
def list_(opts: CommonOptions) -> None:
    """List the services, and whether each one runs and makes progress."""
    services = opts.run(read_services)
    if opts.as_json or not services:
        opts.report(list(map(service_json, services)), "no service is expected or running")
        return
    table = plain_table("kind", "name", "version", "state")
    for each in services:
        texts = each.report.name, each.report.version, state_text(each)
        table.add_row(each.report.kind.label, *map(name_cell, texts))
    table_console().print(table)


@service.command(epilog="\b\nExamples:\n  corfu service add kafka 10.0.0.3:9092")
@click.argument("kind", type=click.Choice(list(_KINDS)))
@click.argument("name")
@common_options
def add(kind: str, name: str, opts: CommonOptions) -> None:
    """Expect a service before its first start, as corfu deploy apply does.

    Except for a mirror, the next new service of that kind takes its place if NAME does not start.
    """
    require_role(Role.ADMIN, "adding a service")
    # Only the process of a Kinesis gateway or a backup knows its name, so any may stand for it.
    if kind == "mirror":
        checked_mirror_name(name)
    elif kind in ("kafka", "pulsar", "archiver"):
        parse_address(name)
    opts.run(lambda log: add_service(log, _KINDS[kind], name))
    opts.report({"kind": kind, "name": name}, f"{_KINDS[kind].noun} {name} is expected")


@service.command(
    epilog="""\
\b
Examples:
  corfu service remove pulsar 10.0.0.3:6650
  corfu service remove backup s3://bucket/shop
"""
)
@click.argument("kind", type=click.Choice(list(_KINDS)))
@click.argument("name")
@common_options
def remove(kind: str, name: str, opts: CommonOptions) -> None:
    """Stop expecting a service that no longer runs.

    No data is deleted, and the service is expected again if it starts. A mirror that has been
    created needs corfu mirror promote instead, and an archiver with files corfu archive retire.
    """
    require_role(Role.ADMIN, "removing a service")

    async def work(log: LogClient) -> None:
        await check_removable(log, _KINDS[kind], name)
        await remove_service(log, _KINDS[kind], name)

    opts.run(work)
    opts.report({"kind": kind, "name": name}, f"{_KINDS[kind].noun} {name} is no longer expected")


async def check_removable(log: LogClient, kind: ServiceKind, name: str) -> None:
    """Raise CommandError if a service is unknown, or would be reported even after its removal."""
    services = {(each.report.kind, each.report.name): each for each in await read_services(log)}
    if (service := services.get((kind, name))) is None:
        text = f"there is no service {kind.label} {name}: see corfu service list"
        raise CommandError(text, Status.NO)
    if kind is ServiceKind.MIRROR:
        mirror = next((e for e in await MirrorMonitor(log).poll() if e.name == name), None)
        if mirror is None or mirror.phase == "promoted":
            return
        # One that has caught up since its last heartbeat runs with another key, which needs a row.
        if mirror.lag_s is None or mirror.lag_s + REPORT_VALID_S > service.silent_s:
            text = f"mirror {name} has copies here: end it with corfu mirror promote {name}"
            raise CommandError(text, Status.NO)
    elif kind is ServiceKind.ARCHIVER:
        placement = (
            await log.archive.report_members(log.internals.deadline(None))
        ).members.placement
        if placement is not None and any(str(each.address) == name for each in placement.active):
            text = f"archiver {name} owns files of the archive: run corfu archive retire {name}"
            raise CommandError(text, Status.NO)

"""Keeps the cluster's table of expected services in step with a deployment. No I/O."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial

from corfu.messages import REPORT_VALID_S, ServiceKind
from corfu.sequencer.state.services import ServiceId
from corfu.tools.cli.common.failure import CommandError, Status

from .apply_assignment import option_value
from .apply_inventory import Phase, Server
from .apply_status import ClusterStatus, ListedService
from .deploy_kubernetes import domain_of, port_of
from .deploy_plan import ClusterPlan
from .programs import checked
from .rolling_restart import RollingRestart

_KINDS = {each.label: each for each in ServiceKind} | {"gateway": ServiceKind.KAFKA}


def service_of(plan: ClusterPlan, server: Server) -> ServiceId | None:
    """Return the row for a new server, if it is a service.

    If only its process knows its name, the row has the server's, until that process replaces it.
    """
    if (kind := _KINDS.get(server.role)) is None:
        return None
    options = server.new_options or server.options or ""
    address = option_value(options, "--advertise") or option_value(options, "--listen")
    if kind is ServiceKind.MIRROR:
        return ServiceId(kind, server.name.removeprefix("mirror-"))
    if kind is ServiceKind.ARCHIVER:
        return ServiceId(kind, server.address)
    if kind in (ServiceKind.KINESIS, ServiceKind.BACKUP):
        return ServiceId(kind, server.name)
    pod = f"{server.host}-{server.id}.{domain_of(plan, server.host)}:{port_of(plan, server.role)}"
    return ServiceId(kind, address or pod)


def add_services(
    rolling: RollingRestart, plan: ClusterPlan, servers: Sequence[Server], started: Sequence[Server]
) -> None:
    """Expect the new ones of some servers, before they are `started`. This may be repeated."""
    rows = rolling.wait(lambda: rolling.query(ClusterStatus, "status")).services
    for server in started:
        if server.phase is not Phase.NEW or (service := service_of(plan, server)) is None:
            continue
        kind, name = service.kind.label, service.name
        listed = sum(each.kind == kind and each.state != "scheduled" for each in rows)
        wanted = sum(each.role == server.role and not each.is_leaving for each in servers)
        # A row with the server's name is replaced only by a process that has no row yet.
        if name != server.name or listed < wanted:
            rolling.wait(partial(_change, rolling, "add", kind, name))


def wait_for_services(rolling: RollingRestart) -> None:
    """Wait until each expected service has started once. Raises CommandError."""

    def check() -> None:
        for row in rolling.query(ClusterStatus, "status").services:
            if row.state == "not_started":
                text = f"the service {row.kind} {row.name} has never started: read its log"
                raise CommandError(text, Status.NO)

    rolling.wait(check)


def remove_services(rolling: RollingRestart, stopped: Sequence[Server]) -> None:
    """Remove stopped servers from the table of expected services. This may be repeated."""
    if services := [each for each in stopped if each.role in _KINDS]:
        if not all(map(_name_pattern, services)):
            # Only its state identifies such a service, and a killed one still counts as running.
            rolling.sleep(REPORT_VALID_S)
        rolling.wait(partial(_remove, rolling, services))


def _remove(rolling: RollingRestart, services: Sequence[Server]) -> None:
    for row in rolling.query(list[ListedService], "service", "list"):
        own = [each for each in services if _KINDS[each.role].label == row.kind]
        has_ended = row.state not in ("running", "scheduled")
        is_named = (re.fullmatch(e, row.name) if e else has_ended for e in map(_name_pattern, own))
        if not (any(is_named) or any(each.name == row.name for each in own)):
            continue
        if row.kind == "mirror" and row.state != "not_started":
            rolling.report(
                f"warning: unless the mirror {row.name} runs on another machine, the cluster is "
                f"degraded until you run corfu mirror promote {row.name}"
            )
        else:
            _change(rolling, "remove", row.kind, row.name)


def _change(rolling: RollingRestart, verb: str, kind: str, name: str) -> None:
    checked(rolling.platform.corfu("service", verb, kind, name), f"{verb} the service {name}")


def _name_pattern(server: Server) -> str | None:
    """Return a regular expression for a server's name in the table; None if that is unknown."""
    options = server.options or ""
    listen, advertised = option_value(options, "--listen"), option_value(options, "--advertise")
    if server.role == "mirror":
        return re.escape(server.name.removeprefix("mirror-"))
    if server.role == "archiver":
        return re.escape(server.address)
    if server.role == "kinesis":
        # On a wildcard address, it is named after the address that its heartbeats come from.
        return None if advertised else re.escape(listen) or None
    if server.role == "backup" or not options:
        return None
    # Only a pod has no --listen in the inventory.
    return re.escape(advertised or listen) or rf"{re.escape(server.host)}-{server.id}\..*"

"""Ends the cluster's expectation of the services that `corfu deploy apply` takes away. No I/O."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial

from msgspec import Struct

from corfu.messages import REPORT_VALID_S, ServiceKind

from .apply_assignment import option_value
from .apply_inventory import Server
from .programs import checked
from .rolling_restart import RollingRestart

_KINDS = {each.label: each.label for each in ServiceKind} | {"gateway": ServiceKind.KAFKA.label}


class _Listed(Struct, frozen=True):
    """A row of `corfu service list -o json`."""

    kind: str
    name: str
    state: str


def remove_services(rolling: RollingRestart, stopped: Sequence[Server]) -> None:
    """Remove stopped servers from the table of expected services. This may be repeated."""
    if services := [each for each in stopped if each.role in _KINDS]:
        if not all(map(_name_pattern, services)):
            # Only its state identifies such a service, and a killed one still counts as running.
            rolling.sleep(REPORT_VALID_S)
        rolling.wait(partial(_remove, rolling, services))


def _remove(rolling: RollingRestart, services: Sequence[Server]) -> None:
    for row in rolling.query(list[_Listed], "service", "list"):
        patterns = [_name_pattern(each) for each in services if _KINDS[each.role] == row.kind]
        if any(re.fullmatch(e, row.name) if e else row.state != "running" for e in patterns):
            done = rolling.platform.corfu("service", "remove", row.kind, row.name)
            checked(done, f"remove the service {row.name}")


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

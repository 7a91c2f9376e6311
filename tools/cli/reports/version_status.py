"""The version of each server and gateway, in `corfu status`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from corfu.escaping import escape_name
from corfu.gateway.kafka.state.levels import parse_label
from corfu.gateway.kafka.state.versions import gateway_version, stored_versions
from corfu.health import Health, is_up
from corfu.messages import ArchiverInfo, Cell, MemberStatus
from corfu.tools.cli.clients.admin_client import Counts
from corfu.types import Address
from corfu.version import UNKNOWN_VERSION, VERSION_COUNTER_PREFIX


@dataclass(frozen=True, slots=True)
class Versions:
    """The versions of the running processes. One that reports no version has None or no item."""

    servers: Mapping[Address, str]
    gateways: Mapping[str, str | None]


def find_versions(
    counts: Counts,
    gateways: Sequence[MemberStatus],
    cells: Sequence[Cell],
) -> Versions:
    """Return the versions in the servers' counters and in the directory's cells."""
    servers = {
        address: name.removeprefix(VERSION_COUNTER_PREFIX)
        for address, counters in counts.items()
        for name in counters
        if name.startswith(VERSION_COUNTER_PREFIX)
    }
    stored = stored_versions(cells)
    labels = sorted(each.label for each in gateways if each.label)
    return Versions(servers, {parse_label(e)[0]: gateway_version(e, stored) for e in labels})


def version_lines(
    health: Health, versions: Versions, archivers: Sequence[ArchiverInfo] = ()
) -> list[str]:
    """Return one line per version, which lists the processes that run it."""
    replicas = [each for each in health.replicas if each.answer is not None]
    units = sorted(filter(is_up, health.best.units), key=lambda each: each.unit)
    processes = [
        *((versions.servers.get(each.address), "replica", str(each.id)) for each in replicas),
        *((versions.servers.get(each.address), "unit", str(each.unit)) for each in units),
        *((version, "gateway", name) for name, version in versions.gateways.items()),
        *((escape_name(each.version), "archiver", str(each.address)) for each in archivers),
    ]
    grouped: dict[str, dict[str, list[str]]] = {}
    for version, role, name in processes:
        grouped.setdefault(version or UNKNOWN_VERSION, {}).setdefault(role, []).append(name)
    return [
        f"version {version}: {'; '.join(_listed(role, names) for role, names in roles.items())}"
        for version, roles in sorted(grouped.items())
    ]


def _listed(role: str, names: list[str]) -> str:
    return f"{role}{'s' if len(names) > 1 else ''} {', '.join(names)}"

"""The version of each server and gateway, and the servers that are too old for this release."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from corfu.admin.admin_client import Counts, leader_with
from corfu.cluster.version_skew import package_version, skew_text
from corfu.gateway.kafka.state.levels import name_in_label
from corfu.gateway.kafka.state.versions import stored_versions
from corfu.health.summary import Health, is_up
from corfu.messages import ArchiverInfo, Cell, MemberStatus
from corfu.text.escaping import escape_name
from corfu.types import Address
from corfu.version import UNKNOWN_VERSION, is_too_old

_UPGRADE_NOTE = (
    "the features of this release are off: once all replicas run it, run `corfu sequencer upgrade`"
)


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
    found = {address: package_version(counters) for address, counters in counts.items()}
    servers = {address: version for address, version in found.items() if version is not None}
    stored = stored_versions(cells)
    names = sorted(name_in_label(each.label) for each in gateways if each.label)
    return Versions(servers, {name: stored.get(name) for name in names})


class ServerVersion(NamedTuple):
    """A running process, and its package version if it reports one."""

    role: str
    name: str
    version: str | None
    address: Address | None = None


def server_versions(
    health: Health, versions: Versions, archivers: Sequence[ArchiverInfo]
) -> list[ServerVersion]:
    """Return the running replicas, units, Kafka gateways and archivers."""
    units = sorted(filter(is_up, health.best.units), key=lambda each: each.unit)
    servers = [("replica", e.id, e.address) for e in health.replicas if e.answer is not None]
    return [
        *(
            ServerVersion(role, str(id_), versions.servers.get(address), address)
            for role, id_, address in (*servers, *(("unit", e.unit, e.address) for e in units))
        ),
        *(ServerVersion("gateway", name, version) for name, version in versions.gateways.items()),
        *(ServerVersion("archiver", str(e.address), escape_name(e.version)) for e in archivers),
    ]


def version_lines(
    health: Health, versions: Versions, archivers: Sequence[ArchiverInfo] = ()
) -> list[str]:
    """Return one line per version, which lists the processes that run it."""
    grouped: dict[str, dict[str, list[str]]] = {}
    for role, name, version, _ in server_versions(health, versions, archivers):
        grouped.setdefault(version or UNKNOWN_VERSION, {}).setdefault(role, []).append(name)
    return [
        f"version {version}: {'; '.join(_listed(role, names) for role, names in roles.items())}"
        for version, roles in sorted(grouped.items())
    ]


def _listed(role: str, names: list[str]) -> str:
    return f"{role}{'s' if len(names) > 1 else ''} {', '.join(names)}"


def with_unsupported_servers(
    health: Health, servers: Iterable[ServerVersion], counts: Counts
) -> Health:
    """Add a problem for each server whose version is too old, or is missing in its counters."""
    found = [
        skew_text([f"{each.role} {each.name} (version {each.version or UNKNOWN_VERSION})"])
        for each in servers
        if is_too_old(each.version) or (each.version is None and each.address in counts)
    ]
    return replace(health, problems=(*health.problems, *found))


def with_upgrade_note(health: Health, counts: Counts) -> Health:
    """Add a remark if the leader has features that an operator has yet to enable."""
    if leader_with(health, counts, "can_upgrade") is None:
        return health
    return replace(health, remarks=(*health.remarks, _UPGRADE_NOTE))

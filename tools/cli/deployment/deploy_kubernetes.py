"""The names, addresses and volumes of a cluster's pods. No I/O."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator

from msgspec.structs import replace

from corfu.cluster.addresses import parse_address
from corfu.errors import UsageError
from corfu.types import Address

from .apply_inventory import MEMBER_ROLES, Server
from .deploy_machines import setting_of
from .deploy_plan import ClusterPlan, Placement, place
from .deploy_toml import PlanError
from .rolling_restart import SERVERS

FIRST_START_HOURS = 24
"""How long after they were generated the manifests can found a cluster."""

_NAME = re.compile(r"[a-z]([a-z0-9-]{0,38}[a-z0-9])?")
_SET_NAME_CHARACTERS_MAX = 52
"""Kubernetes appends 11 characters to a StatefulSet's name to form a label of at most 63."""
_UNUSED = (
    "data",
    "unit_data",
    "replica_port",
    "unit_port",
    "gateway_port",
    "gateway_advertise",
    "kinesis_port",
    "pulsar_port",
    "pulsar_http_port",
    "archiver_port",
    "archiver_data",
    "console_port",
)


def pods(plan: ClusterPlan, name: str) -> Placement:
    """Return the placement of the servers of cluster `name` as pods.

    Only the numbers of servers and their zones are used, because Kubernetes chooses the nodes.

    Raises:
        UsageError: `name` is not a valid Kubernetes name, or the machines make no cluster.
    """
    if not _NAME.fullmatch(name):
        raise UsageError(
            f"{name!r} is not a valid Kubernetes name (up to 40 of a-z, 0-9 and -): "
            "choose another with --folder"
        )
    if plan.backup_folder:
        text = "Kubernetes can restore only from S3: set backup_store to s3://BUCKET/PREFIX"
        raise PlanError(text, ("backup_store",))
    members = list(first_members(plan, name))
    replicas, units = (
        {each.id: parse_address(each.address) for each in members if each.role == role}
        for role in MEMBER_ROLES
    )
    zones = {parse_address(each.address).host: each.zone for each in members if each.zone}
    firsts = range(1, 1 + plan.chains * plan.copies, plan.copies)
    chains = tuple(tuple(range(first, first + plan.copies)) for first in firsts)

    def addresses(role: str) -> dict[int, Address]:
        domain, ids = domain_of(plan, f"{name}-{role}"), range(1, 1 + len(plan.hosts_with(role)))
        # All Kinesis gateways are behind one service.
        hosts = {
            id_: domain if role == "kinesis" else f"{name}-{role}-{id_}.{domain}" for id_ in ids
        }
        return {id_: Address(host, port_of(plan, role)) for id_, host in hosts.items()}

    gateways, *others = map(addresses, ("gateway", "archiver", "kinesis", "pulsar"))
    return Placement(replicas, units, chains, gateways, zones, *others)


def first_members(plan: ClusterPlan, name: str) -> Iterator[Server]:
    """Yield the replicas and units of a new cluster, in a set for each group and zone."""
    machines = place(plan)
    zones: list[str | None] = [*dict.fromkeys(machines.zones.values())] or [None]
    groups = {"sequencer": list(machines.replicas.values())}
    for number, chain in enumerate(machines.chains):
        groups[f"chain-{number}"] = [machines.units[id_] for id_ in chain]
    groups["spare"] = [machines.units[id_] for id_ in machines.spares]
    next_id = dict.fromkeys(MEMBER_ROLES, 1)
    for group, addresses in groups.items():
        role = "sequencer" if group == "sequencer" else "storage"
        for zone, count in Counter(machines.zones.get(each.host) for each in addresses).items():
            number = zones.index(zone) + 1
            if zone and group == "spare":
                # Each zone has its own range of ids, so that scaling one set reuses no other's.
                next_id[role] = number * 10 ** max(2, len(str(len(machines.units)))) + 1
            check_set_name(workload := f"{name}-{group}-z{number}" if zone else f"{name}-{group}")
            for id_ in range(next_id[role], next_id[role] + count):
                yield with_address(plan, name, Server(f"{role}-{id_}", workload, zone=zone))
            next_id[role] += count


def check_set_name(name: str) -> None:
    """Raise UsageError if a StatefulSet cannot have a name."""
    if len(name) > _SET_NAME_CHARACTERS_MAX:
        raise UsageError(f"the name {name} is too long for Kubernetes: choose a shorter --folder")


def group_of(server: Server) -> str:
    """Return the name that the sets of the replicas, of one chain or of the spares share."""
    return re.sub(r"-[nz]\d+$", "", server.host) if server.role in MEMBER_ROLES else server.host


def with_address(plan: ClusterPlan, name: str, server: Server) -> Server:
    """Give a replica, a unit or an archiver of the cluster `name` the address of its pod."""
    if server.role not in SERVERS:
        return server
    domain = domain_of(plan, server.host if server.role == "archiver" else name)
    return replace(
        server, address=f"{server.host}-{server.id}.{domain}:{port_of(plan, server.role)}"
    )


def domain_of(plan: ClusterPlan, service: str) -> str:
    """Return the DNS domain of a service's pods, which also resolves from other namespaces."""
    return f"{service}.{plan.kubernetes.namespace}.svc"


def port_of(plan: ClusterPlan, role: str) -> int:
    """Return the port of a role's pods."""
    return int(getattr(plan, f"{setting_of(role)}_port"))


def volume_size(plan: ClusterPlan, role: str) -> str:
    """Return the size of a server's volume. With S3, an archiver's holds no records."""
    settings = plan.kubernetes
    if role != "archiver":
        return settings.disk if role == "storage" else "2Gi"
    default = (plan.defaults and plan.defaults.archiver_disk) or settings.disk
    return settings.archiver_disk or ("2Gi" if plan.archive_store else default)


def kubernetes_warnings(plan: ClusterPlan) -> list[str]:
    """Return a warning if the file has settings that pods cannot use."""
    machines = plan.machines.values()
    unused = [name for name in _UNUSED if any(getattr(machine, name) for machine in machines)]
    if plan.data and "data" not in unused:
        unused.append("data")
    if not unused:
        return []
    return [
        f"Kubernetes ignores {', '.join(unused)}: pods use the ports at the top of the file, and "
        "volumes as set by disk and storage_class under [kubernetes]"
    ]

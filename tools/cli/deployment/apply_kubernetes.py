"""A deployment in Kubernetes, as `corfu deploy apply` changes it through kubectl.

A pod's ordinal is its server's id, and ids are never reused. Each added replica or unit therefore
has a StatefulSet of its own, and the sets of `corfu deploy init` only lose their highest ids.
"""

from __future__ import annotations

import re
import textwrap
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace as replace_fields
from pathlib import Path

from msgspec.structs import replace

from corfu.cluster.addresses import parse_addresses
from corfu.errors import UsageError
from corfu.tools.cli.common.options import warn

from .apply_inventory import (
    MEMBER_ROLES,
    Inventory,
    Phase,
    Request,
    Server,
    match,
    was_removed,
    with_members,
)
from .apply_status import ClusterStatus, Member
from .apply_text import cluster_in, command_words, find, with_cluster
from .deploy_format import write_atomically
from .deploy_kubernetes import SET_NAME_CHARACTERS_MAX, StatefulSet, manifests, pods, with_access
from .deploy_machines import image_in, setting_of
from .deploy_plan import ClusterPlan
from .restart_kubernetes import KubernetesPlatform
from .rolling_restart import ROLES, SERVERS, Service

MANIFESTS_FILE = "kubernetes.yaml"

_Documents = dict[tuple[str, str], str]
"""The text of each object in a file, by its kind and name."""

_WORKLOADS = ("StatefulSet", "Deployment")
_ADDED_UNIT_ID_MIN = 1001
"""Leaves room for the ids of spares that an operator adds by scaling their StatefulSet."""
_ON_DELETE = "  updateStrategy: {type: OnDelete, rollingUpdate: null}\n"
_NEW_ACCESS = "keys and TLS"
"""Stands for the new options of a workload, which only its manifest has."""
_FIXED = {
    "namespace": r'^  namespace: "?([^\s"]+)',
    "ipv6": r'--listen"?[,\s-]+"(\S+):\d+"',
    "{}_port": r"containerPort: (\d+)",
    "disk or archiver_disk": r"\{storage: (\w\S*?)\}",
    "storage_class": r'storageClassName: "?([^\s"]+)',
    "journal_mb": r'--journal-mb, "(\d+)"',
}
"""The settings that an existing workload keeps, and where its manifest has them."""


class KubernetesDeployment:
    """The manifests and the workloads of a cluster. See `Deployment`."""

    restarted_roles = SERVERS
    """Kubernetes restarts the other workloads by itself."""

    def __init__(self, plan: ClusterPlan, folder: Path, platform: KubernetesPlatform) -> None:
        """Raise UsageError if the file names another namespace than the manifests."""
        self.platform = platform
        self._plan = plan
        self._name = folder.name
        self._file = folder / MANIFESTS_FILE
        self._placement = pods(plan, folder.name)
        namespace = find(_FIXED["namespace"], self._file.read_text(), "the namespace")
        if namespace != plan.kubernetes.namespace:
            raise UsageError(f'namespace cannot be changed: set namespace = "{namespace}"')

    def first_inventory(self) -> Inventory:
        """See `Deployment`."""
        text = self._read().get(("ConfigMap", f"{self._name}-bootstrap"), "")
        bootstrap = find(r"bootstrap.json: \|\n((?:    .*\n)+)", text, f"{self._name}-bootstrap")
        return Inventory(textwrap.dedent(bootstrap), ()).with_added(*self._listed_servers())

    def _read(self) -> _Documents:
        return _documents(self._file.read_text())

    def _listed_servers(self) -> Iterator[Server]:
        """Yield the servers in the manifests."""
        for (kind, workload), text in self._read().items():
            name = workload.removeprefix(f"{self._name}-")
            role = name.partition("-")[0]
            role = "storage" if role in ("chain", "spare") else role
            if kind not in _WORKLOADS or role not in ROLES or name == workload:
                continue
            first = re.search(r"ordinals: \{start: (\d+)\}", text)
            zone = re.search(r'corfu-log/zone: "(.*)"', text)
            count = int(find(r"^  replicas: (\d+)", text, f"the replicas of {workload}"))
            start = int(first[1]) if first else 1
            for id_ in range(start, start + count):
                server = Server(name if role == "mirror" else f"{role}-{id_}", workload)
                server = replace(server, zone=zone[1] if zone else None, cluster=cluster_in(text))
                if role in SERVERS:
                    port = find(_FIXED["{}_port"], text, f"the port of {workload}")
                    server = self._with_address(server, int(port))
                yield server

    def _with_address(self, server: Server, port: int) -> Server:
        service = server.host if server.role == "archiver" else self._name
        domain = f"{service}.{self._plan.kubernetes.namespace}.svc"
        return replace(server, address=f"{server.host}-{server.id}.{domain}:{port}")

    def _requests(self) -> Iterator[Request]:
        placement = self._placement
        for role, addresses in (("sequencer", placement.replicas), ("storage", placement.units)):
            yield from (
                Request(role, placement.zones.get(each.host)) for each in addresses.values()
            )
        for role in ("archiver", "gateway", "kinesis", "pulsar", "backup"):
            yield from (Request(role, None) for _ in self._plan.hosts_with(role))
        yield from (Request(f"mirror-{name}", None) for name in self._plan.mirrors)
        yield Request("console", None)

    def assign(self, inventory: Inventory, status: ClusterStatus) -> Inventory:
        """See `Deployment`."""
        known = {each.name for each in inventory.servers}
        inventory = inventory.with_added(
            *(e for e in self._listed_servers() if e.name not in known)
        )
        inventory = with_members(inventory, status, self._workload_of)
        servers, missing = match(
            sorted(inventory.servers, key=lambda each: (ROLES.index(each.role), each.id)),
            list(self._requests()),
            lambda each: [] if was_removed(each, status) else [Request(each.kind, each.zone)],
        )
        # A set has consecutive ids, so the servers above one that leaves must be replaced.
        gaps = {each.host: each.id for each in reversed(servers) if each.is_leaving}
        above = [e for e in servers if not e.is_leaving and e.id > gaps.get(e.host, e.id)]
        missing += [Request(each.kind, each.zone) for each in above]
        servers = tuple(replace(e, is_leaving=True) if e in above else e for e in servers)
        inventory = replace(inventory, servers=servers)
        for request in missing:
            inventory = inventory.with_added(self._new_server(request, inventory))
        changed = self._check(inventory)
        servers = tuple(
            replace(each, new_options=_NEW_ACCESS) if each.host in changed else each
            for each in inventory.servers
        )
        return replace(inventory, servers=servers)

    def _workload_of(self, name: str, member: Member) -> str:
        """Ask Kubernetes for a server's workload, because a unit's address is numeric."""
        for service in self.platform.services():
            if service.name == name:
                return service.location.removeprefix("pod/").rpartition("-")[0]
        return member.address.partition(".")[0].rpartition("-")[0]

    def _new_server(self, request: Request, inventory: Inventory) -> Server:
        kind, zone, _ = request
        if kind in MEMBER_ROLES:
            id_ = max(inventory.next_id(kind), _ADDED_UNIT_ID_MIN if kind == "storage" else 1)
            group = self._group_for(zone, inventory) if kind == "storage" else kind
            workload = f"{self._name}-{group}-n{id_}"
            if len(workload) > SET_NAME_CHARACTERS_MAX:
                raise UsageError(f"the name {workload} is too long for Kubernetes")
        else:
            id_ = 1 + sum(each.kind == kind for each in inventory.servers)
            workload = f"{self._name}-{kind}"
        name = f"{kind}-{id_}" if kind in ROLES else kind
        server = Server(name, workload, zone=zone, phase=Phase.NEW)
        if kind in SERVERS:
            return self._with_address(server, getattr(self._plan, f"{setting_of(kind)}_port"))
        return server

    def _group_for(self, zone: str | None, inventory: Inventory) -> str:
        """Return the anti-affinity group of a new unit. Each chain's group gets `copies` nodes."""
        staying = [each for each in inventory.servers if not each.is_leaving]
        sizes = Counter(map(self._group_of, staying))
        in_zone = Counter(self._group_of(each) for each in staying if each.zone == zone)
        groups = (f"chain-{number}" for number in range(self._plan.chains))
        short = (each for each in groups if sizes[each] < self._plan.copies)
        return min(short, key=in_zone.__getitem__, default="spare")

    def _group_of(self, server: Server) -> str:
        return re.sub(r"-[nz]\d+$", "", server.host.removeprefix(f"{self._name}-"))

    def _generate(self, inventory: Inventory, cluster: str) -> _Documents:
        """Return the manifests that the file gives to the inventory's workloads."""
        sets = [
            StatefulSet(
                each.host,
                f"{self._name}-{self._group_of(each)}",
                each.role,
                range(each.id, each.id + 1),
                each.zone,
                "A server that corfu deploy apply has added.",
            )
            for each in {e.host: e for e in inventory.servers if e.role in MEMBER_ROLES}.values()
        ]
        placement = replace_fields(
            self._placement, replicas=dict(enumerate(parse_addresses(cluster)))
        )
        return _documents(manifests(self._plan, placement, self._name, sets, inventory.bootstrap))

    def _check(self, inventory: Inventory) -> set[str]:
        """Return the workloads that `with_access` changes.

        Raises:
            UsageError: The file changes a workload in another way, or a secret is missing.
        """
        if (image := image_in(self._file.read_text())) != self._plan.image:
            raise UsageError(
                f'image cannot be changed by this command: set image = "{image}", or first run '
                "corfu deploy restart --image"
            )
        current = self._read()
        servers = {each.host: each for each in inventory.servers if not each.is_leaving}
        needed: dict[str, str] = {}
        changed = set()
        for key, text in self._generate(inventory, self._placement.cluster).items():
            if key[0] not in _WORKLOADS or (server := servers.get(key[1])) is None:
                continue
            if key in current:
                updated = with_access(current[key], text, server.host)
                _check_unchanged(server, updated, text)
                if updated != current[key]:
                    changed.add(server.host)
                    added = _required_secrets(updated) - _required_secrets(current[key])
                    needed |= dict.fromkeys(added, server.host)
            elif server.phase is not Phase.NEW and not server.is_drained_by_step:
                raise UsageError(f"{self._file} lacks the workload {server.host}: add it there")
            else:
                needed |= dict.fromkeys(sorted(_required_secrets(text)), server.host)
        for secret, workload in needed.items():
            if not self.platform.kubectl(
                "get", f"secret/{secret}", "--ignore-not-found", "--output=name"
            ):
                raise UsageError(f"{workload} needs the secret {secret}: create it first")
        return changed

    def install(self, inventory: Inventory, servers: Sequence[Server], cluster: str) -> None:
        """See `Deployment`."""
        workloads = {each.host for each in servers}
        documents = self._read()
        changed = {}
        generated = self._generate(inventory, cluster)
        for key, text in (generated | documents).items():
            if key[0] in _WORKLOADS:
                own = [each for each in inventory.servers if each.host == key[1]]
                if key[1] in workloads:
                    updated = with_access(text, generated.get(key, text), key[1])
                    changed[key] = _scaled(with_cluster(updated, cluster), own)
                elif key in documents and not own and "\n  replicas: 0\n" in text:
                    changed[key] = with_cluster(text, cluster)
            elif key[1] in workloads and key not in documents:
                changed[key] = text
        self._kubectl("apply", changed)
        write_atomically(self._file, _joined(documents | changed))

    def stop(self, inventory: Inventory, servers: Sequence[Server]) -> None:
        """See `Deployment`. Kubernetes keeps the volumes of a set that shrinks or is deleted."""
        documents = self._read()
        changed = {}
        deleted = {}
        for key, text in documents.items():
            if any(each.host == key[1] for each in servers):
                remaining = [e for e in inventory.servers if e.host == key[1] and e not in servers]
                if remaining and key[0] in _WORKLOADS:
                    changed[key] = _scaled(text, remaining)
                elif not remaining and key[0] in (*_WORKLOADS, "Service", "PodDisruptionBudget"):
                    deleted[key] = text
        self._kubectl("apply", changed)
        self._kubectl("delete", deleted, "--ignore-not-found")
        kept = {key: text for key, text in (documents | changed).items() if key not in deleted}
        write_atomically(self._file, _joined(kept))

    def service_of(self, server: Server) -> Service:
        """See `Deployment`."""
        if server.role in SERVERS:
            return Service(server.role, server.name, f"pod/{server.host}-{server.id}", True)
        kind = "statefulset" if server.role in ("gateway", "pulsar") else "deployment"
        return Service(server.role, server.kind, f"{kind}/{server.host}", True)

    def _kubectl(self, verb: str, documents: _Documents, *options: str) -> None:
        # Applying the whole file would bring back the ConfigMap that allows a first start.
        if documents:
            self.platform.kubectl(verb, "--filename=-", *options, stdin=_joined(documents).encode())


def _documents(text: str) -> _Documents:
    found: _Documents = {}
    for number, each in enumerate(re.split(r"^---\n", text, flags=re.MULTILINE)):
        named = re.search(r'^kind: (\w+)\nmetadata:\n  name: "?([^\s"]+)', each, re.MULTILINE)
        found[(named[1], named[2]) if named else ("", str(number))] = each.rstrip("\n") + "\n"
    return found


def _required_secrets(text: str) -> set[str]:
    pattern = r"(?:secretName:|secretRef: \{name:) ([\w-]+)(?:\}|, (?!optional: true))"
    return set(re.findall(pattern, text))


def _joined(documents: Mapping[tuple[str, str], str]) -> str:
    return "---\n".join(documents.values())


def _scaled(text: str, servers: Sequence[Server]) -> str:
    """Return a workload's manifest, with a pod for each id up to that of its highest server."""
    first = re.search(r"ordinals: \{start: (\d+)\}", text)
    count = max(each.id for each in servers) - int(first[1]) + 1 if first else len(servers)
    line = f"  replicas: {count}\n"
    if servers[0].role in SERVERS and "  updateStrategy:" not in text:
        # The manifests of earlier releases would roll all sets at once.
        line += _ON_DELETE
    return re.sub(r"^  replicas: \d+.*\n", line, text, count=1, flags=re.MULTILINE)


def _check_unchanged(server: Server, current: str, generated: str) -> None:
    """Raise UsageError if the file changes a workload. An operator may have added options to it."""
    for setting, pattern in _FIXED.items():
        old, new = (re.findall(pattern, each, re.MULTILINE) for each in (current, generated))
        if old[:1] != new[:1]:
            raise UsageError(
                f"{setting.format(setting_of(server.role))} cannot be changed for {server.host}, "
                f"which has {old[0] if old else 'none'}: set it back"
            )
    if server.role in MEMBER_ROLES:
        return
    # The manifests of release 0.6 begin with `corfu archive serve` and `corfu mirror run`.
    first = 3 if server.role in ("archiver", "mirror") else 0
    old, new = (command_words(each, server.host)[first:] for each in (current, generated))
    if added := " ".join(word for word in new if word not in old):
        raise UsageError(
            f"the options of {server.host} cannot be changed to have {added}: remove the service "
            f"from the file and apply that first, or make the same change in {MANIFESTS_FILE}"
        )
    if kept := " ".join(word for word in old if word not in new):
        warn(f"{server.host} keeps options that only {MANIFESTS_FILE} has: {kept}")

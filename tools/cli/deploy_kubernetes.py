"""Kubernetes manifests for a cluster."""

from __future__ import annotations

import json
import re
import secrets
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from corfu.errors import UsageError
from corfu.sequencer.state.model import encode_bootstrap
from corfu.types import Address

from .deploy_machines import template
from .deploy_plan import REPLICA_PORT, UNIT_PORT, ClusterPlan, Placement
from .formatting import new_bootstrap, write_first_keys

_PORTS = {"sequencer": REPLICA_PORT, "storage": UNIT_PORT}
_NAME = re.compile(r"[a-z]([a-z0-9-]{0,38}[a-z0-9])?")


@dataclass(frozen=True, slots=True)
class _StatefulSet:
    """Pods with consecutive ids: the replicas, one chain, or the spares."""

    name: str
    role: str
    ids: range
    about: str


def pods(plan: ClusterPlan, name: str) -> Placement:
    """Return the placement of the servers of cluster `name` as pods.

    Only the server counts in the description are used, because Kubernetes chooses the nodes.

    Raises:
        UsageError: `name` is not a valid Kubernetes name.
    """
    if not _NAME.fullmatch(name):
        raise UsageError(
            f"{name!r} is not a valid Kubernetes name (up to 40 of a-z, 0-9 and -): "
            "choose another with -o"
        )
    domain = _domain(plan, name)
    found: dict[str, dict[int, Address]] = {"sequencer": {}, "storage": {}}
    for group in _stateful_sets(plan, name):
        port = _PORTS[group.role]
        found[group.role] |= {
            id_: Address(f"{group.name}-{id_}.{domain}", port) for id_ in group.ids
        }
    chains = (range(1 + n * plan.copies, 1 + (n + 1) * plan.copies) for n in range(plan.chains))
    return Placement(found["sequencer"], found["storage"], tuple(map(tuple, chains)))


def write_for_kubernetes(plan: ClusterPlan, placement: Placement, folder: Path) -> None:
    """Write the manifests into `folder`, whose name is also the name of the cluster.

    Raises:
        OSError: `folder` already exists or cannot be written.
    """
    folder.mkdir(parents=True)
    key = write_first_keys(folder) if plan.keys else None
    bootstrap = new_bootstrap(
        sequencers=placement.replicas,
        units=placement.units,
        chains=placement.chains,
        sync=plan.sync,
        key=key,
    )
    values: dict[str, object] = {
        "name": folder.name,
        "namespace": plan.kubernetes.namespace,
        "image": plan.image,
        "cluster": placement.cluster,
        "replica_port": REPLICA_PORT,
        "unit_port": UNIT_PORT,
        "bootstrap": textwrap.indent(encode_bootstrap(bootstrap), " " * 4),
        "token": secrets.token_urlsafe(24),
        "is_open": json.dumps(not plan.keys),
        "keys_flag": "--require-keys, " if plan.keys else "",
    }
    text = template("kubernetes/shared").substitute(values)
    for group in _stateful_sets(plan, folder.name):
        own = _template_values(plan, placement, group, _domain(plan, folder.name))
        text += template("kubernetes/servers").substitute(values | own)
    (folder / "kubernetes.yaml").write_text(text)


def _stateful_sets(plan: ClusterPlan, name: str) -> Iterator[_StatefulSet]:
    replicas = sum(machine.replica for machine in plan.machines.values())
    yield _StatefulSet(
        f"{name}-sequencer", "sequencer", range(1, replicas + 1), "The sequencer replicas."
    )
    first = 1
    for number in range(plan.chains):
        ids = range(first, first + plan.copies)
        about = f"The storage units of chain {number} in the initial layout."
        yield _StatefulSet(f"{name}-chain-{number}", "storage", ids, about)
        first = ids.stop
    ids = range(first, 1 + sum(machine.units for machine in plan.machines.values()))
    about = "Spares, which replace failed units. To add more: kubectl scale --replicas"
    yield _StatefulSet(f"{name}-spare", "storage", ids, about)


def _domain(plan: ClusterPlan, name: str) -> str:
    """Return the DNS domain of the pods, which also resolves from other namespaces."""
    return f"{name}.{plan.kubernetes.namespace}.svc"


def _template_values(
    plan: ClusterPlan, placement: Placement, group: _StatefulSet, domain: str
) -> dict[str, object]:
    """Return the template values that differ between StatefulSets."""
    is_unit = group.role == "storage"
    port = _PORTS[group.role]
    command = [f"corfu-{group.role}", "start", "/data/server", "--listen", f"0.0.0.0:{port}"]
    command += ["--advertise", f"$(POD).{domain}:{port}"]
    if is_unit:
        command += ["--sequencers", placement.cluster, "--journal-mb", str(plan.journal_mb)]
    storage_class = plan.kubernetes.storage_class
    return {
        "set": group.name,
        "role": group.role,
        "about": group.about,
        "count": len(group.ids),
        "first": group.ids.start,
        "port": port,
        "command": _yaml_list(command, 12),
        # Spares store no data, so they may share a node.
        "apart": ""
        if plan.together or group.name.endswith("-spare")
        else _anti_affinity(group.name),
        "cpu": "500m" if is_unit else "250m",
        "memory": "512Mi" if is_unit else "128Mi",
        "disk": plan.kubernetes.disk if is_unit else "2Gi",
        "storage_class": f"        storageClassName: {storage_class}\n" if storage_class else "",
    }


def _yaml_list(values: list[str], indent: int) -> str:
    return "\n".join(f"{' ' * indent}- {json.dumps(word)}" for word in values)


def _anti_affinity(name: str) -> str:
    return f"""\
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {{matchLabels: {{corfu-log/set: {name}}}}}
"""

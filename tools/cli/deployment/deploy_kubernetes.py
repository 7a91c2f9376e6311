"""Kubernetes manifests for a cluster."""

from __future__ import annotations

import json
import re
import secrets
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from corfu.errors import UsageError
from corfu.runtime.private_files import write_private
from corfu.sequencer.state.model import encode_bootstrap
from corfu.types import Address, ClusterId

from .deploy_machines import create_cluster, tcp_probe, template
from .deploy_plan import LOGIN_ROLES, ClusterPlan, Placement, place
from .deploy_restore import RestoreSource, with_restore
from .deploy_toml import PlanError

_RESTORE_ENV = "          envFrom: [{{secretRef: {{name: {}-s3, optional: true}}}}]\n"
"""Gives the containers that format data folders the credentials for the backup."""

FIRST_START_HOURS = 24
"""How long after they were generated the manifests can found a cluster."""

_NAME = re.compile(r"[a-z]([a-z0-9-]{0,38}[a-z0-9])?")
SET_NAME_CHARACTERS_MAX = 52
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
_TLS_OPTIONS = ", --tls-cert, /run/tls/tls.crt, --tls-key, /run/tls/tls.key"
_VOLUME_MOUNT = "\n            - {{name: {0}, mountPath: /run/{0}, readOnly: true}}"
_VOLUME = "\n        - name: {0}\n          {1}"
_NODE_ENV = """\
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
"""
_SPREAD = """\
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: {{matchLabels: {{corfu-log/set: {}}}}}
"""


@dataclass(frozen=True, slots=True)
class StatefulSet:
    """Pods with consecutive ids in one zone.

    Attributes:
        group: The name that the sets of the replicas, of one chain or of the spares share.
    """

    name: str
    group: str
    role: str
    ids: range
    zone: str | None
    about: str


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
    found: dict[str, dict[int, Address]] = {"sequencer": {}, "storage": {}}
    zones: dict[str, str] = {}
    for group in _stateful_sets(plan, name):
        if len(group.name) > SET_NAME_CHARACTERS_MAX:
            raise UsageError(
                f"the name {group.name} is too long for Kubernetes: choose a shorter --folder"
            )
        for id_ in group.ids:
            host = f"{group.name}-{id_}.{_domain(plan, name)}"
            found[group.role][id_] = Address(host, _port(plan, group.role))
            if group.zone:
                zones[host] = group.zone
    chains = (range(1 + n * plan.copies, 1 + (n + 1) * plan.copies) for n in range(plan.chains))
    machines = plan.machines.values()
    gateways = _numbered(
        plan, f"{name}-gateway", sum(e.gateway for e in machines), plan.gateway_port
    )
    archivers = _numbered(
        plan, f"{name}-archiver", len(plan.hosts_with("archiver")), plan.archiver_port
    )
    chain_ids = tuple(map(tuple, chains))
    # All Kinesis gateways are behind one service.
    service = Address(_domain(plan, f"{name}-kinesis"), plan.kinesis_port)
    kinesis = dict.fromkeys(range(1, 1 + sum(each.kinesis for each in machines)), service)
    pulsar = _numbered(plan, f"{name}-pulsar", sum(e.pulsar for e in machines), plan.pulsar_port)
    return Placement(
        found["sequencer"], found["storage"], chain_ids, gateways, zones, archivers, kinesis, pulsar
    )


def _numbered(plan: ClusterPlan, name: str, count: int, port: int) -> dict[int, Address]:
    """Return the addresses of the pods of a StatefulSet that has its own service."""
    return {n: Address(f"{name}-{n}.{_domain(plan, name)}", port) for n in range(1, count + 1)}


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


def write_for_kubernetes(
    plan: ClusterPlan, placement: Placement, folder: Path, source: RestoreSource | None = None
) -> ClusterId:
    """Write the manifests into `folder`, whose name is also the name of the cluster.

    Returns the new cluster's id. `source` is the backup that the cluster is restored from.

    Raises:
        OSError: `folder` already exists or cannot be written.
    """
    _, bootstrap = create_cluster(plan, placement, folder)
    sets = _stateful_sets(plan, folder.name)
    text = manifests(plan, placement, folder.name, sets, encode_bootstrap(bootstrap), source)
    write_private(folder / "kubernetes.yaml", text)
    return bootstrap.cluster


def manifests(
    plan: ClusterPlan,
    placement: Placement,
    name: str,
    sets: Iterable[StatefulSet],
    bootstrap: str,
    source: RestoreSource | None = None,
) -> str:
    """Return the manifests of the cluster `name`, with these sets of replicas and units."""
    until = datetime.now(UTC) + timedelta(hours=FIRST_START_HOURS)
    values: dict[str, object] = {
        "name": name,
        "namespace": plan.kubernetes.namespace,
        "image": plan.image,
        "cluster": placement.cluster,
        "replica_port": plan.replica_port,
        "unit_port": plan.unit_port,
        "journal_mb": plan.journal_mb,
        "bootstrap": textwrap.indent(with_restore(bootstrap, source), " " * 4),
        "first_start_until": until.isoformat(timespec="seconds"),
        "token": secrets.token_urlsafe(24),
        "is_open": json.dumps(not plan.keys),
        "restore_env": _RESTORE_ENV.format(name) if source else "",
        "keys_flag": "--require-keys, " if plan.keys else "",
        "wildcard": _wildcard(plan),
        "loopback": "[::1]" if plan.is_ipv6 else "127.0.0.1",
        "ip_family": "  ipFamilies: [IPv6]\n" if plan.is_ipv6 else "",
    }
    text = template("kubernetes/shared").substitute(values | _console_values(plan, name))
    for group in sets:
        own = _template_values(plan, placement, group, _domain(plan, name))
        text += template("kubernetes/servers").substitute(values | own)
    if placement.gateways:
        text += template("kubernetes/gateways").substitute(
            values | _security_values(plan, "gateway", name),
            count=len(placement.gateways),
            port=plan.gateway_port,
            probe=_probe(plan, plan.gateway_port),
        )
    if placement.kinesis:
        text += template("kubernetes/kinesis").substitute(
            values | _security_values(plan, "kinesis", name),
            scheme="https" if plan.has_tls("kinesis") else "http",
            count=len(placement.kinesis),
            port=plan.kinesis_port,
            probe=_probe(plan, plan.kinesis_port),
        )
    if placement.pulsar:
        own = _pulsar_values(plan, placement) | _security_values(plan, "pulsar", name)
        text += template("kubernetes/pulsar").substitute(values | own)
    if placement.archivers:
        own = _archiver_values(plan, placement, name)
        text += template("kubernetes/archivers").substitute(values | own)
    for mirror_name, mirror in plan.mirrors.items():
        text += template("kubernetes/mirror").substitute(
            values,
            server=f"mirror-{mirror_name}",
            command=json.dumps(["corfu", "mirror", "start", *mirror.arguments(mirror_name)]),
            is_source_open=json.dumps(not plan.needs_source_key(mirror_name)),
        )
    if plan.backup_store:
        command = ["corfu", "backup", "create", plan.backup_store, *plan.backup_options]
        text += template("kubernetes/backup").substitute(values, command=json.dumps(command))
    return text


def _wildcard(plan: ClusterPlan) -> str:
    return "[::]" if plan.is_ipv6 else "0.0.0.0"  # noqa: S104


def _probe(plan: ClusterPlan, port: int) -> str:
    return tcp_probe(Address("::1" if plan.is_ipv6 else "127.0.0.1", port))


def _console_values(plan: ClusterPlan, name: str) -> dict[str, object]:
    scheme = "HTTPS" if plan.has_tls("console") else "HTTP"
    own = {"console_port": plan.console_port, "console_scheme": scheme}
    return own | _security_values(plan, "console", name)


def _more_options(words: Iterable[str]) -> str:
    return "".join(f", {json.dumps(each)}" for each in words)


def _tls_volume(workload: str) -> str:
    return f"secret: {{secretName: {workload}-tls, optional: false, defaultMode: 0440}}"


def with_access(current: str, generated: str, workload: str) -> str:
    """Give a workload's manifest the `--open`, `--plaintext` and TLS of the generated one.

    The manifest is edited as text, which keeps the operator's changes.

    Raises:
        UsageError: The workload would lose TLS, which the operator may have added.
    """
    text = current.replace("--plaintext-tokens", '"--plaintext"')
    if "--open" not in generated:
        text = re.sub(r', "--open"| +- "--open"\n', "", text)
    flags = [each for each in ("--open", "--plaintext") if each in generated and each not in text]
    if "--plaintext" in flags:
        if "--tls-cert" in text:
            raise UsageError(
                f"{workload} has TLS, which this command does not remove: set tls = true, or first "
                "remove --tls-cert and --tls-key from its manifest"
            )
        text = text.replace("scheme: HTTPS}", "scheme: HTTP}")
    if folder := re.search(r'^( +)- "/data/server"\n', text, re.MULTILINE):
        return text.replace(folder[0], folder[0] + "".join(f'{folder[1]}- "{e}"\n' for e in flags))
    options = _more_options(flags)
    if "--tls-cert" in generated and "--tls-cert" not in text:
        options += _TLS_OPTIONS
        text = text.replace(', "--plaintext"', "").replace("scheme: HTTP}", "scheme: HTTPS}")
        # Release 0.6 gave some workloads an optional volume for the certificate.
        text = re.sub(r"(-tls\"?, optional: )true", r"\1false", text)
        if "mountPath: /run/tls" not in text:
            volume = _VOLUME.format("tls", _tls_volume(workload))
            text = re.sub(
                r"(?m)^ +volumeMounts:$", r"\g<0>" + _VOLUME_MOUNT.format("tls"), text, count=1
            )
            text = re.sub(r"(?m)^      volumes:$", r"\g<0>" + volume, text, count=1)
    return re.sub(r"(?m)^( +command: \[corfu,[\s\S]*?)\]$", rf"\1{options}]", text, count=1)


def _security_values(plan: ClusterPlan, role: str, name: str) -> dict[str, object]:
    """Return the options and the volumes for TLS and logins of a gateway or the console."""
    options, volumes = "", {}
    if plan.has_tls(role):
        options = _TLS_OPTIONS
        volumes["tls"] = _tls_volume(f"{name}-{role}")
    if role in LOGIN_ROLES and plan.logins.has_secret_files:
        volumes["logins"] = f"secret: {{secretName: {name}-logins, defaultMode: 0440}}"
    elif role in LOGIN_ROLES and plan.logins.files:
        volumes["logins"] = f"configMap: {{name: {name}-logins}}"
    options += _more_options(plan.login_options(role, "/run/logins") + plan.consent_options(role))
    return {
        "options": options,
        "more_mounts": "".join(_VOLUME_MOUNT.format(each) for each in volumes),
        "more_volumes": "".join(_VOLUME.format(*each) for each in volumes.items()),
    }


def _pulsar_values(plan: ClusterPlan, placement: Placement) -> dict[str, object]:
    return {
        "count": len(placement.pulsar),
        "port": plan.pulsar_port,
        "http_port": plan.pulsar_http_port,
        "probe": _probe(plan, plan.pulsar_port),
    }


def _archiver_values(plan: ClusterPlan, placement: Placement, name: str) -> dict[str, object]:
    """Return the template values of the archivers. With S3, their volumes hold no records."""
    has_store, settings = plan.archive_store is not None, plan.kubernetes
    disk = (plan.defaults and plan.defaults.archiver_disk) or settings.disk
    # An older deployment keeps its manifest.
    is_new = plan.defaults is not None
    is_apart = not (plan.together or has_store)
    # Kubernetes may have fewer nodes than the file has machines with units.
    is_spread = is_new and is_apart and plan.places_archivers
    return {
        "machine_option": ', --machine, "$(NODE)"' if is_new else "",
        "options": _more_options(plan.consent_options("archiver")),
        "node_env": _NODE_ENV if is_new else "",
        "spread": _SPREAD.format(f"{name}-archiver") if is_spread else "",
        "count": len(placement.archivers),
        "port": plan.archiver_port,
        "lacks_store": json.dumps(not has_store),
        "apart": _anti_affinity(f"{name}-archiver") if is_apart and not is_spread else "",
        "disk": settings.archiver_disk or ("2Gi" if has_store else disk),
        "storage_class": _storage_class(plan),
    }


def _storage_class(plan: ClusterPlan) -> str:
    name = plan.kubernetes.storage_class
    return f'        storageClassName: "{name}"\n' if name else ""


def _stateful_sets(plan: ClusterPlan, name: str) -> Iterator[StatefulSet]:
    """Return a set for the replicas, each chain and the spares, split by zone if there are any.

    A pod cannot read its node's zone, so each set is bound to one zone and states it.
    """
    machines = place(plan)
    zones: list[str | None] = [*dict.fromkeys(machines.zones.values())] or [None]
    groups = [("sequencer", "The sequencer replicas.", list(machines.replicas.values()))]
    for number, chain in enumerate(machines.chains):
        about = f"The storage units of chain {number} in the initial layout."
        groups.append((f"chain-{number}", about, [machines.units[id_] for id_ in chain]))
    about = "Spares, which replace failed units. To add more, raise replicas here and apply."
    groups.append(("spare", about, [machines.units[id_] for id_ in machines.spares]))
    next_id = {"sequencer": 1, "storage": 1}
    for group, about, addresses in groups:
        role = "sequencer" if group == "sequencer" else "storage"
        counts = Counter(machines.zones.get(address.host) for address in addresses)
        for zone in zones if group == "spare" else counts:
            number = zones.index(zone) + 1
            if zone and group == "spare":
                # Each zone has its own range of ids, so that scaling one set reuses no other's.
                next_id[role] = number * _spare_id_step(machines) + 1
            ids = range(next_id[role], next_id[role] + counts[zone])
            next_id[role] = ids.stop
            suffix = f"-z{number}" if zone else ""
            yield StatefulSet(f"{name}-{group}{suffix}", f"{name}-{group}", role, ids, zone, about)


def _spare_id_step(machines: Placement) -> int:
    """Return a power of ten, at least 100, above the number of units."""
    return int(10 ** max(2, len(str(len(machines.units)))))


def _domain(plan: ClusterPlan, service: str) -> str:
    """Return the DNS domain of a service's pods, which also resolves from other namespaces."""
    return f"{service}.{plan.kubernetes.namespace}.svc"


def _port(plan: ClusterPlan, role: str) -> int:
    return plan.unit_port if role == "storage" else plan.replica_port


def _template_values(
    plan: ClusterPlan, placement: Placement, group: StatefulSet, domain: str
) -> dict[str, object]:
    """Return the template values that differ between StatefulSets."""
    is_unit = group.role == "storage"
    port = _port(plan, group.role)
    command = [
        f"corfu-{group.role}",
        "start",
        "/data/server",
        "--listen",
        f"{_wildcard(plan)}:{port}",
    ]
    command += ["--advertise", f"$(POD).{domain}:{port}"]
    if is_unit:
        command += ["--cluster", placement.cluster, "--journal-mb", str(plan.journal_mb)]
        command += ["--machine", "$(NODE)", *(("--zone", group.zone) if group.zone else ())]
    else:
        command += plan.replica_options
    command += plan.consent_options(group.role)
    selector = {"corfu-log/set": group.group}
    zone_label = node_selector = ""
    if group.zone:
        selector["corfu-log/zone"] = group.zone
        zone_label = f'        corfu-log/zone: "{group.zone}"\n'
        node_selector = f'      nodeSelector: {{topology.kubernetes.io/zone: "{group.zone}"}}\n'
    return {
        "stateful_set": group.name,
        "set": group.group,
        "selector": json.dumps(selector),
        "zone_label": zone_label,
        "node_selector": node_selector,
        "role": group.role,
        "about": group.about,
        "count": len(group.ids),
        "first": group.ids.start,
        "port": port,
        "command": _yaml_list(command, 12),
        # Spares store no data, so they may share a node.
        "apart": ""
        if plan.together or group.group.endswith("-spare")
        else _anti_affinity(group.group),
        "cpu": "500m" if is_unit else "250m",
        "memory": "512Mi" if is_unit else "128Mi",
        "disk": plan.kubernetes.disk if is_unit else "2Gi",
        "storage_class": _storage_class(plan),
    }


def _yaml_list(values: list[str], indent: int) -> str:
    return "\n".join(f"{' ' * indent}- {json.dumps(word)}" for word in values)


def _anti_affinity(name: str) -> str:
    return f"""\
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {{matchLabels: {{corfu-log/set: {name}}}}}
"""

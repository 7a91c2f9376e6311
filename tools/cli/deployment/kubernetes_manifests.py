"""The Kubernetes objects of a cluster, as dictionaries. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from corfu.types import Address

from .apply_inventory import MEMBER_ROLES, Server
from .deploy_kubernetes import domain_of, group_of, port_of, volume_size
from .deploy_machines import GATEWAY_COMMANDS, tcp_probe
from .deploy_plan import LOGIN_ROLES, ClusterPlan
from .rolling_restart import SERVERS
from .yaml_files import Document

_INSTANCE, _COMPONENT = "app.kubernetes.io/instance", "app.kubernetes.io/component"
_GROUP, _IS_SERVER = "corfu-log/set", "corfu-log/server"
_NODE, _ZONE = "kubernetes.io/hostname", "topology.kubernetes.io/zone"

_REQUESTS = {
    "sequencer": ("250m", "128Mi"),
    "archiver": ("500m", "1Gi"),
    "kinesis": ("500m", "768Mi"),
    "pulsar": ("500m", "1Gi"),
    "console": ("50m", "100Mi"),
}
_PORT_NAMES = {"archiver": "archive", "gateway": "kafka", "console": "http"}
_FIELDS = {
    "POD": "metadata.name",
    "ID": "metadata.labels['apps.kubernetes.io/pod-index']",
    "NODE": "spec.nodeName",
}
_USER = dict.fromkeys(("runAsUser", "runAsGroup", "fsGroup"), 10001)
_LEAST_PRIVILEGE = {
    "allowPrivilegeEscalation": False,
    "readOnlyRootFilesystem": True,
    "capabilities": {"drop": ["ALL"]},
}
_SECRET_MODE = {"defaultMode": 0o440}
_LIVENESS = {"periodSeconds": 20, "timeoutSeconds": 10, "failureThreshold": 6}
_STARTUP = {"periodSeconds": 5, "failureThreshold": 720}
"""A server recovers its journal before it responds. An hour is longer than any recovery takes."""
_STOP_S = 30

_MAINTENANCE_WAIT_S = 900
_BEFORE_STOP = """\
corfu alive "$0" || exit 0
corfu maintenance ls | grep -q "^unit $ID: running, and may be stopped" && exit 0
while corfu maintenance start "$ID" --for 10m; status=$?; [ $status = 1 ] || [ $status = 4 ]; do
    corfu alive "$0" --whole && exit 0
    sleep 2
done
"""
"""Waits until the leader has taken the unit out of its chains.

Spares join any chain, so a pod's labels do not show its chain, and the budgets may allow the
eviction of two units of one chain. The leader knows the layout, and refuses (status 1) the second
maintenance until the chain can do without that unit. The script does not wait for a unit that
hangs, in a cluster without a leader, or if the refusal is not due to a missing copy.
"""
_AFTER_START = 'corfu maintenance end "$ID" > /dev/null 2>&1 &'
"""Waits in the background until the unit responds. If it fails, the maintenance expires."""


def kind_of(role: str) -> str:
    """Return the kind of a role's workload. Only a StatefulSet gives its pods stable names."""
    return "StatefulSet" if role in (*SERVERS, "gateway", "pulsar") else "Deployment"


@dataclass(frozen=True, slots=True)
class Manifests:
    """Builds the objects of the cluster `name`.

    Attributes:
        cluster: The cluster string.
        is_restored: Whether the servers are formatted from a backup.
    """

    plan: ClusterPlan
    name: str
    cluster: str
    is_restored: bool = False

    def shared(self, bootstrap: str, console_token: str) -> Iterator[Document]:
        """Yield the service that gives each server a DNS name, the bootstrap and the token."""
        ports = [self._port(role, "port") | {"name": role} for role in MEMBER_ROLES]
        yield self._service(self.name, {_INSTANCE: self.name, _IS_SERVER: "yes"}, ports)
        data = {"immutable": True, "data": {"bootstrap.json": bootstrap}}
        yield self._object("v1", "ConfigMap", f"{self.name}-bootstrap", data)
        token = {"stringData": {"token": console_token}}
        yield self._object("v1", "Secret", f"{self.name}-console", token)

    def first_start(self, until: str) -> Document:
        """Return the object that lets servers with empty volumes found the cluster."""
        data = {"data": {"until": until}}
        return self._object("v1", "ConfigMap", f"{self.name}-first-start", data)

    def of_group(self, server: Server) -> Iterator[Document]:
        """Yield the service and the disruption budget of a server's group, if it has them."""
        role, group = server.role, group_of(server)
        if role in ("mirror", "backup"):
            return
        if role not in MEMBER_ROLES:
            ports = self._ports(role, "port")
            yield self._service(group, self._selector(server), ports, role)
        if role == "console":
            return
        # A node runs at most one pod of each group, so its drain needs one eviction from each
        # budget. Only spares may share a node. No server is ready while a copy is missing, and
        # even their budget then allows no eviction.
        budget = {
            "maxUnavailable": "100%" if self._is_spare(server) else 1,
            "selector": {"matchLabels": {_GROUP: group}},
        }
        # This replaces the budget of release 0.6, because a pod with two cannot be evicted.
        name = self.name if role == "sequencer" else group
        if role == "storage" and not self._has_hooks:
            # Any two units may share a chain, and nothing else would keep one of them running.
            units = {"matchLabels": {_INSTANCE: self.name, _COMPONENT: role}}
            name, budget = f"{self.name}-{role}", {"maxUnavailable": 1, "selector": units}
        yield self._object("policy/v1", "PodDisruptionBudget", name, {"spec": budget})

    def unused_budgets(self, servers: Sequence[Server]) -> list[str]:
        """Return the names of the budgets that the units have with other numbers of copies."""
        groups = {group_of(each) for each in servers if each.role == "storage"}
        return [f"{self.name}-storage"] if self._has_hooks else sorted(groups)

    def workload(self, servers: Sequence[Server]) -> Document:
        """Return the workload that runs some servers. A pod's ordinal is its server's id."""
        server, ids = servers[0], [each.id for each in servers]
        role, kind = server.role, kind_of(server.role)
        spec: Document = {"replicas": len(servers)}
        if kind == "StatefulSet":
            spec = {
                "serviceName": self.name if role in MEMBER_ROLES else server.host,
                "replicas": max(ids) - min(ids) + 1,
                "ordinals": {"start": min(ids)},
                # No pod is ready until all are running.
                "podManagementPolicy": "Parallel",
            }
        if role == "backup":
            # Only one process may write to a backup at a time.
            spec["strategy"] = {"type": "Recreate"}
        spec |= {"selector": {"matchLabels": self._selector(server)}, "template": self.pod(server)}
        if role in SERVERS:
            # Kubernetes would roll all sets at once, whatever the disruption budgets allow.
            spec["updateStrategy"] = {"type": "OnDelete", "rollingUpdate": None}
            size = {"storage": volume_size(self.plan, role)}
            claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": size}}
            if storage_class := self.plan.kubernetes.storage_class:
                claim |= {"storageClassName": storage_class}
            spec["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": claim}]
        return self._object("apps/v1", kind, server.host, {"spec": spec})

    def pod(self, server: Server) -> Document:
        """Return the pod template of a server's workload."""
        role, volumes = server.role, self._volumes(server)
        labels = self._labels | self._selector(server)
        if role != "console":
            labels[_COMPONENT] = role
        security = {"runAsNonRoot": True, **_USER, "seccompProfile": {"type": "RuntimeDefault"}}
        container = self._container(server, list(volumes))
        spec = {
            "automountServiceAccountToken": False,
            "terminationGracePeriodSeconds": _STOP_S,
            **self._scheduling(server),
            "securityContext": security,
            "containers": [container],
        }
        if role in SERVERS:
            security["fsGroupChangePolicy"] = "OnRootMismatch"
        if role in MEMBER_ROLES:
            labels[_IS_SERVER] = "yes"
            volumes["bootstrap"] = {"configMap": {"name": f"{self.name}-bootstrap"}}
            spec["initContainers"] = [self._format_container(role, container)]
        if role == "storage" and self._has_hooks:
            address = str(self._local_address(role))
            hooks = {"postStart": [_AFTER_START], "preStop": [_BEFORE_STOP, address]}
            container["lifecycle"] = {at: _exec("sh", "-c", *each) for at, each in hooks.items()}
            container["livenessProbe"]["terminationGracePeriodSeconds"] = _STOP_S
            spec["terminationGracePeriodSeconds"] = _MAINTENANCE_WAIT_S
        spec["volumes"] = [{"name": name} | source for name, source in volumes.items()]
        return {"metadata": {"labels": labels}, "spec": spec}

    @property
    def _has_hooks(self) -> bool:
        """Whether an evicted unit waits for maintenance. Its chain must do without it."""
        return self.plan.copies > self.plan.chain_units_min

    @property
    def _labels(self) -> dict[str, str]:
        return {"app.kubernetes.io/name": "corfu-log", _INSTANCE: self.name}

    def _object(self, version: str, kind: str, name: str, content: Document) -> Document:
        namespace = self.plan.kubernetes.namespace
        metadata = {"name": name, "namespace": namespace, "labels": self._labels}
        return {"apiVersion": version, "kind": kind, "metadata": metadata, **content}

    def _service(
        self, name: str, selector: dict[str, str], ports: list[Document], role: str = "storage"
    ) -> Document:
        spec: Document = {"selector": selector, "ports": ports}
        if self.plan.is_ipv6:
            spec["ipFamilies"] = ["IPv6"]
        if kind_of(role) == "StatefulSet":
            spec["clusterIP"] = "None"
        if role != "kinesis":
            # Peers need a pod's name before it is ready, and /metrics is needed without a leader.
            spec["publishNotReadyAddresses"] = True
        return self._object("v1", "Service", name, {"spec": spec})

    def _selector(self, server: Server) -> dict[str, str]:
        if server.role == "console":
            return {_INSTANCE: self.name, _IS_SERVER: "no"}
        return {_GROUP: group_of(server)} | ({"corfu-log/zone": server.zone} if server.zone else {})

    def _is_spare(self, server: Server) -> bool:
        return group_of(server) == f"{self.name}-spare"

    def _port(self, role: str, key: str) -> Document:
        name = "log" if role in MEMBER_ROLES else _PORT_NAMES.get(role, role)
        protocol = {"protocol": "UDP"} if role in SERVERS else {}
        return {"name": name, **protocol, key: port_of(self.plan, role)}

    def _ports(self, role: str, key: str) -> list[Document]:
        admin = [{"name": "admin", key: self.plan.pulsar_http_port}] if role == "pulsar" else []
        return [self._port(role, key), *admin]

    def _scheduling(self, server: Server) -> Document:
        """Return the rules that spread a group's pods over nodes and zones."""
        plan, role = self.plan, server.role
        group = {"labelSelector": {"matchLabels": {_GROUP: group_of(server)}}}
        if role in GATEWAY_COMMANDS:
            loose = {"maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway", **group}
            return {
                "topologySpreadConstraints": [{"topologyKey": e} | loose for e in (_ZONE, _NODE)]
            }
        if role not in SERVERS:
            return {}
        same_role = {"labelSelector": {"matchLabels": {_INSTANCE: self.name, _COMPONENT: role}}}
        term = {"topologyKey": _ZONE, **group}
        if role != "archiver":
            term = {"topologyKey": _NODE, **same_role}
        preferred = [{"weight": 100, "podAffinityTerm": term}]
        apart: Document = {"preferredDuringSchedulingIgnoredDuringExecution": preferred}
        rules: Document = {"affinity": {"podAntiAffinity": apart}}
        if server.zone:
            # A pod cannot read its node's zone, so each set is bound to one zone and states it.
            rules["nodeSelector"] = {_ZONE: server.zone}
        if plan.together or self._is_spare(server) or (role == "archiver" and plan.archive_store):
            return rules
        if role == "archiver" and plan.defaults and plan.places_archivers:
            # Kubernetes may have fewer nodes than the file has machines with units.
            even = {"maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule", "nodeTaintsPolicy": "Honor"}
            rules["topologySpreadConstraints"] = [{"topologyKey": _NODE} | even | group]
        else:
            apart["requiredDuringSchedulingIgnoredDuringExecution"] = [
                {"topologyKey": _NODE} | group
            ]
        return rules

    def _volumes(self, server: Server) -> dict[str, Document]:
        """Return the sources of the keys, certificates and logins. A pod waits for each of them."""
        plan, name, role = self.plan, self.name, server.role

        def secret(suffix: str, *, optional: bool = False) -> Document:
            source = {"secretName": f"{name}-{suffix}", "optional": optional}
            return {"secret": source | _SECRET_MODE}

        if role == "mirror":
            is_source_open = not plan.needs_source_key(server.name.removeprefix("mirror-"))
            own = {"name": f"{name}-mirror-key", "optional": not plan.keys}
            source = {"name": f"{server.host}-source", "optional": is_source_open}
            return {
                "keys": {
                    "projected": {"sources": [{"secret": own}, {"secret": source}]} | _SECRET_MODE
                }
            }
        key = (
            "key"
            if role in SERVERS
            else "gateway-key"
            if role in GATEWAY_COMMANDS
            else f"{role}-key"
        )
        volumes = {"key": secret(key, optional=not plan.keys)}
        if plan.has_tls(role):
            volumes["tls"] = secret(f"{role}-tls")
        if role in LOGIN_ROLES and plan.logins.files:
            public = {"configMap": {"name": f"{name}-logins"}}
            volumes["logins"] = secret("logins") if plan.logins.has_secret_files else public
        return volumes

    def _container(self, server: Server, volumes: Sequence[str]) -> Document:
        role = server.role
        cpu, memory = _REQUESTS.get(role, ("500m", "512Mi"))
        mounts = [
            {"name": e, "mountPath": f"/run/{'corfu' if 'key' in e else e}", "readOnly": True}
            for e in volumes
        ]
        container: Document = {
            "name": "console" if role == "console" else "server",
            "image": self.plan.image,
            "command": self._command(server),
            "env": self._environment(role),
            "resources": {"requests": {"cpu": cpu, "memory": memory}},
            "volumeMounts": [{"name": "data", "mountPath": "/data"}] * (role in SERVERS) + mounts,
            "securityContext": _LEAST_PRIVILEGE,
        }
        if role in ("archiver", "backup"):
            container |= self._s3(optional=role == "archiver" and not self.plan.archive_store)
        if role not in ("mirror", "backup"):
            container |= {"ports": self._ports(role, "containerPort"), **self._probes(role)}
        return container

    def _format_container(self, role: str, server: Document) -> Document:
        """Return the container that formats an empty volume, as a new server or a replacement."""
        keys = ["--require-keys"] if self.plan.keys else []
        arguments = "/etc/corfu/bootstrap.json", f"{role}-$(ID)", "/data/server"
        options = "--replace", "--journal-mb", str(self.plan.journal_mb)
        bootstrap = {"name": "bootstrap", "mountPath": "/etc/corfu"}
        return {
            "name": "format",
            **{key: server[key] for key in ("image", "env", "securityContext")},
            "command": ["corfu", "deploy", "format", *keys, *arguments, *options],
            "volumeMounts": [*server["volumeMounts"], bootstrap],
            **(self._s3(optional=True) if self.is_restored else {}),
        }

    def _s3(self, *, optional: bool) -> Document:
        return {"envFrom": [{"secretRef": {"name": f"{self.name}-s3", "optional": optional}}]}

    def _environment(self, role: str) -> list[Document]:
        fields = ["POD"] if kind_of(role) == "StatefulSet" else []
        sources: Document = {}
        if role in MEMBER_ROLES:
            fields += ["ID", "NODE"]
            until = {"name": f"{self.name}-first-start", "key": "until", "optional": True}
            sources["CORFU_FIRST_START_UNTIL"] = {"configMapKeyRef": until}
        elif role == "archiver" and self.plan.defaults:
            fields.append("NODE")
        elif role == "console":
            token = {"name": f"{self.name}-console", "key": "token"}
            sources["CORFU_CONSOLE_TOKEN"] = {"secretKeyRef": token}
        sources |= {each: {"fieldRef": {"fieldPath": _FIELDS[each]}} for each in fields}
        return [
            *({"name": name, "valueFrom": source} for name, source in sources.items()),
            {"name": "CORFU_CLUSTER", "value": self.cluster},
            {"name": "CREDENTIALS_DIRECTORY", "value": "/run/corfu"},
        ]

    def _command(self, server: Server) -> list[str]:
        plan, role = self.plan, server.role
        if role == "mirror":
            name = server.name.removeprefix("mirror-")
            return ["corfu", "mirror", "start", *plan.mirrors[name].arguments(name)]
        if role == "backup":
            assert plan.backup_store
            return ["corfu", "backup", "create", plan.backup_store, *plan.backup_options]
        words = ["corfu", "console"]
        if role in MEMBER_ROLES:
            words = [f"corfu-{role}", "start", "/data/server"]
        elif role == "archiver":
            words = ["corfu", "archive", "start", "--data", "/data/archive"]
        elif role in GATEWAY_COMMANDS:
            words = ["corfu", "gateway", GATEWAY_COMMANDS[role]]
        wildcard, port = "[::]" if plan.is_ipv6 else "0.0.0.0", port_of(plan, role)  # noqa: S104
        words += ["--listen", f"{wildcard}:{port}"]
        if role == "pulsar":
            words += ["--http-listen", f"{wildcard}:{plan.pulsar_http_port}"]
        if kind_of(role) == "StatefulSet":
            service = self.name if role in MEMBER_ROLES else server.host
            words += ["--advertise", f"$(POD).{domain_of(plan, service)}:{port}"]
        if role == "sequencer":
            words += plan.replica_options
        elif role == "storage":
            words += ["--cluster", self.cluster, "--journal-mb", str(plan.journal_mb)]
            words += ["--machine", "$(NODE)", *(("--zone", server.zone) if server.zone else ())]
        elif role == "archiver" and plan.defaults:
            words += ["--machine", "$(NODE)"]
        if plan.has_tls(role):
            words += ["--tls-cert", "/run/tls/tls.crt", "--tls-key", "/run/tls/tls.key"]
        return words + plan.login_options(role, "/run/logins") + plan.consent_options(role)

    def _local_address(self, role: str) -> Address:
        return Address("::1" if self.plan.is_ipv6 else "127.0.0.1", port_of(self.plan, role))

    def _probes(self, role: str) -> Document:
        if role == "console":
            page = {"port": "http", "scheme": "HTTPS" if self.plan.has_tls(role) else "HTTP"}
            livez, readyz = ({"httpGet": {"path": e} | page} for e in ("/livez", "/readyz"))
            return {
                "livenessProbe": livez | {"periodSeconds": 10, "failureThreshold": 6},
                "readinessProbe": readyz | {"periodSeconds": 10, "timeoutSeconds": 5},
            }
        if role in GATEWAY_COMMANDS:
            # A gateway starts listening only when it is ready to serve.
            listens = {"tcpSocket": {"port": _PORT_NAMES.get(role, role)}}
            responds = _exec("python", "-c", tcp_probe(self._local_address(role)))
            return {
                "startupProbe": listens | _STARTUP,
                "livenessProbe": responds | _LIVENESS,
                "readinessProbe": listens | {"periodSeconds": 5},
            }
        alive = "corfu", "alive", str(self._local_address(role))
        has_all_copies = _exec(*alive, "--archive" if role == "archiver" else "--whole")
        # The pods stay ready for 30 s after the first eviction, so a drain evicts all of its node.
        readiness = {"periodSeconds": 10, "timeoutSeconds": 8, "failureThreshold": 3}
        return {
            "startupProbe": _exec(*alive) | _STARTUP | {"timeoutSeconds": 5},
            "livenessProbe": _exec(*alive) | _LIVENESS,
            "readinessProbe": has_all_copies | readiness,
        }


def _exec(*command: str) -> Document:
    return {"exec": {"command": list(command)}}

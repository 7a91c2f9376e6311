"""The platform Kubernetes, which is operated through kubectl.

A pod's ordinal is its server's id, and ids are never reused. Each added replica or unit therefore
has a StatefulSet of its own, and the sets of `corfu deploy init` only lose their highest ids.

Replicas, units and archivers are restarted by deleting one pod at a time. The other workloads have
no data, so Kubernetes rolls each of them by itself.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from msgspec.structs import replace

from corfu.errors import UsageError
from corfu.runtime.private_files import write_private
from corfu.tools.cli.common.failure import CommandError, Status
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
from .deploy_format import write_atomically
from .deploy_kubernetes import (
    FIRST_START_HOURS,
    check_set_name,
    first_members,
    group_of,
    pods,
    port_of,
    volume_size,
    with_address,
)
from .deploy_plan import ClusterPlan
from .deploy_restore import RestoreSource
from .kubernetes_manifests import Manifests, kind_of
from .older_files import OVERWRITTEN, inventory_for, kubernetes_servers, refuse_edits, with_image
from .programs import Access, checked, run_program
from .rolling_restart import ROLES, SERVERS, Output, Service
from .yaml_files import Document, load_documents, yaml_text

_HEADER = f"""\
# For Kubernetes 1.32 or newer. {OVERWRITTEN}, so put your changes
# into a kustomization.yaml beside it (docs/operate/deploy.md).
"""
_OWN_CONTAINERS = ("format", "server", "console")
_ON_DELETE = {"updateStrategy": {"type": "OnDelete", "rollingUpdate": None}}
_ADDED_UNIT_ID_MIN = 1001
"""Leaves room for the ids of spares that an operator adds by scaling their StatefulSet."""


class Kubernetes:
    """The manifests and the workloads of the cluster that has its folder's name."""

    name, marker = "kubernetes", "kubernetes.yaml"
    restarted_roles = SERVERS

    def __init__(self, plan: ClusterPlan, folder: Path, access: Access) -> None:
        """See `Deployment`."""
        self.plan, self.placement = plan, pods(plan, folder.name)
        self.cluster = ""
        """The replicas that `corfu` connects to. The default is the cluster string of its pod."""
        self._name, self._file, self._limit_s = folder.name, folder / self.marker, access.limit_s
        self.applied: Inventory | None = None
        self._image: str | None = None
        self._workloads: dict[str, Document] = {}

    def fixed_settings(self) -> dict[str, object]:
        """See `Deployment`. They determine the servers' addresses and volumes."""
        plan = self.plan
        fixed: dict[str, object] = {
            "namespace": plan.kubernetes.namespace,
            "storage_class": plan.kubernetes.storage_class or "",
            "disk": plan.kubernetes.disk,
            "ipv6": plan.is_ipv6,
            "replica_port": plan.replica_port,
            "unit_port": plan.unit_port,
        }
        if self.placement.archivers:
            fixed["archiver_port"] = port_of(plan, "archiver")
            fixed["archiver_disk"] = volume_size(plan, "archiver")
        return fixed

    def with_first_servers(self, inventory: Inventory) -> Inventory:
        """See `Deployment`."""
        inventory = inventory.with_added(*first_members(self.plan, self._name))
        for request in self._requests():
            if request.kind not in MEMBER_ROLES:
                inventory = inventory.with_added(self._new_server(request, inventory))
        cluster = self.placement.cluster
        servers = (
            replace(each, options=self._digest(each), cluster=cluster, phase=Phase.JOINED)
            for each in inventory.servers
        )
        return replace(inventory, servers=tuple(servers))

    def create(self, inventory: Inventory, source: RestoreSource | None) -> None:
        """See `Deployment`."""
        manifests = Manifests(self.plan, self._name, self.placement.cluster, source is not None)
        until = datetime.now(UTC) + timedelta(hours=FIRST_START_HOURS)
        first_start = manifests.first_start(until.isoformat(timespec="seconds"))
        objects = *_objects(manifests, inventory), first_start
        write_private(self._file, yaml_text(_HEADER, objects))

    def write(self, inventory: Inventory, cluster: str) -> None:
        """See `Deployment`. The file no longer allows a first start."""
        objects = _objects(Manifests(self.plan, self._name, cluster), inventory)
        write_atomically(self._file, yaml_text(_HEADER, objects))

    def import_older(self, stored: Inventory | None) -> Inventory:
        """See `Deployment`."""
        objects = self._older_objects()
        bootstrap = objects[f"ConfigMap/{self._name}-bootstrap"]["data"]["bootstrap.json"]
        token = objects[f"Secret/{self._name}-console"]["stringData"]["token"]
        inventory = replace(stored or Inventory(bootstrap, ()), console_token=token)
        known = {each.name for each in inventory.servers}
        listed = (
            e for e in kubernetes_servers(self._name, objects.values()) if e.name not in known
        )
        inventory = inventory.with_added(*(with_address(self.plan, self._name, e) for e in listed))
        servers = (replace(each, options="older") for each in inventory.servers)
        return replace(inventory, servers=tuple(servers))

    def check_older_files(self, inventory: Inventory) -> None:
        """See `Deployment`."""
        found = self._older_objects()
        generated = _by_name(_objects(Manifests(self.plan, self._name, "CLUSTER"), inventory))
        own = {f"{self._name}-first-start", *(each.host for each in inventory.servers)}
        # The budgets are new, and a set without pods is no longer generated.
        kept = {
            key: each
            for key, each in found.items()
            if key != f"PodDisruptionBudget/{self._name}"
            and (key in generated or each["metadata"]["name"] not in own)
            and each.get("spec", {}).get("replicas") != 0
        }
        replacing = {key: each for key, each in generated.items() if key in kept}
        refuse_edits(kept, replacing, str(self._file.with_name("kustomization.yaml")))

    def _older_objects(self) -> dict[str, Document]:
        return _by_name(load_documents(self._file.read_text(), str(self._file)))

    def _requests(self) -> Iterator[Request]:
        yield from (Request(e.role, e.zone) for e in first_members(self.plan, self._name))
        for role in ("archiver", "gateway", "kinesis", "pulsar", "backup"):
            yield from (Request(role, None) for _ in self.plan.hosts_with(role))
        yield from (Request(f"mirror-{name}", None) for name in self.plan.mirrors)
        yield Request("console", None)

    def assign(self, inventory: Inventory, status: ClusterStatus) -> Inventory:
        """See `Deployment`."""
        pod_names = {each.name: each.location.removeprefix("pod/") for each in self.services()}

        def workload_of(name: str, member: Member) -> str:
            # A unit's address is numeric, so only Kubernetes knows its pod.
            return pod_names.get(name, member.address.partition(".")[0]).rpartition("-")[0]

        inventory = with_members(inventory, status, workload_of)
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
        servers = tuple(
            each if each.is_leaving else each.with_options(self._digest(each))
            for each in inventory.servers
        )
        for server in {each.host: each for each in servers if each.needs_files}.values():
            self._check_secrets(server)
        return replace(inventory, servers=servers)

    def _new_server(self, request: Request, inventory: Inventory) -> Server:
        kind, zone, _ = request
        if kind in MEMBER_ROLES:
            id_ = max(inventory.next_id(kind), _ADDED_UNIT_ID_MIN if kind == "storage" else 1)
            group = self._group_for(zone, inventory) if kind == "storage" else kind
            check_set_name(workload := f"{self._name}-{group}-n{id_}")
        else:
            id_ = 1 + sum(each.kind == kind for each in inventory.servers)
            workload = f"{self._name}-{kind}"
        name = f"{kind}-{id_}" if kind in ROLES else kind
        server = Server(name, workload, zone=zone, phase=Phase.NEW)
        return with_address(self.plan, self._name, server)

    def _group_for(self, zone: str | None, inventory: Inventory) -> str:
        """Return the anti-affinity group of a new unit. Each chain's group gets `copies` nodes."""
        staying = [each for each in inventory.servers if not each.is_leaving]
        sizes = Counter(map(group_of, staying))
        in_zone = Counter(group_of(each) for each in staying if each.zone == zone)
        groups = (f"chain-{number}" for number in range(self.plan.chains))
        short = (each for each in groups if sizes[f"{self._name}-{each}"] < self.plan.copies)
        return min(short, key=lambda each: in_zone[f"{self._name}-{each}"], default="spare")

    def _digest(self, server: Server) -> str:
        """Return a digest of a server's pod template, without the cluster string and the image."""
        pod = Manifests(replace(self.plan, image=""), self._name, "").pod(server)
        return hashlib.sha256(json.dumps(pod, sort_keys=True).encode()).hexdigest()[:16]

    def _check_secrets(self, server: Server) -> None:
        needed = _required_secrets(Manifests(self.plan, self._name, "").pod(server))
        if running := self._workloads.get(_workload_reference(server)):
            needed -= _required_secrets(running["spec"]["template"])
        for name in sorted(needed):
            if not self._kubectl("get", f"secret/{name}", "--ignore-not-found", "--output=name"):
                raise UsageError(f"{server.host} needs the secret {name}: create it first")

    def images(self) -> set[str]:
        """See `Deployment`."""
        return {c["image"] for each in self._workloads.values() for _, c in _own_containers(each)}

    def deliver(self, inventory: Inventory, servers: Sequence[Server], cluster: str) -> None:
        """See `Deployment`. A changed template restarts no replica, unit or archiver."""
        self.write(inventory, cluster)
        if any(self._file.parent.glob("[Kk]ustomization*")):
            self._kubectl("apply", f"--kustomize={self._file.parent}")
        else:
            self._kubectl("apply", f"--filename={self._file}")
        # A pod with two budgets cannot be evicted, and a change of the copies may replace them.
        unused = Manifests(self.plan, self._name, cluster).unused_budgets(inventory.servers)
        self._kubectl("delete", *(f"poddisruptionbudget/{e}" for e in unused), "--ignore-not-found")

    def stop(self, inventory: Inventory, servers: Sequence[Server]) -> None:
        """See `Deployment`. Kubernetes keeps the volumes of a set that shrinks or is deleted."""
        remaining = [each for each in inventory.servers if each not in servers]
        for server in {each.host: each for each in servers}.values():
            reference, group = _workload_reference(server), group_of(server)
            if kept := [each for each in remaining if each.host == server.host]:
                count = max(each.id for each in kept) - min(each.id for each in kept) + 1
                self._patch(reference, {"replicas": count})
                continue
            is_last = all(group_of(each) != group for each in remaining)
            shared = (f"service/{group}", f"poddisruptionbudget/{group}") if is_last else ()
            self._kubectl("delete", reference, *shared, "--ignore-not-found")

    def service_of(self, server: Server) -> Service:
        """See `Deployment`."""
        if server.role in SERVERS:
            return Service(server.role, server.name, f"pod/{server.host}-{server.id}", True)
        return Service(server.role, server.kind, _workload_reference(server), True)

    def services(self) -> list[Service]:
        """Return each pod with a volume, and each other workload."""
        found = self._list("statefulsets,deployments")
        self._workloads = {_reference(each): each for each in found if self._role(each) in ROLES}
        if not self._workloads:
            raise CommandError(
                f"the namespace {self.plan.kubernetes.namespace} has no cluster {self._name}: "
                "check kubectl's context, or name the deployment's folder with --folder",
                Status.NO,
            )
        started = {_reference(pod) for pod in self._list("pods") if _process_of(pod)}
        return [each for name in self._workloads for each in self._services_of(name, started)]

    def _services_of(self, reference: str, started: set[str]) -> Iterator[Service]:
        workload = self._workloads[reference]
        role, name, spec = self._role(workload), workload["metadata"]["name"], workload["spec"]
        if role in SERVERS:
            first = spec.get("ordinals", {}).get("start", 0)
            for id_ in range(first, first + spec["replicas"]):
                pod = f"pod/{name}-{id_}"
                yield Service(role, f"{role}-{id_}", pod, pod in started)
        elif spec["replicas"]:
            is_running = bool(workload["status"].get("readyReplicas"))
            yield Service(role, name.removeprefix(f"{self._name}-"), reference, is_running)

    def install(self, release: str) -> None:
        """Set the image in the manifests, and in the workloads that this does not restart."""
        self._image, self.plan = release, replace(self.plan, image=release)
        if not (file := self._file).exists():
            warn(f"{file} does not exist: name {release} in your copy of it")
        elif inventory := inventory_for(text := file.read_text(), str(file), self.applied):
            self.write(inventory, inventory.cluster)
        else:
            write_atomically(file, with_image(text, release, str(file)))
        for reference, workload in self._workloads.items():
            change = {"template": {"spec": self._image_patch(workload)}}
            if self._role(workload) in SERVERS:
                # The manifests of earlier releases would roll all sets at once.
                self._patch(reference, change | _ON_DELETE)
            elif not workload["spec"]["replicas"]:
                self._patch(reference, change)

    def restart(self, service: Service) -> None:
        """Delete a pod, or begin the rollout of a workload."""
        if service.role in SERVERS:
            # An eviction would be refused, because no pod is ready during a unit's maintenance.
            self._kubectl("delete", service.location, "--ignore-not-found")
            return
        annotations = {"kubectl.kubernetes.io/restartedAt": datetime.now(UTC).isoformat()}
        images = self._image_patch(self._workloads[service.location])
        template = {"metadata": {"annotations": annotations}, "spec": images}
        self._patch(service.location, {"template": template})

    def process(self, service: Service) -> str | None:
        """Return the id of a started pod, or the generation of a completed rollout."""
        text = self._kubectl("get", service.location, "--ignore-not-found", "--output=json")
        if not text:
            return None
        found = json.loads(text)
        if service.role in SERVERS:
            return _process_of(found)
        status, generation = found["status"], found["metadata"]["generation"]
        counts = {status.get(each) for each in ("replicas", "updatedReplicas", "readyReplicas")}
        is_current = status.get("observedGeneration") == generation
        return str(generation) if is_current and counts == {found["spec"]["replicas"]} else None

    def corfu(self, *arguments: str) -> Output:
        """Run a command in a replica's pod, which can reach the servers and has the cluster key."""
        pods = filter(_process_of, self._list("pods", "app.kubernetes.io/component=sequencer"))
        # A replica that has been removed exits, and its pod then keeps restarting.
        pod = min(pods, key=lambda e: f"{e['metadata']['name']}." not in self.cluster, default=None)
        if pod is None:
            raise CommandError("no replica's pod is running", Status.UNAVAILABLE)
        if self.cluster:
            arguments = *arguments, "--cluster", self.cluster
        return self._run("exec", _reference(pod), "--container=server", "--", "corfu", *arguments)

    def _role(self, workload: Document) -> str:
        labels = workload["spec"]["template"]["metadata"]["labels"]
        suffix = workload["metadata"]["name"].removeprefix(f"{self._name}-")
        return str(labels.get("app.kubernetes.io/component", suffix))

    def _image_patch(self, workload: Document) -> Document:
        """Return the patch of a pod template that sets the installed image, except in sidecars."""
        patch: Document = {}
        for kind, each in _own_containers(workload) if self._image else ():
            patch.setdefault(kind, []).append({"name": each["name"], "image": self._image})
        return patch

    def _patch(self, reference: str, spec: Document) -> None:
        self._kubectl("patch", reference, "--patch", json.dumps({"spec": spec}))

    def _list(self, kinds: str, *labels: str) -> list[Document]:
        own = "app.kubernetes.io/name=corfu-log", f"app.kubernetes.io/instance={self._name}"
        text = self._kubectl("get", kinds, "--selector", ",".join(own + labels), "--output=json")
        return list(json.loads(text)["items"])

    def _kubectl(self, verb: str, target: str, *options: str) -> str:
        """Run kubectl in the cluster's namespace, and return its stdout."""
        return checked(self._run(verb, target, *options), f"{verb} {target}")

    def _run(self, *arguments: str) -> Output:
        namespace = f"--namespace={self.plan.kubernetes.namespace}"
        return run_program(("kubectl", namespace, *arguments), self._limit_s)


def _objects(manifests: Manifests, inventory: Inventory) -> Iterator[Document]:
    """Yield a cluster's objects, without the workloads that only have leaving servers."""
    yield from manifests.shared(inventory.bootstrap, inventory.console_token)
    ordered = sorted(inventory.servers, key=lambda each: (ROLES.index(each.role), each.id))
    staying = [each for each in ordered if not each.is_leaving]
    groups = {group_of(each): each for each in staying}.values()
    yield from _by_name(each for server in groups for each in manifests.of_group(server)).values()
    for workload in dict.fromkeys(each.host for each in staying):
        yield manifests.workload([each for each in ordered if each.host == workload])


def _by_name(objects: Iterable[Document]) -> dict[str, Document]:
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in objects}


def _workload_reference(server: Server) -> str:
    return f"{kind_of(server.role).lower()}/{server.host}"


def _own_containers(workload: Document) -> Iterator[tuple[str, Document]]:
    """Yield each container that is no sidecar, and the name of its list."""
    for kind in ("initContainers", "containers"):
        listed = workload["spec"]["template"]["spec"].get(kind, ())
        yield from ((kind, each) for each in listed if each["name"] in _OWN_CONTAINERS)


def _required_secrets(template: Document) -> set[str]:
    spec = template["spec"]
    sources = [each for container in spec["containers"] for each in container.get("envFrom", ())]
    for volume in spec["volumes"]:
        sources += volume.get("projected", {}).get("sources", [volume])
    secrets = filter(None, (each.get("secret") or each.get("secretRef") for each in sources))
    return {each.get("secretName") or each["name"] for each in secrets if not each.get("optional")}


def _reference(found: Document) -> str:
    return f"{found['kind'].lower()}/{found['metadata']['name']}"


def _process_of(pod: Document) -> str | None:
    """Return the id of a pod's server process, if that has passed its startup probe."""
    if "deletionTimestamp" not in pod["metadata"]:
        for each in pod["status"].get("containerStatuses", ()):
            if each["name"] == "server" and each.get("started"):
                return f"{pod['metadata']['uid']}/{each['restartCount']}"
    return None

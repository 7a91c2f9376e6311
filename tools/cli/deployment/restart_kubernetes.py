"""The platform Kubernetes of a rolling restart, which is operated through kubectl.

Replicas, units and archivers are restarted by deleting one pod at a time. The other workloads have
no data, so Kubernetes rolls each of them by itself.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from corfu.runtime.private_files import write_private
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import warn

from .deploy_machines import with_image
from .programs import checked, run_program
from .rolling_restart import ROLES, SERVERS, Output, Service

_Object = dict[str, Any]
"""A decoded object of the Kubernetes API."""

_OWN_CONTAINERS = ("format", "server", "console")
_ON_DELETE = {"updateStrategy": {"type": "OnDelete", "rollingUpdate": None}}


class KubernetesPlatform:
    """The workloads of one cluster. See `Platform`."""

    def __init__(self, folder: Path, namespace: str, limit_s: int) -> None:
        """`folder` holds the manifests, and has the name of the cluster."""
        self._name, self._manifests = folder.name, folder / "kubernetes.yaml"
        self._namespace, self._limit_s = namespace, limit_s
        self.cluster = ""
        """The replicas that `corfu` connects to. The default is the cluster string of its pod."""
        self._image: str | None = None
        self._workloads: dict[str, _Object] = {}

    def services(self) -> list[Service]:
        """Return each pod with a volume, and each other workload."""
        found = self._list("statefulsets,deployments")
        self._workloads = {_reference(each): each for each in found if self._role(each) in ROLES}
        if not self._workloads:
            raise CommandError(
                f"the namespace {self._namespace} has no cluster {self._name}: check kubectl's "
                "context, or give the folder that corfu deploy init wrote with --folder",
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
        self._image = release
        for reference, workload in self._workloads.items():
            change = {"template": {"spec": self._images(workload)}}
            if self._role(workload) in SERVERS:
                # The manifests of earlier releases would roll all sets at once.
                self._patch(reference, change | _ON_DELETE)
            elif not workload["spec"]["replicas"]:
                self._patch(reference, change)
        if self._manifests.exists():
            write_private(self._manifests, with_image(self._manifests.read_text(), release))
        else:
            warn(f"{self._manifests} does not exist: name {release} in your copy of it")

    def restart(self, service: Service) -> None:
        """Delete a pod, or begin the rollout of a workload."""
        if service.role in SERVERS:
            # An eviction would be refused, because no pod is ready during a unit's maintenance.
            self.kubectl("delete", service.location, "--ignore-not-found")
            return
        annotations = {"kubectl.kubernetes.io/restartedAt": datetime.now(UTC).isoformat()}
        images = self._images(self._workloads[service.location])
        template = {"metadata": {"annotations": annotations}, "spec": images}
        self._patch(service.location, {"template": template})

    def process(self, service: Service) -> str | None:
        """Return the id of a started pod, or the generation of a completed rollout."""
        text = self.kubectl("get", service.location, "--ignore-not-found", "--output=json")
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

    def _role(self, workload: _Object) -> str:
        labels = workload["spec"]["template"]["metadata"]["labels"]
        suffix = workload["metadata"]["name"].removeprefix(f"{self._name}-")
        return str(labels.get("app.kubernetes.io/component", suffix))

    def _images(self, workload: _Object) -> _Object:
        """Return the patch of a pod template that sets the installed image, except in sidecars."""
        patch: _Object = {}
        for kind in ("initContainers", "containers"):
            for each in workload["spec"]["template"]["spec"].get(kind, ()):
                if self._image is not None and each["name"] in _OWN_CONTAINERS:
                    patch.setdefault(kind, []).append({"name": each["name"], "image": self._image})
        return patch

    def _patch(self, reference: str, spec: _Object) -> None:
        self.kubectl("patch", reference, "--patch", json.dumps({"spec": spec}))

    def _list(self, kinds: str, *labels: str) -> list[_Object]:
        own = "app.kubernetes.io/name=corfu-log", f"app.kubernetes.io/instance={self._name}"
        text = self.kubectl("get", kinds, "--selector", ",".join(own + labels), "--output=json")
        return list(json.loads(text)["items"])

    def kubectl(self, verb: str, target: str, *options: str, stdin: bytes = b"") -> str:
        """Run kubectl in the cluster's namespace, and return its stdout."""
        return checked(self._run(verb, target, *options, stdin=stdin), f"{verb} {target}")

    def _run(self, *arguments: str, stdin: bytes = b"") -> Output:
        return run_program(
            ("kubectl", f"--namespace={self._namespace}", *arguments), self._limit_s, stdin
        )


def _reference(found: _Object) -> str:
    return f"{found['kind'].lower()}/{found['metadata']['name']}"


def _process_of(pod: _Object) -> str | None:
    """Return the id of a pod's server process, if that has passed its startup probe."""
    if "deletionTimestamp" not in pod["metadata"]:
        for each in pod["status"].get("containerStatuses", ()):
            if each["name"] == "server" and each.get("started"):
                return f"{pod['metadata']['uid']}/{each['restartCount']}"
    return None

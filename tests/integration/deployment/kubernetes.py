"""Kubernetes' real API server and controllers, on emulated machines with an IPv6 network.

In place of the kubelet, a thread runs each pod's commands, hooks and probes on its own machine.
Volumes can move between nodes. A pod stays ready until a test calls `probe_again`.
"""

import base64
import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.integration.releases import old_prefix
from tests.integration.running import DEADLINE_S, background, eventually

needs_kubernetes = pytest.mark.skipif(
    not all(
        map(
            shutil.which,
            ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl"),
        )
    ),
    reason="needs etcd, kubernetes-server and kubernetes-client: see .ci/test-tools",
)

BROKEN_IMAGE = "corfu-log:broken"
"""Pods with this image never start."""
OLD_IMAGE = "corfu-log:old"
"""The last release. All other images stand for this checkout."""

_CONTROL_PLANE = (
    "etcd --unsafe-no-fsync",
    "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=. --token-auth-file=tokens "
    "--advertise-address=fd00::1 --service-cluster-ip-range=fd01::/112 --service-account-issuer=a "
    "--service-account-key-file=signing.pem --service-account-signing-key-file=signing.pem "
    "--disable-admission-plugins=TaintNodesByCondition",
    "kube-controller-manager --kubeconfig=config --leader-elect=false --secure-port=0 "
    "--controllers=statefulset,disruption,serviceaccount,deployment,replicaset,"
    "persistentvolume-binder",
    "kube-scheduler --kubeconfig=config --leader-elect=false --secure-port=0",
)
_CONFIG = """{apiVersion: v1, kind: Config, current-context: a,
clusters: [{name: a, cluster: {server: "https://[::1]:6443", insecure-skip-tls-verify: true}}],
users: [{name: a, user: {token: test}}], contexts: [{name: a, context: {cluster: a, user: a}}]}
"""
_KUBECTL = """#!/bin/sh
# Only a kubelet could serve: kubectl --namespace=NAME exec pod/NAME --container=NAME -- COMMAND
if [ "$2" = exec ]; then pod=$3; shift 5; exec sh "{folder}/$pod" "$@"; fi
exec nsenter -n -t {pid} {kubectl} --kubeconfig={folder}/config --cache-dir={folder}/cache "$@"
"""


class Kubernetes:
    """`deleted` lists each pod that was deleted, and `down_max` how many servers were at once."""

    def __init__(self, folder, nodes):
        self.folder, self.nodes = folder, nodes
        self.deleted, self.down_max = [], 0
        self._running, self._stopping = {}, {}

    def add_nodes(self, zones):
        """Add a node in each of these zones, and enough volumes."""
        room = {"cpu": "16", "memory": "64Gi", "pods": "110"}
        ready = {
            "capacity": room,
            "allocatable": room,
            "conditions": [{"type": "Ready", "status": "True"}],
        }
        items = []
        for number, zone in enumerate(zones, 1):
            labels = {
                "kubernetes.io/hostname": f"node{number}",
                "topology.kubernetes.io/zone": zone,
            }
            metadata = {"name": f"node{number}", "labels": labels}
            items.append({"kind": "Node", "metadata": metadata, "status": ready})
        volume = {
            "capacity": {"storage": "10Ti"},
            "accessModes": ["ReadWriteOnce"],
            "hostPath": {"path": "/unused"},
        }
        items += [
            {"kind": "PersistentVolume", "metadata": {"name": f"disk{number}"}, "spec": volume}
            for number in range(20)
        ]
        listed = {
            "apiVersion": "v1",
            "kind": "List",
            "items": [{"apiVersion": "v1"} | e for e in items],
        }
        (self.folder / "nodes.json").write_text(json.dumps(listed))
        self.kubectl("create", "-f", self.folder / "nodes.json")

    def is_running(self, pod):
        return pod in self._running and self._running[pod].poll() is None

    def probe_again(self):
        """Let the pods become unready, unless their next probe succeeds."""
        for name in self.objects("pods"):
            patch = json.dumps({"status": {"conditions": [{"type": "Ready", "status": "False"}]}})
            self.kubectl("patch", "pod", name, "--subresource=status", "-p", patch)

    def kubectl(self, *arguments):
        argv = self.folder / "kubectl", *map(str, arguments)
        done = subprocess.run(argv, capture_output=True, text=True, timeout=2 * DEADLINE_S)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def objects(self, kind):
        items = json.loads(self.kubectl("get", kind, "-o", "json"))["items"]
        return {each["metadata"]["name"]: each for each in items}

    def in_pod(self, pod, *argv):
        return "sh", self.folder / "pod" / pod, *argv

    def run_pods(self, stop):
        while not stop.wait(1):
            pods = self.objects("pods")
            for name, pod in pods.items():
                if "deletionTimestamp" in pod["metadata"]:
                    self._stop(name, pod)
            waiting = [each for each in pods.values() if "containerStatuses" not in each["status"]]
            down = sum(e in ("sequencer", "storage", "archiver") for e in _components(waiting))
            self.down_max = max(self.down_max, down)
            # All servers are formatted before the first one starts, as in a simultaneous start.
            with ThreadPoolExecutor() as pool:
                for name, command in filter(None, list(pool.map(self._prepare, waiting))):
                    self._start(name, pods[name], command)
            for name in self._running.keys() - self._stopping.keys():
                self._probe(name, pods[name])

    def _hook(self, name, pod, hook):
        hooks = pod["spec"]["containers"][0].get("lifecycle", {})
        command = hooks[hook]["exec"]["command"] if hook in hooks else ["true"]
        with (self.folder / f"{name}.log").open("a") as log:
            return subprocess.Popen(self.in_pod(name, *command), stdout=log, stderr=log)

    def _stop(self, name, pod):
        """Run a deleted pod's hook, and once that has ended, stop the pod and remove it."""
        if name in self._running:
            if name not in self._stopping:
                self._stopping[name] = self._hook(name, pod, "preStop")
            if self._stopping[name].poll() is None:
                return
            self._node(name).signal("TERM", name)
            self._running[name].wait(DEADLINE_S)
            del self._running[name], self._stopping[name]
        self.deleted.append(name)
        self.kubectl("delete", "pod", name, "--force", "--grace-period=0", "--wait=false")

    def close(self):
        for process in (*self._running.values(), *self._stopping.values()):
            process.kill()
            process.wait()

    def _node(self, pod):
        """Return a pod's machine. Those of a Deployment have no fixed name, and use any."""
        if pod not in self.nodes:
            self.nodes[pod] = list(self.nodes.values())[len(self.nodes) % 4]
        return self.nodes[pod]

    def _prepare(self, pod):
        """Write a new pod's files and run its init containers. Return its name and command."""
        name, spec = pod["metadata"]["name"], pod["spec"]
        (container,) = spec["containers"]
        is_scheduled = "nodeName" in spec and "deletionTimestamp" not in pod["metadata"]
        if name in self._running or container["image"] == BROKEN_IMAGE or not is_scheduled:
            return None
        node, files = self._node(name), self.folder / name
        maps, secrets = self.objects("configmaps"), self.objects("secrets")
        files.mkdir(exist_ok=True)
        for volume in spec["volumes"]:
            if source := volume.get("configMap"):
                for file, text in maps[source["name"]]["data"].items():
                    (files / file).write_text(text)
            elif (source := volume.get("secret")) and volume["name"] == "key":
                if source["secretName"] not in secrets and not source["optional"]:
                    return None
                for file, text in secrets.get(source["secretName"], {}).get("data", {}).items():
                    (files / file).touch(0o600)
                    (files / file).write_bytes(base64.b64decode(text))
        env = {each["name"]: each.get("value", name) for each in container["env"]}
        env |= {"ID": name.rpartition("-")[2], "CREDENTIALS_DIRECTORY": str(files)}
        env["NODE"] = spec["nodeName"]
        env["CORFU_FIRST_START_UNTIL"] = maps["clicks-first-start"]["data"]["until"]
        env["PATH"] = f"{os.path.dirname(sys.executable)}:{os.defpath}"
        release = old_prefix() if container["image"] == OLD_IMAGE else ()
        enter = node.enter("env", "-i", *map("=".join, env.items()), *release)
        (self.folder / "pod" / name).write_text(f'exec {shlex.join(enter)} "$@"')

        def expanded(command):
            words = (re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], e) for e in command)
            return [re.sub("^(/data|/etc/corfu)", str(files), word) for word in words]

        for each in spec.get("initContainers", ()):
            subprocess.run(self.in_pod(name, *expanded(each["command"])), check=True)
        return name, expanded(container["command"])

    def _start(self, name, pod, command):
        noted = "sh", "-c", f'echo $$ > /run/corfu-{name}.pid; exec "$@"', "sh", *command
        with (self.folder / f"{name}.log").open("a") as log:
            process = subprocess.Popen(self.in_pod(name, *noted), stdout=log, stderr=log)
        self._running[name] = process
        assert self._hook(name, pod, "postStart").wait(DEADLINE_S) == 0

    def _probe(self, name, pod):
        """Mark a pod as started, and then as ready, when its probes first succeed."""
        (container,), status = pod["spec"]["containers"], pod["status"]
        if is_ready(pod):
            return
        has_started = "containerStatuses" in status
        probe = container["readinessProbe" if has_started else "livenessProbe"]
        port = container["ports"][0]["containerPort"]
        if "httpGet" in probe:
            url = f"http://[::1]:{port}{probe['httpGet']['path']}"
            argv = "python", "-c", f"import urllib.request; urllib.request.urlopen('{url}')"
        elif "tcpSocket" in probe:
            argv = "python", "-c", f"import socket; socket.create_connection(('::1', {port}))"
        else:
            argv = probe["exec"]["command"]
        if subprocess.run(self.in_pod(name, *argv), capture_output=True).returncode:
            return
        state = {"name": container["name"], "started": True, "ready": has_started}
        status = {"phase": "Running", "containerStatuses": [state]}
        status["conditions"] = [{"type": "Ready", "status": "True"}] if has_started else []
        # The uid makes the patch fail if the pod has been replaced in the meantime.
        patch = json.dumps({"metadata": {"uid": pod["metadata"]["uid"]}, "status": status})
        argv = "patch", "pod", name, "--subresource=status", "--type=merge", "-p", patch
        subprocess.run([self.folder / "kubectl", *argv], stdout=subprocess.DEVNULL)


def is_ready(pod):
    conditions = pod["status"].get("conditions", ())
    return any((each["type"], each["status"]) == ("Ready", "True") for each in conditions)


def _components(pods):
    return [each["metadata"]["labels"].get("app.kubernetes.io/component") for each in pods]


@contextlib.contextmanager
def kubernetes(folder, control, nodes, zones="abc"):
    """Run the control plane on one machine. `nodes` has the machine for each pod's DNS name."""
    (folder / "pod").mkdir(parents=True)
    (folder / "config").write_text(_CONFIG)
    (folder / "tokens").write_text("test,test,test,system:masters\n")
    script = _KUBECTL.format(folder=folder, pid=control.pid, kubectl=shutil.which("kubectl"))
    (folder / "kubectl").write_text(script)
    (folder / "kubectl").chmod(0o755)
    subprocess.run(["openssl", "genrsa", "-out", folder / "signing.pem"], check=True)
    hosts = "\n".join(f"fd00::{number} {name}" for number, name in enumerate(nodes, 2))
    for number, machine in enumerate((control, *nodes.values()), 1):
        address = f"ip addr add fd00::{number}/64 dev eth0 nodad"
        machine.output("sh", "-ec", f"{address}; echo '{hosts}' >> /etc/hosts")
    made = Kubernetes(folder, {name.partition(".")[0]: each for name, each in nodes.items()})
    with contextlib.ExitStack() as stack:
        for program, *options in map(str.split, _CONTROL_PLANE):
            if program == "kube-controller-manager":
                ready = [folder / "kubectl", "get", "--raw=/readyz"]
                eventually(lambda r=ready: not subprocess.run(r, capture_output=True).returncode)
            argv = "nsenter", "-n", "-t", control.pid, program, *options
            log, env = folder / f"{program}.log", {"PATH": os.environ["PATH"]}
            stack.enter_context(background(argv, log, cwd=folder, env=env))
        made.add_nodes(zones)
        stop = threading.Event()
        stack.callback(made.close)
        stack.callback(stack.enter_context(ThreadPoolExecutor()).submit(made.run_pods, stop).result)
        stack.callback(stop.set)
        yield made

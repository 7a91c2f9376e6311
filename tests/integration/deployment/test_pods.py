"""Runs the pod commands that `corfu deploy init --platform kubernetes` writes, without Kubernetes.

Each pod is an emulated machine, with the host names in /etc/hosts.
"""

from __future__ import annotations

import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.integration.machines import Machine, machines
from tests.integration.running import DEADLINE_S, corfu, eventually

pytestmark = [pytest.mark.processes, pytest.mark.more]

DESCRIPTION = """
archive = false
copies = 2
journal_mb = 4
[machines]
"node-1" = {replica = true, units = 2}
"node-2" = {units = 1}
"""


@dataclass
class Pod:
    """A pod of a StatefulSet, on a machine."""

    name: str
    id: int
    spec: dict[str, Any]
    machine: Machine
    server: subprocess.Popen[bytes] | None = None
    first_start_until: str = ""
    """The value of the optional ConfigMap, or "" once it is deleted."""

    @property
    def data(self) -> Path:
        return self.machine.disk / "lib" / "data"

    def argv(self, command: list[str]) -> list[str]:
        """Return a command with what Kubernetes would put into it."""
        variables = [
            f"{each['name']}={each['value']}"
            for each in self.spec["containers"][0]["env"]
            if "value" in each
        ]
        variables.append(f"CORFU_FIRST_START_UNTIL={self.first_start_until}")
        known = {"$(POD)": self.name, "$(ID)": str(self.id), "/data/": "/var/lib/data/"}
        known["$(NODE)"] = f"node-of-{self.name}"
        words = list(command)
        for name, value in known.items():
            words = [word.replace(name, value) for word in words]
        return ["env", *variables, *words]

    def start(self) -> None:
        (init,), (container,) = self.spec["initContainers"], self.spec["containers"]
        self.data.mkdir(exist_ok=True)
        self.machine.output(*self.argv(init["command"]))
        with (self.machine.disk / "log" / "server.log").open("ab") as log:
            self.server = subprocess.Popen(
                self.machine.enter_noted("server", *self.argv(container["command"])),
                env=self.machine.environment,
                stdout=log,
                stderr=log,
            )

    def probe(self, kind: str) -> int:
        command = self.spec["containers"][0][kind]["exec"]["command"]
        return self.machine.run(*self.argv(command)).returncode

    def until(self, kind: str) -> None:
        eventually(lambda: self.probe(kind) == 0, seconds=2 * DEADLINE_S)


@pytest.mark.parametrize("keys", [True, False])
def test_pods_make_a_cluster_and_one_that_lost_its_disk_comes_back(tmp_path, keys) -> None:
    (tmp_path / "clicks.toml").write_text(f"keys = {str(keys).lower()}{DESCRIPTION}")
    made = corfu("deploy", "init", str(tmp_path / "clicks.toml"), "--platform", "kubernetes")
    assert made.returncode == 0, made.stderr.decode()
    manifests = list(yaml.safe_load_all((tmp_path / "clicks" / "kubernetes.yaml").read_text()))
    bootstrap, first_start = (each["data"] for each in manifests if each["kind"] == "ConfigMap")
    wanted = [
        (f"{each['metadata']['name']}-{id_}", id_, each["spec"]["template"]["spec"])
        for each in manifests
        if each["kind"] == "StatefulSet"
        for first in [each["spec"]["ordinals"]["start"]]
        for id_ in range(first, first + each["spec"]["replicas"])
    ]
    assert [name for name, _, _ in wanted] == [
        *("clicks-sequencer-1", "clicks-chain-0-1", "clicks-chain-0-2", "clicks-spare-3")
    ]
    with machines(len(wanted), tmp_path / "nodes") as nodes:
        pods = [Pod(*each, node) for each, node in zip(wanted, nodes, strict=True)]
        hosts = [f"{pod.machine.address} {pod.name}.clicks.default.svc\n" for pod in pods]
        for pod in pods:
            etc = pod.machine.disk / "prepared"
            etc.mkdir()
            (etc / "hosts").write_text("127.0.0.1 localhost\n" + "".join(hosts))
            (etc / "bootstrap.json").write_text(bootstrap["bootstrap.json"])
            script = f"mkdir -p /etc/corfu; cp {etc}/hosts /etc; cp {etc}/*.json /etc/corfu"
            mounts = {m["name"]: m["mountPath"] for m in pod.spec["containers"][0]["volumeMounts"]}
            script += f"; mkdir {mounts['key']}"
            if keys:
                script += (
                    f"; install -m 440 {tmp_path}/clicks/cluster.key {mounts['key']}/corfu.key"
                )
            pod.machine.output("sh", "-euc", script)
        try:
            for pod in pods:
                pod.first_start_until = first_start["until"]
                pod.start()
            for pod in pods:
                pod.until("startupProbe")
                pod.until("readinessProbe")
            _lose_a_disk(pods)
        finally:
            for pod in pods:
                if pod.server is not None:
                    # Only the way in; the server ends with its machine.
                    pod.server.kill()
                    pod.server.wait()


def _lose_a_disk(pods: list[Pod]) -> None:
    sequencer, first, second, _ = pods
    lines = b"one\ntwo\n"
    assert sequencer.machine.run(*sequencer.argv(["corfu", "append"]), stdin=lines).returncode == 0
    assert second.server is not None
    second.machine.signal("KILL", "server")
    second.server.wait(DEADLINE_S)
    assert second.probe("livenessProbe") == 3
    shutil.rmtree(second.data / "server")
    second.start()
    for pod in (second, first):
        pod.until("readinessProbe")
    read = sequencer.machine.run(*sequencer.argv(["corfu", "read"]))
    assert read.stdout == lines

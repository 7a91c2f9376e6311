"""The manifests and the runbook's rolling restart, against Kubernetes' real controllers."""

import json
import re
import subprocess

import pytest

from tests.integration.deployment.kubernetes import (
    BROKEN_IMAGE,
    is_ready,
    kubernetes,
    needs_kubernetes,
)
from tests.integration.deployments import ROLLOUT_CLIENT, appending, restart_runbook
from tests.integration.machines import machines
from tests.integration.running import environment, eventually, output_of, program_output, succeeded

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(3600), needs_kubernetes]

STEP_S_MAX = 300

CLUSTER_FILE = """tls = false
ipv6 = true
journal_mb = 4
image = "corfu-log:1"
[machines]
a = {replica = true, units = 1, zone = "a", gateway = true}
b = {replica = true, units = 1, zone = "b", archiver = true}
c = {replica = true, units = 1, zone = "c"}
"""

EVERYTHING = """ipv6 = true
archive = false
copies = 1
backup_store = "s3://bucket/backup"
mirrors.east = {from = "[fd02::1]:9700", streams = ["a"]}
[machines]
a = {replica = true, units = 1, kinesis = true, pulsar = true, backup = true, mirrors = ["east"]}
"""

REPLICA = "clicks-sequencer-z1-1"


def generate(folder, name, text):
    (file := folder / f"{name}.toml").write_text(text)
    return json.loads(output_of(None, "deploy", "init", file, "--platform", "kubernetes", "--json"))


def wait_until_ready(cluster, count):
    def ready():
        return [name for name, each in cluster.objects("pods").items() if is_ready(each)]

    eventually(ready, lambda names: len(names) == count, STEP_S_MAX)


def start(cluster, folder):
    """Start the cluster with the update strategy of earlier releases."""

    def add_key(secret, file):
        cluster.kubectl("create", "secret", "generic", secret, f"--from-file=corfu.key={file}")

    def admin(words):
        program_output(None, *cluster.in_pod(REPLICA, "corfu", *words.split()))

    text = (folder / "kubernetes.yaml").read_text()
    (folder / "old.yaml").write_text(re.sub(r"  updateStrategy:\n(    .*\n)+", "", text))
    cluster.kubectl("apply", "-f", folder / "old.yaml")
    eventually(lambda: len(cluster.objects("pods")) == 9)
    add_key("clicks-key", folder / "cluster.key")
    wait_until_ready(cluster, 7)
    for role, name in (("writer", "gateway"), ("reader", "console")):
        admin(f"key create {role} {name} --file {folder / name}")
        add_key(f"clicks-{name}-key", folder / name)
    admin("key gateway add gateway")
    admin("archive on --copies 1 --yes")
    wait_until_ready(cluster, 9)


def images(cluster):
    return set(re.findall(r'"image": "(corfu.*?)"', json.dumps(cluster.objects("pods"))))


def test_apply_stops_no_server_and_the_runbook_restarts_one_at_a_time(tmp_path):
    placed, manifests = (
        generate(tmp_path, "clicks", CLUSTER_FILE),
        tmp_path / "clicks/kubernetes.yaml",
    )
    generate(tmp_path, "all", EVERYTHING)
    roles = "replicas", "units", "gateways", "archivers"
    names = [each["address"].partition(":")[0] for role in roles for each in placed[role]]
    with (
        machines(1 + len(names), tmp_path) as (control, *nodes),
        kubernetes(tmp_path / "k8s", control, dict(zip(names, nodes, strict=True))) as cluster,
    ):

        def shell(script):
            argv = "sh", "-euc", f"cd {tmp_path}; PATH={cluster.folder}:$PATH\n{script}"
            done = subprocess.run(argv, env=environment(None), capture_output=True)
            print(done.stderr.decode())  # noqa: T201
            return done

        cluster.kubectl("apply", "--dry-run=server", "-f", tmp_path / "all/kubernetes.yaml")
        start(cluster, manifests.parent)
        cluster.kubectl("apply", "--dry-run=server", "-f", manifests)
        cluster.down_max, runbook = 0, restart_runbook("--platform kubernetes")
        with appending(cluster.in_pod(REPLICA, "python", ROLLOUT_CLIENT)):
            failed = shell(runbook.replace("corfu-log:2", f"{BROKEN_IMAGE} --wait 20s"))
            assert (failed.returncode, len(cluster.deleted)) == (1, 1)
            assert succeeded(done := shell(runbook)) == "restarted 9 services\n"
        assert b"warning" not in done.stderr
        assert (len(set(cluster.deleted)), cluster.down_max) == (9, 1)
        assert images(cluster) == {"corfu-log:2"}

        cluster.deleted.clear()
        manifests.write_text(manifests.read_text().replace("corfu-log:2", "corfu-log:3"))
        cluster.kubectl("apply", "-f", manifests)
        for workload in ("statefulset/clicks-gateway", "deployment/clicks-console"):
            cluster.kubectl("rollout", "status", workload)
        eventually(lambda: len(cluster.deleted) >= 2)
        for each in cluster.objects("statefulsets").values():
            assert each["status"]["observedGeneration"] == each["metadata"]["generation"]
            assert each["spec"]["template"]["spec"]["containers"][0]["image"] == "corfu-log:3"
        assert {name.split("-")[1] for name in cluster.deleted} == {"gateway", "console"}

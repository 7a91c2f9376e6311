"""`kubectl drain` and `corfu deploy apply`, with a real control plane and real servers."""

import contextlib
import json
import subprocess

import pytest
import yaml

from tests.integration.deployment.kubernetes import (
    OLD_IMAGE,
    is_ready,
    kubernetes,
    needs_kubernetes,
)
from tests.integration.deployments import ROLLOUT_CLIENT, appending
from tests.integration.machines import machines
from tests.integration.manual.pages import blocks
from tests.integration.releases import old_environment
from tests.integration.running import background, command, environment, eventually, program_output

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(1500), needs_kubernetes]

STEP_S_MAX = 300
REPLICA = "clicks-sequencer-1"
SETTINGS = "ipv6 = true\njournal_mb = 4\n"
SMALL = """archive = false
[machines]
a = {replica = true, units = 2}
b = {replica = true, units = 1}
c = {replica = true, units = 1}
"""


@contextlib.contextmanager
def started(folder, text, env=None):
    """Run a cluster on three nodes."""
    (file := folder / "clicks.toml").write_text(SETTINGS + text)
    argv = command("deploy", "init", file, "--platform", "kubernetes", "--json")
    placed = json.loads(program_output(None, *argv, env=env or environment(None)))
    roles = "replicas", "units", "gateways", "archivers"
    names = [each["address"].partition(":")[0] for role in roles for each in placed[role]]
    with (
        machines(1 + len(names), folder) as (control, *nodes),
        kubernetes(folder / "k8s", control, dict(zip(names, nodes, strict=True))) as cluster,
    ):
        cluster.kubectl("apply", "-f", folder / "clicks/kubernetes.yaml")
        if placed["key"]:
            add_keys(cluster, folder)
        wait_until_settled(cluster, len(names) + 1)
        yield cluster


def add_keys(cluster, folder):
    def add(secret, file):
        cluster.kubectl("create", "secret", "generic", secret, f"--from-file=corfu.key={file}")

    add("clicks-key", folder / "clicks/cluster.key")
    eventually(lambda: any(map(is_ready, cluster.objects("pods").values())), seconds=STEP_S_MAX)
    words = "key", "create", "reader", "console", "--file", folder / "console.key"
    program_output(None, *cluster.in_pod(REPLICA, "corfu", *words))
    add("clicks-console-key", folder / "console.key")


def wait_until_settled(cluster, count):
    """Wait until all pods are ready, and their budgets have noticed it."""

    def is_settled():
        pods, budgets = (cluster.objects(each).values() for each in ("pods", "pdb"))
        allow = all(each["status"]["disruptionsAllowed"] for each in budgets)
        return allow and list(map(is_ready, pods)) == [True] * count

    eventually(is_settled, seconds=STEP_S_MAX)


def nodes_of(cluster):
    return {name: each["spec"].get("nodeName") for name, each in cluster.objects("pods").items()}


def drain(cluster, node, seconds):
    """Return True if the drain of a node finishes."""
    argv = cluster.folder / "kubectl", "drain", node, f"--timeout={seconds}s"
    return not subprocess.run(argv).returncode


def corfu(cluster, replica, *words):
    argv = cluster.in_pod(replica, "corfu", *words, "-o", "json")
    return json.loads(subprocess.run(argv, capture_output=True).stdout or "{}")


def test_kustomization_of_the_manual_adds_an_option_to_the_replicas(tmp_path):
    (file := tmp_path / "clicks.toml").write_text(SMALL)
    program_output(None, *command("deploy", "init", file, "--platform", "kubernetes"))
    (tmp_path / "clicks/kustomization.yaml").write_text(blocks("operate/deploy.md", "yaml")[1])
    text = subprocess.check_output(["kubectl", "kustomize", tmp_path / "clicks"])
    patched = [each for each in yaml.safe_load_all(text) if "unit_dead_s=3" in str(each)]
    assert [each["metadata"]["name"] for each in patched] == ["clicks-sequencer"]


def test_each_drain_of_the_manuals_cluster_finishes_and_a_second_one_waits(tmp_path):
    with started(tmp_path, "keys = false\n" + blocks("operate/deploy.md", "toml")[0]) as cluster:
        nodes = nodes_of(cluster)
        first, second, _ = (nodes[f"clicks-sequencer-{id_}"] for id_ in (1, 2, 3))
        servers = [name for name in nodes if name.split("-")[1] in ("sequencer", "chain")]
        with appending(cluster.in_pod("clicks-sequencer-3", "python", ROLLOUT_CLIENT)):
            assert drain(cluster, first, STEP_S_MAX)
            assert not drain(cluster, second, 15)
            assert all(cluster.is_running(name) == (nodes[name] != first) for name in servers)
            cluster.kubectl("uncordon", first, second)
            cluster.probe_again()
            wait_until_settled(cluster, len(nodes))
            assert drain(cluster, second, STEP_S_MAX)


def test_older_cluster_is_upgraded_with_its_kustomization(tmp_path):
    text = f'keys = false\nimage = "{OLD_IMAGE}"\n{SMALL}'
    with started(tmp_path, text, old_environment()) as cluster:
        (tmp_path / "clicks/kustomization.yaml").write_text(
            "resources: [kubernetes.yaml]\ncommonAnnotations: {owner: ada}\n"
        )
        env = environment(None)
        env["PATH"] = f"{cluster.folder}:{env['PATH']}"
        file = tmp_path / "clicks.toml"
        upgrade = "restart", file, "--platform=kubernetes", "--image=corfu-log:new"
        file.write_text(file.read_text().replace(OLD_IMAGE, "corfu-log:new"))
        for words in (upgrade, ("apply", file)):
            subprocess.run(command("deploy", *words, "--wait=5m"), env=env, check=True)
        wait_until_settled(cluster, 8)
        pods = cluster.objects("pods").values()
        assert [each["metadata"]["annotations"]["owner"] for each in pods] == ["ada"] * 8
        assert drain(cluster, nodes_of(cluster)[REPLICA], STEP_S_MAX)


def test_chain_keeps_its_copies_after_a_spare_has_joined_it(tmp_path):
    with started(tmp_path, f"tls = false\n{SMALL}") as cluster:
        # The spare takes the place of the unit on its node, which then serves as no spare.
        nodes = nodes_of(cluster)
        units = {int(name[-1]): name for name in nodes if "chain" in name}
        (replaced,) = (id_ for id_, name in units.items() if nodes[name] == nodes["clicks-spare-4"])
        corfu(cluster, REPLICA, "unit", "replace", str(replaced), "4")
        other = units[min(units.keys() - {replaced})]
        eventually(lambda: corfu(cluster, REPLICA, "status").get("healthy"), seconds=STEP_S_MAX)
        wait_until_settled(cluster, 8)

        # The budgets allow both evictions, although the units now share a chain.
        both = "clicks-spare-4", other
        with contextlib.ExitStack() as stack:
            stack.enter_context(appending(cluster.in_pod(REPLICA, "python", ROLLOUT_CLIENT)))
            cluster.kubectl("cordon", *{*nodes.values()})
            for name in both:
                own = f"--pod-selector=statefulset.kubernetes.io/pod-name={name}"
                stack.enter_context(
                    background([cluster.folder / "kubectl", "drain", nodes[name], own])
                )
            logs = {name: cluster.folder / f"{name}.log" for name in both}
            (waiting,) = eventually(
                lambda: [name for name in both if logs[name].read_text().count("fewer than 2") > 2],
                seconds=STEP_S_MAX,
            )
            assert "deletionTimestamp" in cluster.objects("pods")[waiting]["metadata"]
            assert [name for name in both if cluster.is_running(name)] == [waiting]
            cluster.deleted.clear()
            cluster.kubectl("uncordon", *{*nodes.values()})
            eventually(lambda: waiting in cluster.deleted, seconds=STEP_S_MAX)
            wait_until_settled(cluster, 8)
        assert corfu(cluster, REPLICA, "maintenance", "ls")["units"] == []

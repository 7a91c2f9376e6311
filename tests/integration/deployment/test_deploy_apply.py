"""`corfu deploy apply` with real servers and the real install.sh, on loopback addresses."""

import json
import shutil
import signal
import subprocess
import sys
from contextlib import closing

import pytest

from corfu.runtime.disk import FileDisk
from corfu.sequencer.paxos.storage import read_snapshot
from tests.integration.deployment.loopback_machines import loopback_machines, running_servers
from tests.integration.deployments import NETWORK, ROLLOUT_CLIENT, appending, needs_unshare
from tests.integration.releases import old_environment
from tests.integration.running import (
    background,
    command,
    environment,
    healthy_status,
    json_of,
    output_of,
    remove_journals,
)

pytestmark = [pytest.mark.processes, pytest.mark.more, needs_unshare, pytest.mark.timeout(600)]

HOSTS = [f"{NETWORK}{number}" for number in range(101, 107)]
APPLY_S_MAX = 280


def describe(file, settings, hosts, replicas):
    lines = (f'"{e}" = {{units = 1, replica = {json.dumps(e in replicas)}}}' for e in hosts)
    file.write_text("\n".join(["keys = true\njournal_mb = 4", settings, "[machines]", *lines]))


def interrupt_at(text, *arguments):
    with background(command(*arguments), stderr=subprocess.PIPE, text=True) as process:
        lines = []
        while text not in (line := process.stderr.readline()):
            assert line, lines
            lines.append(line)
        process.send_signal(signal.SIGINT)
        assert "the same command continues" in process.stderr.read()


def check_added_replica_cannot_return_with_an_empty_folder(ssh, host, name):
    script = (
        f". corfu/install.env; $CORFU/bin/corfu deploy format corfu/bootstrap.json {name} empty"
    )
    script += " --replace --cluster $CLUSTER --key /etc/corfu/cluster.key"
    done = subprocess.run([ssh, host, script], capture_output=True, text=True)
    assert (done.returncode, "needs a new id" in done.stderr) == (1, True), done.stderr


def check_first_replica_returns_to_the_grown_cluster(ssh, machines):
    folder = machines / HOSTS[0] / "lib/corfu/sequencer-1"
    stop = "systemctl disable --now corfu-sequencer@sequencer-1"
    subprocess.run([ssh, HOSTS[0], stop], check=True)
    shutil.rmtree(folder)
    subprocess.run([ssh, HOSTS[0], "sh corfu/install.sh --replace sequencer-1"], check=True)
    with closing(FileDisk(folder)) as disk:
        assert len(read_snapshot(disk)[1].replicas) == 5


def test_cluster_grows_to_six_machines_and_shrinks_to_three_others(tmp_path, monkeypatch):
    file, folder, machines = (tmp_path / each for each in ("shop.toml", "shop", "machines"))
    describe(file, "archive = false\ncopies = 1", HOSTS[:1], HOSTS)
    old = old_environment()
    subprocess.run(command("deploy", "init", file), env=old, check=True)
    monkeypatch.setenv("CORFU_KEY", str(folder / "admin.key"))
    first = f"{HOSTS[0]}:9700"
    with loopback_machines(machines, HOSTS) as ssh:
        shutil.copytree(folder / HOSTS[0], machines / HOSTS[0] / "corfu")
        subprocess.run([ssh, HOSTS[0], "sh corfu/install.sh"], check=True)
        for key in folder.rglob("cluster.key"):
            key.unlink()
        healthy_status(first)
        apply = "deploy", "apply", file, "--ssh", ssh
        with appending([sys.executable, ROLLOUT_CLIENT], env=environment(first)):
            describe(file, "archive = false\nchains = 2", HOSTS[::-1], HOSTS[:5])
            interrupt_at("corfu chain copies", *apply)
            status = healthy_status(json_of(None, *apply, seconds=APPLY_S_MAX)["cluster"])
            assert (len(status["replicas"]), list(map(len, status["chains"]))) == (5, [3, 3])
            assert status["last_ids"] == {"sequencer": 5, "storage": 6}
            check_first_replica_returns_to_the_grown_cluster(ssh, machines)
            healthy_status(f"{HOSTS[1]}:9700")
            describe(file, "archive = false", HOSTS[1:4], HOSTS)
            result = json_of(None, *apply, seconds=APPLY_S_MAX)
        status = healthy_status(result["cluster"])
        assert (len(status["replicas"]), list(map(len, status["chains"]))) == (3, [3])
        servers = {(each["host"], each["name"]) for each in result["servers"]}
        assert running_servers(machines).keys() == servers
        assert {host for host, _ in servers} == {*HOSTS[1:4]}
        listed = json_of(None, "deploy", "restart", file, "--ssh", ssh, "--dry-run")["services"]
        assert {(each["location"], each["name"]) for each in listed} == servers
        check_added_replica_cannot_return_with_an_empty_folder(ssh, *min(servers))
    options = [each.read_text() for each in machines.glob("*/upper/corfu/storage-*.env")]
    assert [f"--cluster {result['cluster']} " in each for each in options] == [True] * 3
    assert len(list(machines.glob("*/lib/corfu/*/identity"))) == 11
    remove_journals(machines)


@pytest.mark.long
def test_default_archivers_move_with_their_machines_and_keep_the_records(tmp_path, monkeypatch):
    file, folder, machines = (tmp_path / each for each in ("shop.toml", "shop", "machines"))
    hosts = [f"{NETWORK}{number}" for number in range(111, 114)]
    describe(file, "copies = 1", hosts[:1], hosts)
    output_of(None, "deploy", "init", file)
    monkeypatch.setenv("CORFU_KEY", str(folder / "admin.key"))
    with loopback_machines(machines, hosts) as ssh:
        shutil.copytree(folder / hosts[0], machines / hosts[0] / "corfu")
        subprocess.run([ssh, hosts[0], "sh corfu/install.sh"], check=True)
        healthy_status(cluster := f"{hosts[0]}:9700")
        apply = "deploy", "apply", file, "--ssh", ssh
        describe(file, "copies = 1", hosts[:2], hosts[:1])
        json_of(None, *apply, seconds=APPLY_S_MAX)
        assert len(healthy_status(cluster)["idle_archive"]["archivers"]) == 2
        output_of(cluster, "append", "--stream", "kept", stdin=b"record\n")
        output_of(cluster, "archive", "run", "--purge")
        describe(file, "copies = 1", hosts[2:], hosts)
        cluster = json_of(None, *apply, seconds=APPLY_S_MAX)["cluster"]
        assert {host for host, _ in running_servers(machines)} == {hosts[2]}
        assert healthy_status(cluster)["archive"]["evicted_until"] > 0
        assert output_of(cluster, "read", "--stream", "kept") == "record\n"
    remove_journals(machines)

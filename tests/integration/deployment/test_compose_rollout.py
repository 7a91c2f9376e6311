"""The runbook's rolling upgrade for Compose, with real servers but a fake ssh and docker."""

import contextlib
import json
import subprocess
import sys

import pytest
import yaml

from corfu.cluster.addresses import parse_address
from corfu.tools.cli.deployment.deploy_machines import tcp_probe
from corfu.tools.cli.local.processes import pause_process
from tests.integration.deployments import (
    NETWORK,
    ROLLOUT_CLIENT,
    appending,
    command_on_host,
    format_folders,
    restart_runbook,
)
from tests.integration.gateways import ANY_PORT, gateway
from tests.integration.running import (
    DEADLINE_S,
    background,
    command,
    corfu,
    environment,
    eventually,
    healthy_status,
    output_of,
    small_cluster,
)

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(900)]

HOST = f"{NETWORK}7"
SERVERS = ["sequencer-1", "storage-1", "storage-2", "storage-3"]

PROGRAMS = {
    "ssh": f'[ "$1 $2 $3" = "-l root {HOST}" ] && exec sh -c "$4"',
    # The test replaces a container when the file `recreate` names it.
    "docker": f"""case $1 in
ps) for name in {" ".join(SERVERS)}; do
        echo "$name $name running $PWD/clicks/{HOST}/compose.yaml"; done ;;
image | pull) [ "$3" = corfu-log:2 ] ;;
compose) echo "$7" > new; mv new recreate; while [ -e recreate ]; do sleep 0.1; done ;;
inspect) h=starting; if grep -q ^ready "$2.log"; then h=healthy; fi
    echo '[{{"State": {{"Status": "running", "StartedAt": 1, "Health": {{"Status": "'$h'"}}}}}}]'
esac""",
}


def test_runbook_upgrades_each_container_while_appends_succeed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, script in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "clicks.toml").write_text(
        "keys = true\ntogether = true\njournal_mb = 4\nreplica_port = 7700\nunit_port = 7710\n"
        f'[machines]\n"{HOST}" = {{replica = true, units = 3, archiver = false}}'
    )
    output_of(None, "deploy", "init", "clicks.toml", "--platform", "compose")
    machine, request = tmp_path / "clicks" / HOST, tmp_path / "recreate"
    monkeypatch.setenv("CORFU_KEY", str(machine / "cluster.key"))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    format_folders(machine)
    env, running, started = environment(f"{HOST}:7700"), {}, []
    with contextlib.ExitStack() as stack:

        def start(name):
            service = yaml.safe_load((machine / "compose.yaml").read_text())["services"][name]
            (log := tmp_path / f"{name}.log").write_text("")
            argv = command_on_host(service, "command", machine)
            running[name] = stack.enter_context(background(argv, log, env=env))
            started.append((name, service["image"]))

        def serve_docker(rollout):
            if request.exists():
                name = request.read_text().strip()
                running[name].terminate()
                assert running[name].wait(DEADLINE_S) == 0
                start(name)
                request.unlink()
            return rollout.poll() is not None

        for name in SERVERS:
            start(name)
        healthy_status(env["CORFU_CLUSTER"])
        options = "deploy", "restart", "clicks.toml", "--platform", "compose", "--image", "missing"
        planned = json.loads(output_of(None, *options, "--dry-run", "-o", "json"))
        assert [each["name"] for each in planned["services"]] == SERVERS
        assert b"cannot get the image missing" in corfu(*options).stderr

        argv, log = ("sh", "-euc", restart_runbook("--platform compose")), tmp_path / "restart.log"
        with (
            appending((sys.executable, ROLLOUT_CLIENT), env=env),
            background(argv, log, env=env) as rollout,
        ):
            eventually(lambda: serve_docker(rollout), seconds=10 * DEADLINE_S)
        assert (rollout.returncode, "warning" in log.read_text()) == (0, False), log.read_text()
    assert started[len(SERVERS) :] == [(name, "corfu-log:2") for name in SERVERS]


def test_probes_fail_for_a_hung_gateway_and_for_a_missing_copy_of_the_archive(tmp_path):
    with small_cluster(tmp_path / "log", "--no-archive") as cluster:
        with gateway(cluster, "kafka", *ANY_PORT) as (process, address):
            probe = tcp_probe(parse_address(address))
            assert subprocess.call([sys.executable, "-c", probe]) == 0
            pause_process(process.pid)
            assert subprocess.call([sys.executable, "-c", probe.replace(", 5)", ", 0.5)")]) == 1
        serve = "serve", "--data", tmp_path / "archive", "--listen", f"{HOST}:7900"
        with gateway(cluster, *serve, program=command("archive")) as (process, address):

            def probe_archive(server):
                return corfu("alive", server, "--archive", cluster=cluster)

            eventually(lambda: probe_archive(address).returncode == 0)
            output_of(cluster, "archive", "on", "--copies", "1", "--yes")
            eventually(lambda: probe_archive(address).returncode == 0)
        eventually(lambda: b"only 0 of 1 archivers" in probe_archive(cluster.cluster).stderr)

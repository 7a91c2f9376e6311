"""deploy/compose.yaml, run without containers: its own commands, on loopback addresses."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import yaml

from corfu.sequencer.state.model import encode_bootstrap
from corfu.tools.cli.local.formatting import new_bootstrap
from corfu.tools.cli.local.free_ports import free_base_port
from corfu.types import Address, SyncMode
from tests.integration.deployments import (
    NETWORK,
    compose_service,
    format_folders,
    install_in_private_mounts,
    needs_unshare,
    server,
)
from tests.integration.manual.pages import blocks
from tests.integration.running import DEADLINE_S, ROOT, corfu, eventually, healthy_status

pytestmark = [pytest.mark.processes, pytest.mark.more]

SCRIPT = ROOT / "deploy" / "bootstrap.sh"


def _local(text: str) -> str:
    """All of 127.0.0.0/8 is this machine: each service keeps an address and port of its own."""
    return text.replace("172.28.9.", NETWORK)


SERVICES: dict[str, dict[str, Any]] = yaml.safe_load(
    _local((ROOT / "deploy" / "compose.yaml").read_text())
)["services"]


def _environment(data: Path) -> dict[str, str]:
    """Return the bootstrap service's environment, with the folders in `data`."""
    path = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
    told = {k: v for k, v in SERVICES["bootstrap"]["environment"].items() if k != "OWNER"}
    return {**told, "DATA": str(data), "PATH": path}


def _bootstrap(data: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [str(SCRIPT)],
        env=_environment(data),
        capture_output=True,
        text=True,
        # Formats eight units, one after the other, and each writes and syncs 32 MiB.
        timeout=3 * DEADLINE_S,
        check=False,
    )


def _server(name: str, data: Path):
    """Run a service whose volume is a folder of `data`."""
    argv = [part.replace("/data", str(data / name)) for part in SERVICES[name]["command"]]
    return server(argv, data / f"{name}.log", _environment(data))


@pytest.mark.long
@pytest.mark.timeout(300)
def test_compose_commands_give_a_working_cluster(tmp_path: Path) -> None:
    assert _bootstrap(tmp_path).returncode == 0
    cluster = SERVICES["client"]["environment"]["CORFU_CLUSTER"]
    names = [name for name in SERVICES if name not in ("bootstrap", "client")]
    with ExitStack() as running:
        for name in names:
            running.enter_context(_server(name, tmp_path))
        status = healthy_status(cluster)
        assert [segment["chains"] for segment in status["segments"]] == [[[1, 2, 3], [4, 5, 6]]]
        assert corfu("append", cluster=cluster, stdin=b"one\ntwo\n").returncode == 0
        assert corfu("read", cluster=cluster).stdout == b"one\ntwo\n"
    # `docker compose up` runs it again each time: it must touch nothing.
    assert _bootstrap(tmp_path).returncode == 0
    with ExitStack() as running:
        for name in names:
            running.enter_context(_server(name, tmp_path))
        healthy_status(cluster)
        assert corfu("read", cluster=cluster).stdout == b"one\ntwo\n"


def test_interrupted_bootstrap_resumes(tmp_path: Path) -> None:
    assert _bootstrap(tmp_path).returncode == 0
    records = tmp_path / "bootstrap"
    written = (records / "bootstrap.json").read_text()
    identity = (tmp_path / "storage-1" / "unit" / "identity").read_bytes()
    # A unit whose format was cut short has no identity yet, nor a record; a replica no identity.
    for path in (tmp_path / "storage-8" / "unit" / "identity", records / "unit-8"):
        path.unlink()
    (tmp_path / "sequencer-2" / "replica" / "identity").unlink()
    (records / "replica-2").unlink()
    again = _bootstrap(tmp_path)
    assert again.returncode == 0, again.stderr
    assert (records / "bootstrap.json").read_text() == written
    assert (tmp_path / "storage-1" / "unit" / "identity").read_bytes() == identity
    assert (tmp_path / "storage-8" / "unit" / "identity").exists()
    assert (tmp_path / "sequencer-2" / "replica" / "identity").exists()


def test_bootstrap_never_formats_a_folder_that_may_hold_data(tmp_path: Path) -> None:
    assert _bootstrap(tmp_path).returncode == 0
    for path in (tmp_path / "bootstrap").iterdir():
        path.unlink()
    identity = (tmp_path / "storage-1" / "unit" / "identity").read_bytes()
    refused = _bootstrap(tmp_path)
    assert refused.returncode == 3
    assert "is formatted" in refused.stderr
    assert (tmp_path / "storage-1" / "unit" / "identity").read_bytes() == identity


def test_generated_compose_commands_make_a_cluster_with_a_gateway(tmp_path: Path) -> None:
    description = tmp_path / "clicks.toml"
    description.write_text(
        "keys = false\n"
        f'copies = 1\njournal_mb = 4\nreplica_port = 7700\ndata = "{tmp_path}/disk"\n[machines]\n'
        f'"{NETWORK}1" = {{replica = true, units = 1, zone = "a", gateway = true}}'
    )
    command = ("deploy", "init", str(description), "--platform", "compose")
    cluster = corfu(*command).stdout.decode().split("CORFU_CLUSTER=")[1].strip()
    assert cluster == f"{NETWORK}1:7700"
    machine = tmp_path / "clicks" / f"{NETWORK}1"
    services = format_folders(machine)
    with ExitStack() as running:
        for name in ("sequencer-1", "storage-1", "archiver-1", "gateway-1"):
            if name == "gateway-1":
                absent = f"Kafka gateway {NETWORK}1:9092 has never started".encode()
                eventually(lambda: absent in corfu("status", cluster=cluster).stdout)  # noqa: B023
            running.enter_context(compose_service(machine, services, name))
        check = [sys.executable, *services["gateway-1"]["healthcheck"]["test"][2:]]
        eventually(lambda: subprocess.run(check, capture_output=True).returncode == 0)
        healthy_status(cluster)
    assert (tmp_path / "disk" / "storage-1" / "identity").exists()
    again = corfu(*command)
    assert (again.returncode, b"already exists" in again.stderr) == (5, True)


def test_deploy_reports_its_results_as_json(tmp_path: Path) -> None:
    description = tmp_path / "clicks.toml"
    machines = [f'"{NETWORK}{number}" = {{replica = true, units = 2}}' for number in (1, 2, 3)]
    description.write_text("\n".join(["journal_mb = 4", "[machines]", *machines]))
    options = ("deploy", "init", str(description), "--platform", "kubernetes", "--json")
    assert json.loads(corfu(*options, "--dry-run").stdout)["folder"] is None
    told = json.loads(corfu(*options).stdout)
    assert told["folder"] == str(tmp_path / "clicks")
    assert [each["id"] for each in told["units"]] == [1, 2, 3, 4, 5, 6]
    assert sorted([*told["chains"][0], *told["spares"]]) == [1, 2, 3, 4, 5, 6]
    assert told["cluster"] == ",".join(each["address"] for each in told["replicas"])

    # Nobody listens there: the cluster has not begun.
    port = free_base_port(2)
    bootstrap = new_bootstrap(
        sequencers={1: Address("127.0.0.1", port)},
        units={1: Address("127.0.0.1", port + 1)},
        chains=[[1]],
        sync=SyncMode.ALWAYS,
    )
    (tmp_path / "bootstrap.json").write_text(encode_bootstrap(bootstrap))
    for name, is_spare in (("storage-1", False), ("storage-2", True), ("sequencer-1", None)):
        where = {"server": name, "folder": str(tmp_path / name)}
        words = ("deploy", "format", str(tmp_path / "bootstrap.json"), *where.values())
        for then in ({"formatted": True, "spare": is_spare}, {"formatted": False, "spare": None}):
            assert json.loads(corfu(*words, "-o", "json").stdout) == {**where, **then}


@needs_unshare
def test_install_formats_once_and_refuses_a_folder_that_has_disappeared(tmp_path: Path) -> None:
    description = tmp_path / "clicks.toml"
    description.write_text(
        f'keys = false\ncopies = 1\njournal_mb = 4\n[machines]\n"{NETWORK}1" = '
        '{replica = true, units = 1, mirrors = ["us-east"]}\n'
        f'[mirrors.us-east]\nfrom = "{NETWORK}2:9700"\nstreams = ["a"]\nfrom_keys = true'
    )
    assert corfu("deploy", "init", str(description)).returncode == 0
    machine = tmp_path / "clicks" / f"{NETWORK}1"
    script = f"""
        sh {machine}/install.sh
        ls /var/lib/corfu /etc/corfu
        grep -h ^ExecStart= /etc/systemd/system/corfu-storage@.service
        echo '# edited' >> /etc/corfu/storage-1.env
        rm -r /var/lib/corfu/storage-1
        sh {machine}/install.sh || echo "refused with $?"
        touch {machine}/mirror-us-east.key
        sh {machine}/install.sh --replace storage-1
        tail -n 1 /etc/corfu/storage-1.env
    """
    done = install_in_private_mounts(tmp_path, script)
    assert "sequencer-1.env\nstorage-1.env" in done.stdout, done.stderr
    assert f"ExecStart={sys.prefix}/bin/corfu-storage start" in done.stdout
    assert "enable --now corfu-sequencer@sequencer-1 corfu-storage@storage-1" in done.stdout
    assert done.stdout.count("mirror-us-east needs a reader key of its source") == 1
    assert "moved mirror-us-east.key to /etc/corfu" in done.stdout
    assert len(re.findall("^systemctl .*corfu-mirror@mirror-us-east", done.stdout, re.M)) == 1
    assert "storage-1 was formatted before" in done.stderr
    assert "refused with 5" in done.stdout
    assert done.stdout.count("sequencer-1 is formatted already") == 2
    assert "a spare with a new incarnation" in done.stdout
    assert done.stdout.endswith("# edited\n")


@needs_unshare
@pytest.mark.more
def test_install_refuses_a_systemd_that_would_ignore_the_keys(tmp_path: Path) -> None:
    description = tmp_path / "clicks.toml"
    description.write_text(f'copies = 1\n[machines]\n"{NETWORK}1" = {{replica = true, units = 1}}')
    assert corfu("deploy", "init", str(description)).returncode == 0
    script = f"""
        echo 'echo "systemd 246 (246.6-1)"; exit' > tools/systemctl
        sh clicks/{NETWORK}1/install.sh || ls /var/lib
    """
    done = install_in_private_mounts(tmp_path, script)
    assert (done.stdout, "use systemd 247 or later" in done.stderr) == ("", True)


@pytest.mark.more
@pytest.mark.skipif(not shutil.which("docker-compose"), reason="needs Compose: see .ci/test-tools")
def test_compose_accepts_the_generated_file_and_expands_nothing_in_a_secret(tmp_path: Path) -> None:
    description = tmp_path / "clicks.toml"
    roles = "replica = true, units = 1, gateway = true, console = true"
    description.write_text(f"copies = 1\n[machines]\na = {{{roles}}}")
    assert corfu("deploy", "init", str(description), "--platform=compose").returncode == 0
    (tmp_path / "clicks/a/s3.env").write_text("AWS_SECRET_ACCESS_KEY=ab$cd#ef\n")
    (tmp_path / "clicks/a/compose.override.yaml").write_text(blocks("operate/deploy.md", "yaml")[0])
    argv = "docker-compose", "config", "--format=json"
    services = json.loads(subprocess.check_output(argv, cwd=tmp_path / "clicks/a"))["services"]
    # The output is a Compose file again, in which $$ stands for $.
    assert services["archiver-1"]["environment"]["AWS_SECRET_ACCESS_KEY"] == "ab$$cd#ef"
    entrypoint = [each.replace("$$", "$") for each in services["sequencer-1"]["entrypoint"]]
    command = services["sequencer-1"]["command"]
    printed = subprocess.check_output([*entrypoint, "echo", *command], text=True)
    assert printed.split() == [*command, "--set", "unit_dead_s=3"]


@needs_unshare
@pytest.mark.more
def test_install_starts_a_gateway_once_it_has_the_files_of_its_logins(tmp_path: Path) -> None:
    description = tmp_path / "clicks.toml"
    description.write_text(
        f'copies = 1\nkeys = true\n[machines]\n"{NETWORK}1" = {{replica = true, units = 1}}\n'
        f'"{NETWORK}2" = {{gateway = true}}\n[logins]\ntls_login_ca = true'
    )
    assert corfu("deploy", "init", str(description)).returncode == 0
    script = f"""
        cd {tmp_path}/clicks/{NETWORK}2
        for file in gateway.key gateway.pem login-ca.pem; do
            touch $file; sh install.sh; echo ==
        done
    """
    done = install_in_private_mounts(tmp_path, script)
    runs = done.stdout.split("==")[:3]
    assert ["corfu-gateway@gateway-1" in each for each in runs] == [False, False, True], done.stderr
    assert "needs a TLS certificate" in runs[0]
    assert "copy login-ca.pem into" in runs[1]

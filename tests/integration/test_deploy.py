"""deploy/compose.yaml, run without containers: its own commands, on loopback addresses."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from corfu.sequencer.state.model import encode_bootstrap
from corfu.tools.cli.formatting import new_bootstrap
from corfu.tools.cli.local_cluster import free_base_port
from corfu.types import Address, SyncMode
from tests.integration.running import DEADLINE_S, ROOT, corfu

pytestmark = pytest.mark.processes

SCRIPT = ROOT / "deploy" / "bootstrap.sh"


NETWORK = f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}."
"""Another one in each run: the ports are as they are written."""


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


@contextmanager
def _server(name: str, data: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a service; its volume is a folder of `data`, and its output stays beside it."""
    mine = str(data / name)
    argv = [part.replace("/data", mine) for part in SERVICES[name]["command"]]
    with _process(argv, data / f"{name}.log", _environment(data)) as process:
        yield process


@contextmanager
def _process(
    argv: list[str], output: Path, environment: dict[str, str] | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a server, and stop it in order."""
    with (
        output.open("wb") as log,
        subprocess.Popen(argv, env=environment, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.send_signal(signal.SIGTERM)
            try:
                assert process.wait(DEADLINE_S) == 0
            finally:
                process.kill()


def _wait_until_healthy(cluster: str, data: Path) -> dict[str, Any]:
    give_up = time.monotonic() + DEADLINE_S
    while (said := corfu("status", "-o", "json", cluster=cluster)).returncode != 0:
        logs = "".join(path.read_text() for path in data.glob("*.log"))
        assert time.monotonic() < give_up, f"{said}\n{logs}"
        time.sleep(0.2)
    found: dict[str, Any] = json.loads(said.stdout)
    return found


@pytest.mark.long
@pytest.mark.timeout(300)
def test_compose_commands_give_a_working_cluster(tmp_path: Path) -> None:
    assert _bootstrap(tmp_path).returncode == 0
    cluster = SERVICES["client"]["environment"]["CORFU_CLUSTER"]
    names = [name for name in SERVICES if name not in ("bootstrap", "client")]
    with ExitStack() as running:
        for name in names:
            running.enter_context(_server(name, tmp_path))
        status = _wait_until_healthy(cluster, tmp_path)
        assert [segment["chains"] for segment in status["segments"]] == [[[1, 2, 3], [4, 5, 6]]]
        assert corfu("append", cluster=cluster, stdin=b"one\ntwo\n").returncode == 0
        assert corfu("read", cluster=cluster).stdout == b"one\ntwo\n"
    # `docker compose up` runs it again each time: it must touch nothing.
    assert _bootstrap(tmp_path).returncode == 0
    with ExitStack() as running:
        for name in names:
            running.enter_context(_server(name, tmp_path))
        _wait_until_healthy(cluster, tmp_path)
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


def _on_host(service: dict[str, Any], key: str, machine: Path) -> list[str]:
    """Return a Compose service's command, with its volumes replaced by their paths on the host."""
    mounts = {
        target: machine / source
        for source, target, *_ in (volume.split(":") for volume in service.get("volumes", ()))
    }
    program, *words = service[key]
    for number, word in enumerate(words):
        for target, source in mounts.items():
            if f"{word}/".startswith(f"{target}/"):
                words[number] = f"{source}{word.removeprefix(target)}"
    return [str(Path(sys.executable).parent / program), *words]


@pytest.mark.more
def test_generated_compose_commands_make_a_cluster_with_a_gateway(tmp_path: Path) -> None:
    description = tmp_path / "clicks.toml"
    description.write_text(
        f'copies = 1\njournal_mb = 4\nreplica_port = 7700\ndata = "{tmp_path}/disk"\n[machines]\n'
        f'"{NETWORK}1" = {{replica = true, units = 1, zone = "a", gateway = true}}'
    )
    command = ("deploy", "init", str(description), "--for", "compose")
    cluster = corfu(*command).stdout.decode().split("CORFU_CLUSTER=")[1].strip()
    assert cluster == f"{NETWORK}1:7700"
    machine = tmp_path / "clicks" / f"{NETWORK}1"
    services = yaml.safe_load((machine / "compose.yaml").read_text())["services"]
    for name in services["owner"]["depends_on"]:
        subprocess.run(_on_host(services[name], "entrypoint", machine), check=True)
    with ExitStack() as running:
        for name in ("sequencer-1", "storage-1", "gateway-1"):
            if name == "gateway-1":
                _wait_until_healthy(cluster, tmp_path)
            argv = _on_host(services[name], "command", machine)
            running.enter_context(
                _process(argv, tmp_path / f"{name}.log", services[name]["environment"])
            )
        check = [sys.executable, *services["gateway-1"]["healthcheck"]["test"][2:]]
        give_up = time.monotonic() + DEADLINE_S
        while subprocess.run(check, capture_output=True, check=False).returncode != 0:
            assert time.monotonic() < give_up, (tmp_path / "gateway-1.log").read_text()
            time.sleep(0.2)
    assert (tmp_path / "disk" / "storage-1" / "identity").exists()
    again = corfu(*command)
    assert (again.returncode, b"already exists" in again.stderr) == (5, True)


def test_deploy_reports_its_results_as_json(tmp_path: Path) -> None:
    description = tmp_path / "clicks.toml"
    machines = [f'"{NETWORK}{number}" = {{replica = true, units = 2}}' for number in (1, 2, 3)]
    description.write_text("\n".join(["journal_mb = 4", "[machines]", *machines]))
    options = ("deploy", "init", str(description), "--for", "kubernetes", "--json")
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
    for server, is_spare in (("storage-1", False), ("storage-2", True), ("sequencer-1", None)):
        where = {"server": server, "folder": str(tmp_path / server)}
        words = ("deploy", "format", str(tmp_path / "bootstrap.json"), *where.values())
        for then in ({"formatted": True, "spare": is_spare}, {"formatted": False, "spare": None}):
            assert json.loads(corfu(*words, "-o", "json").stdout) == {**where, **then}


@pytest.mark.more
@pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("unshare") is None, reason="needs root, and unshare"
)
def test_install_formats_once_and_refuses_a_folder_that_has_disappeared(tmp_path: Path) -> None:
    """On a machine whose /etc and /var/lib only this test sees, and whose systemd only notes."""
    description = tmp_path / "clicks.toml"
    description.write_text(
        f'copies = 1\njournal_mb = 4\n[machines]\n"{NETWORK}1" = '
        '{replica = true, units = 1, mirrors = ["us-east"]}\n'
        f'[mirrors.us-east]\nfrom = "{NETWORK}2:9700"\nstreams = ["a"]\nfrom_keys = true'
    )
    assert corfu("deploy", "init", str(description)).returncode == 0
    machine = tmp_path / "clicks" / f"{NETWORK}1"
    tools = tmp_path / "tools"
    tools.mkdir()
    for name in ("systemctl", "sysctl"):
        (tools / name).write_text(f'#!/bin/sh\necho "{name} $*" >> {tmp_path}/noted\n')
        (tools / name).chmod(0o755)
    script = f"""set -eu
        cd {tmp_path}
        mkdir upper work
        mount -t tmpfs none /var/lib
        mount -t overlay none -o lowerdir=/etc,upperdir=$PWD/upper,workdir=$PWD/work /etc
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
    done = subprocess.run(
        ["unshare", "--mount", "sh", "-c", script],
        env={"PATH": f"{tools}:{os.environ['PATH']}", "CORFU": sys.prefix},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "sequencer-1.env\nstorage-1.env" in done.stdout, done.stderr
    assert f"ExecStart={sys.prefix}/bin/corfu-storage start" in done.stdout
    assert (
        "enable --now corfu-sequencer@sequencer-1 corfu-storage@storage-1"
        in (tmp_path / "noted").read_text()
    )
    assert done.stdout.count("mirror-us-east needs a reader key of its source") == 1
    assert "moved mirror-us-east.key to /etc/corfu" in done.stdout
    assert (tmp_path / "noted").read_text().count("corfu-mirror@mirror-us-east") == 1
    assert "storage-1 was formatted before" in done.stderr
    assert "refused with 5" in done.stdout
    assert done.stdout.count("sequencer-1 is formatted already") == 2
    assert "a spare with a new incarnation" in done.stdout
    assert done.stdout.endswith("# edited\n")

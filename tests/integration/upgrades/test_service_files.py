"""`corfu deploy restart` upgrades the services that the last release has generated, and returns."""

import contextlib
import json
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.certificates import issue
from tests.integration.deployment.loopback_machines import loopback_machines, running_servers
from tests.integration.deployments import NETWORK, ROLLOUT_CLIENT, appending, needs_unshare
from tests.integration.machines import machines as network_namespaces
from tests.integration.releases import old_prefix
from tests.integration.running import (
    DEADLINE_S,
    command,
    corfu,
    environment,
    eventually,
    healthy_status,
    output_of,
    program_output,
    succeeded,
)
from tests.integration.s3 import s3_variables

pytestmark = [pytest.mark.processes, pytest.mark.more, needs_unshare, pytest.mark.timeout(1200)]

HOST = f"{NETWORK}121"
CLUSTER = f"{HOST}:9700"
SERVICES = {"sequencer-1", "storage-1", "archiver-1", "gateway-1", "mirror-east"}

CLUSTER_FILE = f"""keys = false
copies = 1
journal_mb = 4
[machines]
"{HOST}" = {{replica = true, units = 1, gateway = true, mirrors = ["east"]}}
[mirrors.east]
from = "{CLUSTER}"
streams = ["orders"]
"""


def install(folder, prefix):
    """Write the programs of an installation. They run the release that a prefix selects."""
    (folder / "bin").mkdir(parents=True, exist_ok=True)
    for name in ("python", "corfu", "corfu-sequencer", "corfu-storage"):
        words = shlex.join([*prefix, str(Path(sys.executable).with_name(name))])
        (folder / "bin" / name).write_text(f'#!/bin/sh\nexec {words} "$@"\n')
        (folder / "bin" / name).chmod(0o755)


def old_services(machines):
    """Return the services that run the last release. All services must run."""
    pids = {name: pid for (_, name), pid in running_servers(machines).items()}
    assert pids.keys() == SERVICES
    variable = next(each for each in old_prefix() if each.startswith("PYTHONPATH=")).encode()
    return {n for n, pid in pids.items() if variable in Path(f"/proc/{pid}/environ").read_bytes()}


def append_and_require_copies(records, record):
    records.append(f"{record}\n")
    output_of(CLUSTER, "append", "--stream", "orders", stdin=records[-1].encode())
    eventually(
        lambda: corfu("read", "--stream", "east.orders", cluster=CLUSTER).stdout.decode(),
        "".join(records).__eq__,
    )
    output_of(CLUSTER, "archive", "run", "--purge", "--timeout", DEADLINE_S)


def test_services_run_both_releases_with_unchanged_files(tmp_path):
    file, installed, machines = (tmp_path / each for each in ("shop.toml", "opt", "machines"))
    file.write_text(CLUSTER_FILE)
    program_output(None, *old_prefix(), *command("deploy", "init", file))
    install(installed, old_prefix())
    with loopback_machines(machines, [HOST]) as ssh:
        shutil.copytree(tmp_path / "shop" / HOST, machines / HOST / "corfu")
        subprocess.run([ssh, HOST, f"CORFU={installed} sh corfu/install.sh"], check=True)
        eventually(lambda: corfu("stream", "create", "orders", cluster=CLUSTER).returncode == 0)
        # A new mirror exits if its stream does not exist yet.
        subprocess.run([ssh, HOST, "systemctl restart corfu-mirror@mirror-east"], check=True)
        append_and_require_copies(records := [], "installed")
        assert old_services(machines) == SERVICES
        for prefix, expected in (((), set()), (old_prefix(), SERVICES)):
            healthy_status(CLUSTER)
            install(installed, prefix)
            output_of(None, "deploy", "restart", file, "--ssh", ssh, seconds=10 * DEADLINE_S)
            assert old_services(machines) == expected
            append_and_require_copies(records, len(records))
    for log in machines.glob("*/run/*.log"):
        assert "Traceback" not in log.read_text(), log


class NetworkedDeployment:
    """Two machines beyond loopback, in a network namespace, that the last release has set up."""

    def __init__(self, stack, folder):
        (namespace,) = stack.enter_context(network_namespaces(1, folder / "network"))
        self.hosts = namespace.address, f"{namespace.address}0"
        namespace.output("ip", "addr", "add", f"{self.hosts[1]}/24", "dev", "eth0")
        self.enter = "nsenter", "--net", "--target", str(namespace.pid)
        self.file, self.installed = folder / "shop.toml", folder / "opt"
        self.generated, self.machines = folder / "shop", folder / "machines"
        self.ssh = stack.enter_context(loopback_machines(self.machines, self.hosts))
        self.env = environment(f"{self.hosts[0]}:9700")

    def run(self, *argv):
        argv = *self.enter, *map(str, argv)
        return subprocess.run(argv, env=self.env, capture_output=True, timeout=10 * DEADLINE_S)

    def corfu(self, *words):
        return self.run(*command(*words))

    def deploy(self, verb):
        return self.corfu("deploy", verb, self.file, "--ssh", self.ssh)

    def wait_for(self, is_wanted):
        def status():
            return json.loads(self.corfu("status", "-o", "json").stdout or "{}")

        return eventually(status, lambda each: each and is_wanted(each), 2 * DEADLINE_S)

    def start(self, settings, first, second):
        """Run the last release with these services on the two machines."""
        self.file.write_text(
            f"{settings}\ncopies = 1\njournal_mb = 4\narchive = false\n[machines]\n"
            f'"{self.hosts[0]}" = {{replica = true, units = 1, {first}}}\n'
            f'"{self.hosts[1]}" = {{{second}}}\n'
        )
        program_output(None, *old_prefix(), *command("deploy", "init", self.file))
        install(self.installed, old_prefix())
        if (key := self.generated / "admin.key").exists():
            self.env["CORFU_KEY"] = str(key)
        for host in self.hosts:
            shutil.copytree(self.generated / host, self.machines / host / "corfu")
        self.install()
        self.wait_for(lambda status: status["healthy"])

    def install(self):
        for host in self.hosts:
            succeeded(self.run(self.ssh, host, f"CORFU={self.installed} sh corfu/install.sh"))

    def old_client(self):
        return appending((*self.enter, *old_prefix(), sys.executable, ROLLOUT_CLIENT), env=self.env)

    def upgrade_until_degraded(self, remedy):
        """Restart with this release, and return the only problem. It prevents the last step."""
        install(self.installed, ())
        restarted = self.deploy("restart")
        assert (restarted.returncode, remedy.encode() in restarted.stderr) == (0, True), restarted
        (problem,) = self.wait_for(lambda status: len(status["problems"]) == 1)["problems"]
        for refused in (self.corfu("sequencer", "upgrade"), self.deploy("apply")):
            assert refused.returncode
            assert remedy.encode() in refused.stderr.replace(b"Set", b"set"), refused
        return problem

    def choose(self, line):
        self.file.write_text(f"{line}\n{self.file.read_text()}")

    def finish(self):
        succeeded(self.deploy("apply"))
        self.wait_for(lambda status: status["healthy"])
        succeeded(self.corfu("sequencer", "upgrade"))


@pytest.fixture
def deployment(tmp_path):
    with contextlib.ExitStack() as stack:
        yield NetworkedDeployment(stack, tmp_path)
    for log in tmp_path.glob("machines/*/run/*.log"):
        assert "Traceback" not in log.read_text(), log


@pytest.mark.rule("closed-by-default")
def test_open_deployment_keeps_running_and_is_degraded_until_its_operator_chooses(deployment):
    deployment.start("", "archiver = true", "gateway = true")
    with deployment.old_client():
        problem = deployment.upgrade_until_degraded("set keys = false")
        assert all(each in problem for each in ("replica 1", "unit", "archiver", "Kafka gateway"))
        deployment.choose("keys = false")
        deployment.finish()


@pytest.mark.rule("closed-by-default")
def test_deployment_with_keys_keeps_running_and_is_degraded_until_it_has_tls(deployment):
    deployment.start(
        "keys = true", "gateway = true, console = true", "gateway = true, kinesis = true"
    )
    for role, name in (("writer", "gateway"), ("reader", "console")):
        file = deployment.generated / f"{name}.key"
        succeeded(deployment.corfu("key", "create", role, name, "--file", file))
        for host in deployment.hosts:
            shutil.copy(file, deployment.machines / host / "corfu")
    succeeded(deployment.corfu("key", "gateway", "add", "gateway"))
    deployment.install()
    deployment.wait_for(lambda status: len(status["gateways"]) == 2)
    (log,) = deployment.machines.glob("*/run/corfu-kinesis@*.log")
    eventually(lambda: "ready" in log.read_text())
    first, second = deployment.hosts
    services = [(first, "gateway", 9092), (second, "gateway", 9092)]
    services += [(first, "console", 9780), (second, "kinesis", 4567)]
    with deployment.old_client():
        problem = deployment.upgrade_until_degraded("set tls = true")
        assert all(f"{host}:{port}" in problem for host, _, port in services)
        deployment.choose("tls = true")
        assert b".pem" in deployment.deploy("apply").stderr
        for host, role, _ in services:
            issue(deployment.generated / host / f"{role}.pem", 4_000_000_000)
        deployment.finish()
    for host, _, port in services:
        handshake = f"import ssl; ssl.get_server_certificate(({host!r}, {port}), timeout=10)"
        succeeded(deployment.run(sys.executable, "-c", handshake))
    # The upgrade is complete, so a further gateway without TLS is refused.
    key = "--key", deployment.generated / "gateway.key"
    refused = deployment.corfu("gateway", "kinesis", "--listen", f"{first}:4567", *key)
    assert (refused.returncode, b"--tls-cert" in refused.stderr) == (2, True)


@pytest.mark.rule("closed-by-default")
def test_archiver_with_an_http_endpoint_keeps_running_and_is_degraded(deployment):
    deployment.env |= (each.split("=") for each in s3_variables(f"{deployment.hosts[1]}:9000"))
    deployment.start("keys = true", "archiver = true", "units = 1")
    assert "archiver's S3 endpoint" in deployment.upgrade_until_degraded("AWS_ALLOW_HTTP=true")
    deployment.env["AWS_ALLOW_HTTP"] = "true"
    restarted = deployment.deploy("restart")
    assert (restarted.returncode, b"degraded" in restarted.stderr) == (0, False), restarted
    succeeded(deployment.corfu("sequencer", "upgrade"))

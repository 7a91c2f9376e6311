"""`corfu deploy restart` upgrades the services that the last release has generated, and returns."""

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.deployment.loopback_machines import loopback_machines, running_servers
from tests.integration.deployments import NETWORK, needs_unshare
from tests.integration.releases import old_prefix
from tests.integration.running import (
    DEADLINE_S,
    command,
    corfu,
    eventually,
    healthy_status,
    output_of,
    program_output,
)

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

"""The disks of three machines fill, all servers are killed, and the runbook's commands recover."""

import json
import shutil
import sys

import pytest

from tests.integration.machines import installed_site
from tests.integration.running import succeeded

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(1200)]

DISK_MIB = 800
ORDERS = 40_000

FILL = """
import os, sys, corfu, corfu.sync
with corfu.sync.connect() as log:
    stream, records = log.stream(sys.argv[1]), [os.urandom(1000) for _ in range(400)]
    try:
        for _ in range(int(sys.argv[2]) // len(records)):
            stream.append_many(records, timeout=10)
    except corfu.AppendError as error:
        print(error)
"""


def mount_disk(machine):
    if shutil.which("mkfs.ext4") is None:
        pytest.skip("needs mkfs.ext4: install e2fsprogs")
    image = machine.disk / "image"
    machine.output("truncate", "-s", f"{DISK_MIB}M", str(image))
    machine.output("mkfs.ext4", "-q", "-m0", str(image))
    mount = f"mkdir /var/lib/corfu; mount -o loop {image} /var/lib/corfu; rm {image}"
    if (mounted := machine.run("sh", "-ec", mount)).returncode:
        pytest.skip(f"needs loop devices: {mounted.stderr.decode().strip()}")


def append(site, stream, count):
    """Append records, and return the error that has ended that, if any."""
    return succeeded(site.operator.run(sys.executable, "-c", FILL, stream, str(count)))


def kill_and_start_all(site):
    services = {
        machine: [file.stem for file in (machine.disk / "etc" / "corfu").glob("*-*.env")]
        for machine in site.machines.values()
    }
    for machine, names in services.items():
        assert len(names) == 3
        for name in names:
            machine.kill(name)
    for machine, names in services.items():
        machine.output("rm", *(f"/run/corfu-{name}.pid" for name in names))
        machine.output("systemctl", "start", *(f"corfu-{e.split('-')[0]}@{e}" for e in names))


def order_count(site):
    read = "corfu read --stream orders -o json --timeout 30 | wc -l"
    return json.loads(site.operator.output("bash", "-eo", "pipefail", "-c", read))


def test_dropping_a_stream_frees_a_default_cluster_after_all_servers_were_killed(tmp_path):
    with installed_site(tmp_path, (1, 1, 1), journal_mb=32, prepare=mount_disk) as site:
        assert not append(site, "orders", ORDERS)
        while "is full" not in append(site, "clicks", 200_000):
            pass
        # Another program takes what the log has left on two machines.
        for machine in list(site.machines.values())[1:]:
            assert b"No space" in machine.run("cp", "/dev/zero", "/var/lib/corfu/other").stderr
        for _ in range(2):
            kill_and_start_all(site)
            assert order_count(site) == ORDERS
        site.advised("all chains are full")

        site.output("stream", "drop", "clicks", "--yes", "--timeout", 60)
        site.until(lambda: not append(site, "probes", 400))
        assert not append(site, "orders", ORDERS)
        assert order_count(site) == 2 * ORDERS

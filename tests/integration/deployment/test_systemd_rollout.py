"""The generated services and the runbook's rolling restart, under real systemd.

The tests need Debian's archive, a package index, cargo and the git history. These variables save
time:

    CORFU_ROLLOUT_CACHE  a folder that keeps the root file system, the old wheel and dependencies
    CORFU_ROLLOUT_WHEEL  a wheel of this checkout, in place of `make wheel`
    CORFU_ROLLOUT_MB     the size of the stored data (2000)
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.certificates import issue
from tests.integration.deployment.systemd_machines import debian_image, systemd_machines
from tests.integration.deployments import ROLLOUT_CLIENT, appending, restart_runbook
from tests.integration.running import DEADLINE_S, ROOT, background

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(7200)]

OLD_COMMIT = "833f009a"
STORED_MB = int(os.environ.get("CORFU_ROLLOUT_MB", "2000"))
EXTRAS = "[kafka,console]"

CLUSTER_FILE = """keys = true
[machines]
db1 = {replica = true, units = 2, gateway = true}
db2 = {replica = true, units = 1}
db3 = {replica = true, units = 1}
"""

SERVICES_FILE = """keys = true
copies = 1
journal_mb = 4
backup_store = "/srv/backup"
[machines]
"::1" = {replica = true, units = 1, archiver = true, console = true, backup = true}
"""


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    """Return the root file system, and a folder with both wheels and their dependencies."""
    wheels, sources = tmp_path_factory.mktemp("wheels"), tmp_path_factory.mktemp("sources")
    cache = Path(os.environ.get("CORFU_ROLLOUT_CACHE") or tmp_path_factory.mktemp("cache"))
    image, pip = debian_image(cache), (sys.executable, "-m", "pip", "-q")
    if not any(cache.glob("old/*.whl")):
        zipped = sources / "old.zip"
        subprocess.run(["git", "archive", "-o", zipped, OLD_COMMIT], cwd=ROOT, check=True)
        subprocess.run([*pip, "wheel", "--no-deps", "-w", cache / "old", zipped], check=True)
    if not (new := os.environ.get("CORFU_ROLLOUT_WHEEL")):
        make = "make", "wheel", f"DIST={sources}", f"PYTHON={sys.executable}"
        subprocess.run(make, cwd=ROOT, check=True)
        (new,) = sources.glob("*.whl")
    (old,) = cache.glob("old/*.whl")
    for name, wheel in (("old", old), ("new", new)):
        options = "--python-version=3.11", "--only-binary=:all:", "-d", cache / "dependencies"
        subprocess.run([*pip, "download", *options, f"{wheel}{EXTRAS}"], check=True)
        (wheels / name).mkdir()
        shutil.copy(wheel, wheels / name)
    others = shutil.ignore_patterns("corfu_log-*")
    shutil.copytree(cache / "dependencies", wheels / "dependencies", ignore=others)
    return image, wheels


def site(built, folder, names, cluster_file, cluster):
    image, wheels = built
    shared = shutil.copytree(wheels, folder / "shared")
    shutil.copy(ROLLOUT_CLIENT, shared)
    (shared / "clicks.toml").write_text(cluster_file)
    (shared / "pip.conf").write_text("[global]\nno-index = 1\nfind-links = /shared/dependencies\n")
    (shared / "profile").write_text(
        f"export CORFU_CLUSTER='{cluster}' CORFU_KEY=/shared/clicks/admin.key\n"
        "WHEEL=$(echo new/*.whl) OLD_WHEEL=$(echo old/*.whl)\n"
    )
    return systemd_machines(names, image, folder, shared)


def install_old_cluster(operator, servers):
    operator.shell(
        """cp pip.conf /etc; python3 -m venv /opt/corfu; pip install "$OLD_WHEEL[kafka]"
        cp -a /opt/corfu environment; corfu deploy init clicks.toml"""
    )
    for machine in servers:
        machine.shell("cp pip.conf /etc; cp -a environment /opt/corfu")
    operator.shell(
        """for host in db1 db2 db3; do scp -r clicks/$host root@$host:corfu; done
        echo db1 db2 db3 | xargs -n 1 -P 3 sh -c 'ssh root@$0 sh corfu/install.sh'"""
    )
    operator.until("corfu status")
    operator.shell(
        """corfu key create writer gateway --file gateway.key; corfu key gateway add gateway
        scp gateway.key root@db1:corfu; ssh root@db1 sh corfu/install.sh"""
    )
    operator.until("corfu status | grep 'gateway db1:9092'")


def main_pids(machines):
    script = "systemctl show --value -p MainPID 'corfu-*.service'"
    return {(each.name, pid) for each in machines for pid in each.shell(script).split()}


def roll(operator, servers, script, warnings=0):
    """Run a rolling restart under the load of an old client, and check what it has copied."""
    before, pipes = main_pids(servers), {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    client = operator.enter('environment/bin/python rollout_client.py "$@"')
    counter = operator.enter("python rollout_client.py copied")
    with appending(client), background(counter, **pipes) as meter:
        output = operator.shell(f"exec 2>&1\n{script}")
        copied_mb = int(meter.communicate(timeout=DEADLINE_S)[0]) / 1e6
        print(f"{output}copied {copied_mb:.2f} MB of {STORED_MB} MB")  # noqa: T201
    assert output.count("warning") == output.count("cross the network unencrypted") == warnings
    assert 0 < copied_mb < 0.05 * STORED_MB
    assert len(main_pids(servers) - before) == len(before) == 8


def require_restart_after_sighup(machine, unit):
    pid = machine.shell(f"systemctl show --value -p MainPID {unit}").strip()
    machine.shell(f"systemctl kill --signal HUP {unit}")
    machine.until(f"! kill -0 {pid} && systemctl is-active {unit}")


def test_runbook_rolls_a_new_wheel_out_under_load_and_copies_little(built, tmp_path):
    names, cluster = ("operator", "db1", "db2", "db3"), "db1:9700,db2:9700,db3:9700"
    with site(built, tmp_path, names, CLUSTER_FILE, cluster) as (operator, *servers):
        install_old_cluster(operator, servers)
        operator.shell(f"python rollout_client.py fill {STORED_MB}")
        read = f"corfu read --to {int(operator.shell('corfu tail'))} | cksum"
        stored = operator.shell(read)
        assert int(stored.split()[1]) >= STORED_MB * 1e6
        operator.shell('pip install --upgrade "$WHEEL"')

        roll(operator, servers, restart_runbook("--wheel"), warnings=1)
        operator.shell("sed -i '1i tls = false' clicks.toml; corfu deploy apply clicks.toml")
        operator.shell("corfu verify --seconds 60; corfu sequencer upgrade")
        status = json.loads(operator.shell("corfu status -o json"))
        versions = [
            e["version"] for kind in ("replicas", "units", "gateways") for e in status[kind]
        ]
        assert versions == 8 * operator.shell("corfu --version").split()[1:]

        roll(operator, servers, "corfu deploy restart clicks.toml")
        assert operator.shell(read) == stored
        require_restart_after_sighup(servers[1], "corfu-sequencer@sequencer-2")


def test_console_and_backup_run_over_ipv6_and_servers_return_after_sighup(built, tmp_path):
    with site(built, tmp_path, ["db1"], SERVICES_FILE, "[::1]:9700") as (machine,):
        machine.shell(
            f"""cp pip.conf /etc; python3 -m venv /opt/corfu; pip install "$WHEEL{EXTRAS}"
            corfu deploy init clicks.toml > steps; sh clicks/::1/install.sh"""
        )
        machine.until("corfu status")
        issue(tmp_path / "shared" / "clicks" / "::1" / "console.pem", 4_000_000_000)
        machine.shell(
            """echo one | corfu append; cd clicks/::1
            grep '^  corfu key create' /shared/steps | sh -e; sh install.sh"""
        )
        machine.until(
            """. /etc/corfu/console-token.env
            printf 'GET /metrics HTTP/1.0\nAuthorization: Bearer %s\n\n' "$CORFU_CONSOLE_TOKEN" |
                openssl s_client -quiet -crlf '[::1]:9780' | grep '^corfu_backup_offset [1-9]'"""
        )
        machine.shell("corfu backup verify /srv/backup")
        for role in ("sequencer", "storage", "archiver", "backup"):
            require_restart_after_sighup(machine, f"corfu-{role}@{role}-1")

        edited = "/etc/systemd/system/corfu-console@.service"
        output = machine.shell(f"exec 2>&1; echo '# x' >> {edited}\n{restart_runbook('--wheel')}")
        assert f"kept {edited}" in output
        assert output.endswith("restarted 5 services\n")

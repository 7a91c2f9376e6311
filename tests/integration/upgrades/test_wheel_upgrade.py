"""The documented upgrade, from the last release on three machines, and then each feature.

Clients of that release run throughout on a fourth machine, which is never upgraded. All service
files are that release's too. The test builds two wheels, so it needs the git history, cargo and a
package index.
"""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.integration.gateways import without_the_users_aws_settings  # noqa: F401
from tests.integration.machines import machines
from tests.integration.releases import LAST_RELEASE
from tests.integration.running import ROOT, background, eventually, succeeded
from tests.size import sized

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(3000)]

EXTRAS = "[kafka,kinesis,pulsar]"
STEP_S_MAX = 300
VERIFY_S = sized(5, 5, 60)

UPGRADES = (ROOT / "docs" / "operate/upgrades.md").read_text()
OLD_CLIENTS = ROOT / "tests" / "integration" / "released" / f"{LAST_RELEASE}_clients.py"
ORDERS = "mug\ntent\nlamp\n"

READERS_OF = {
    "producer": ("reader", "member"),
    "append-command": ("read-command",),
    "kafka-producer": ("kafka-consumer", "topic-reader"),
}
GROUP_MEMBERS = ("member", "kafka-consumer")
"""Their delivery is at least once."""

OLD_COMMANDS = "holes", "stream ls", "group ls", "group show billing", "retention show", "key ls"


class Site:
    """The clients' machine and three servers, each with its own package in /opt/corfu."""

    def __init__(self, folder, clients, *servers):
        self.folder, self.clients, self.servers = folder, clients, servers
        self.gateways = ",".join(f"{machine.address}:9092" for machine in servers[:2])

    def invocation(self, machine, script, key):
        """Return the command line and the environment of a script, which runs in the folder."""
        env = machine.environment | {
            "PATH": f"/opt/corfu/bin:{machine.environment['PATH']}",
            "CORFU": "/opt/corfu",
            "CORFU_KEY": f"{self.folder}/{key}.key",
            # The machines cannot reach a package index.
            "PIP_NO_INDEX": "1",
            "PIP_FIND_LINKS": str(self.folder / "dependencies"),
        }
        return machine.enter("bash", "-euo", "pipefail", "-c", f"cd {self.folder}\n{script}"), env

    def attempt(self, machine, script, key="admin"):
        argv, env = self.invocation(machine, script, key)
        return subprocess.run(argv, env=env, input=b"", capture_output=True, timeout=STEP_S_MAX)

    def shell(self, machine, script, key="admin"):
        return succeeded(self.attempt(machine, script, key))

    def admin(self, script):
        """Run a script on a server, and so with the new version once that is installed."""
        return self.shell(self.servers[0], script)

    def old(self, script):
        """Run a script with the last release."""
        return self.shell(self.clients, script)

    def new_client(self, arguments, key="shop"):
        """Run a program of new_clients.py, which needs the test dependencies."""
        program = f"{sys.executable} -m tests.integration.new_clients {arguments}"
        self.shell(self.clients, f"cd {ROOT}; {program}", key)

    def add_service(self, machine, kind, options):
        """Add a gateway or an archiver as docs/operate/deploy.md says, and wait until it serves."""
        self.shell(
            machine,
            f"""cp {LAST_RELEASE}/deploy/systemd/corfu-{kind}@.service /etc/systemd/system
            install -m 600 gateway.key /etc/corfu/gateway.key
            echo "CORFU_CLUSTER=$CORFU_CLUSTER" > /etc/corfu/{kind}-1.env
            echo "CORFU_OPTIONS={options}" >> /etc/corfu/{kind}-1.env
            systemctl enable --now corfu-{kind}@{kind}-1""",
        )
        eventually(lambda: machine.log(f"{kind}-1"), re.compile("^ready", re.M).search, STEP_S_MAX)

    def healthy(self, is_wanted=bool, *, allows_exposures=False):
        """Wait until the cluster is healthy and its status satisfies a condition. Return that."""

        def is_healthy(status):
            allowed = status.get("exposures", []) if allows_exposures else []
            return status.get("problems") == allowed and is_wanted(status)

        def status():
            return json.loads(self.attempt(self.servers[0], "corfu status -ojson").stdout or "{}")

        return eventually(status, is_healthy, STEP_S_MAX)

    def recent_logs(self):
        """Return the last lines of every service's log, which explain a client's failure."""
        return "\n".join(
            f"{machine.address} {file.stem}: {line}"
            for machine in self.servers
            for role in ("sequencer", "storage")
            for file in (machine.disk / "etc" / "corfu").glob(f"{role}*.env")
            for line in machine.log(file.stem).splitlines()[-15:]
        )

    def wait_for_version(self, version, role, count):
        self.healthy(
            lambda status: [e["version"] for e in status[role]].count(version) == count,
            allows_exposures=True,
        )


class Load:
    """The clients that run throughout. Each writes its output to a file."""

    def __init__(self, site, stack):
        self.site, self.stack, self.processes = site, stack, {}
        self.mirror = None
        native, kafka = f"python {OLD_CLIENTS}", f"{sys.executable} {OLD_CLIENTS}"
        follow = "corfu read --follow --from 0"
        append = "corfu append --stream lines > /dev/null"
        self.start("producer", f"{native} produce stop", "shop")
        self.start("append-command", f"{native} count stop | tee >({append})", "shop")
        self.start("kafka-producer", f"{kafka} kafka_produce {site.gateways} stop", "shop")
        self.require_progress()
        self.start("reader", f"{native} follow")
        self.start("member", f"{native} consume")
        self.start("read-command", f"{follow} --stream lines")
        self.start("kafka-consumer", f"{kafka} kafka_consume {site.gateways}")
        self.start("topic-reader", f"{follow} --stream kafka")
        self.start("log-reader", follow)
        self.idle_reader = self._spawn("idle-reader", f"{follow} --stream idle -n 1", "viewer")
        self.require_progress()

    def start(self, name, script, key="viewer"):
        self.processes[name] = self._spawn(name, script, key)

    def _spawn(self, name, script, key):
        argv, env = self.site.invocation(self.site.clients, f"({script}) > {name}.out", key)
        (self.site.folder / f"{name}.out").touch()
        return self.stack.enter_context(background(argv, self.site.folder / f"{name}.err", env=env))

    def output(self, name):
        return (self.site.folder / f"{name}.out").read_bytes()

    def errors(self, name):
        return (self.site.folder / f"{name}.err").read_text()

    def require_progress(self):
        """Wait until every client has written or read more."""
        before = {name: len(self.output(name)) for name in self.processes}

        def stalled():
            for name, process in self.processes.items():
                assert process.poll() is None, (
                    f"{name} has exited: {self.errors(name)}\n{self.site.recent_logs()}"
                )
            return [name for name, size in before.items() if len(self.output(name)) == size]

        eventually(stalled, lambda names: not names, STEP_S_MAX)

    def finish(self):
        """Stop the writers, and check that every reader gets each record in order."""
        self.site.old("touch stop; echo last | corfu append --stream idle")
        assert self.idle_reader.wait(STEP_S_MAX) == 0, self.errors("idle-reader")
        assert self.output("idle-reader") == b"last\n"
        for writer, readers in READERS_OF.items():
            assert self.processes[writer].wait(STEP_S_MAX) == 0, self.errors(writer)
            written = self.output(writer).split()
            for reader in readers:
                eventually(lambda: written[-1] in self.output(reader).split())  # noqa: B023
                read = self.output(reader).split()
                is_same = written == (
                    list(dict.fromkeys(read)) if reader in GROUP_MEMBERS else read
                )
                assert is_same, reader
            print(f"{writer}: {len(written)} records")  # noqa: T201


def build_old_wheel(commit, folder):
    """Build a release without cargo, which saves minutes. The upgrade must add the fast path."""
    archive = ["git", "archive", "-o", str(folder / f"{commit}.zip"), commit]
    if subprocess.run(archive, cwd=ROOT, check=False).returncode:
        pytest.skip(f"needs commit {commit}: git fetch --unshallow")
    shutil.unpack_archive(folder / f"{commit}.zip", folder / commit)
    download(f"{folder / commit}[kafka]", folder, env={**os.environ, "PATH": os.defpath})
    (wheel,) = (folder / "dependencies").glob("corfu_log-*.whl")
    return wheel.rename(folder / wheel.name)


def download(requirement, folder, **options):
    """Put the wheels of a package and of its dependencies where the machines find them."""
    pip_wheel = sys.executable, "-m", "pip", "wheel", "-q", "--wheel-dir", folder / "dependencies"
    subprocess.run([*pip_wheel, requirement], check=True, **options)


def build_wheels(folder):
    """Return the wheels of the last release and of this checkout."""
    if not all(map(shutil.which, ("git", "cargo", "make"))):
        pytest.skip("needs git, cargo and make")
    old = build_old_wheel(LAST_RELEASE, folder)
    make = ["make", "wheel", f"DIST={folder}/dist", f"PYTHON={sys.executable}"]
    subprocess.run(make, cwd=ROOT, check=True)
    (new,) = (folder / "dist").glob("corfu_log-*-cp311-abi3-manylinux*.whl")
    download(f"{new}{EXTRAS}", folder)
    return old, new


def install_old_cluster(site, wheel):
    """Deploy the last release with keys and two gateways, and append records for later steps."""
    for machine in (site.clients, *site.servers):
        upper, work = machine.disk / "opt", machine.disk / "opt-work"
        options = f"lowerdir=/opt,upperdir={upper},workdir={work}"
        site.shell(machine, f"mkdir {upper} {work}; mount -t overlay none -o {options} /opt")
    hosts = [f'"{each.address}" = {{replica = true, units = 1}}' for each in site.servers]
    settings = ["chains = 1", "copies = 3", "journal_mb = 4", "keys = true", "archive = false"]
    (site.folder / "clicks.toml").write_text("\n".join([*settings, "[machines]", *hosts]))
    site.admin(
        f"""{sys.executable} -m venv /opt/corfu; pip install '{wheel}[kafka]'
        cp -a /opt/corfu old-environment; corfu deploy init clicks.toml; cp clicks/admin.key ."""
    )
    for machine in (site.clients, *site.servers[1:]):
        site.shell(machine, "cp -a old-environment /opt/corfu")
    for machine in site.servers:
        site.shell(machine, f"sh clicks/{machine.address}/install.sh")
    site.healthy()
    for role, name in (("writer", "gateway"), ("writer", "shop"), ("reader", "viewer")):
        site.old(f"corfu key create {role} {name} --file {name}.key")
    for machine in site.servers[:2]:
        options = f"--listen {machine.address}:9092"
        site.add_service(machine, "gateway", options)
    site.old(
        """corfu stream create idle lines
        printf 'ada:%s\\n' mug tent lamp | corfu append --stream orders --key-sep :
        printf 'mug:%s\\n' 1 2 3 | corfu append --stream prices --key-sep :
        echo old | corfu append --stream expiring"""
    )


def declare_plaintext(site, load):
    """The gateways have keys but no TLS, so the cluster is degraded until the operator chooses."""
    status = site.healthy(lambda each: each["exposures"], allows_exposures=True)
    assert "--plaintext" in status["problems"][0]
    for machine in site.servers[:2]:
        site.shell(
            machine,
            """sed -i '/^CORFU_OPTIONS=/s/$/ --plaintext/' /etc/corfu/gateway-1.env
            systemctl restart corfu-gateway@gateway-1""",
        )
        site.healthy(lambda each: len(each["gateways"]) == 2, allows_exposures=True)
        load.require_progress()
    site.healthy()


def upgrade(site, load, old_wheel, wheel):
    """Follow the steps of the guide, with the commands of its table."""
    ((install, restart),) = re.findall(r"^\| systemd \| `(.*pip.*?)` \| `(.*?)` \|", UPGRADES, re.M)
    old_version, version = (each.name.split("-")[1] for each in (old_wheel, wheel))
    # The machines have identical installations, and copying is much cheaper than pip.
    first, *others = site.servers
    site.shell(first, install.replace("WHEEL[kafka]", f"{wheel}{EXTRAS}"))
    site.shell(first, "cp -a /opt/corfu new-environment")
    for machine in others:
        site.shell(machine, "cp -a new-environment /opt/new; cd /opt; mv corfu old; mv new corfu")
    for machine in site.servers:
        assert site.shell(machine, "corfu --version") == f"corfu-log {version}\n"
    roles = {"replicas": "sequencer", "units": "storage", "gateways": "gateway"}
    for role, count in zip(roles, (3, 3, 2), strict=True):
        site.wait_for_version(old_version, role, count)
    for role, program in roles.items():
        services = [
            (machine, f"corfu-{program}@{file.stem}")
            for machine in site.servers
            for file in (machine.disk / "etc" / "corfu").glob(f"{program}*.env")
        ]
        for count, (machine, service) in enumerate(services, 1):
            site.shell(machine, restart.replace("corfu-storage@storage-1", service))
            site.wait_for_version(version, role, count)
            load.require_progress()
    declare_plaintext(site, load)
    site.admin(f"corfu verify --seconds {VERIFY_S}; corfu sequencer upgrade")
    site.healthy(lambda status: all(e["compiled"] for e in (*status["replicas"], *status["units"])))
    gateways = site.gateways.replace(",", ", ")
    line = f"version {version}: replicas 1, 2, 3; units 1, 2, 3; gateways {gateways}\n".encode()
    eventually(
        lambda: site.attempt(site.servers[0], "corfu status"), lambda done: line in done.stdout
    )


def old_read_of(site, stream, action):
    """Return what the old command reads of the records that an action appends to a stream."""
    start = int(site.old("corfu tail"))
    action()
    return site.old(f"corfu read --stream {stream} --from {start}")


def add_archive(site, load):
    for machine in site.servers:
        site.add_service(machine, "archiver", f"--listen {machine.address}:9900")
    site.admin(
        """corfu archive on --hot 1m --yes
        corfu retention set --stream prices --compact --yes
        corfu retention set --stream expiring --time 1s --yes"""
    )
    read = "corfu archive run >&2; corfu read --stream prices --stream expiring"
    eventually(lambda: site.admin(read), "3\n".__eq__, STEP_S_MAX)
    assert site.old("corfu read --stream orders") == ORDERS


def add_backup(site, load):
    written = load.output("kafka-producer").decode()
    restored = site.admin(
        """corfu backup backup >&2; corfu backup verify backup >&2
        corfu dev --data drill --base-port 9800 --sequencers 1 --chains 1 --copies 1 \\
            --restore backup -- corfu read --stream orders --stream kafka"""
    )
    assert restored.startswith(ORDERS + written)


def add_tables(site, load):
    assert old_read_of(site, "sold", lambda: site.new_client("process")) == ORDERS
    assert site.old("corfu table get totals sold").strip() == "3"


def add_large_record(site, load):
    site.admin("printf '%3000000s\\n' | corfu append --stream scans")
    assert site.old("corfu read --stream scans") == " " * 3_000_000 + "\n"


def add_mirror(site, load):
    """The cluster is both the source and the target."""
    start = int(site.old("corfu tail"))
    options = "--from $CORFU_CLUSTER --from-key viewer.key --streams native,kafka --groups billing"
    argv, env = site.invocation(site.servers[1], f"corfu mirror start east {options}", "admin")
    load.mirror = load.stack.enter_context(background(argv, site.folder / "mirror.log", env=env))
    written = {name: load.output(name).decode() for name in ("producer", "kafka-producer")}
    eventually(
        lambda: site.admin("corfu mirror show -o json"), re.compile("following").search, STEP_S_MAX
    )
    for stream, records in zip(("native", "kafka"), written.values(), strict=True):
        assert site.old(f"corfu read --stream east.{stream} --from {start}").startswith(records)


def promote_mirror(site, load):
    """Old clients cannot read across the offsets that this skips, so their load must have ended."""
    copies = site.old("corfu read --stream east.native")
    assert "group east.billing is ready" in site.admin("corfu mirror promote east")
    assert load.mirror.wait(STEP_S_MAX) == 1
    append = "echo promoted | corfu append --stream east.native"
    assert old_read_of(site, "east.native", lambda: site.old(append)) == "promoted\n"
    records = site.admin("corfu read --stream east.native")
    assert records.startswith(copies)
    assert records.endswith("promoted\n")


def add_tenant(site, load):
    site.admin(
        """corfu key gateway add gateway
        corfu key create tenant ads --own 'ads.*' --file ads.key
        corfu key quota ads --produce 10M --fetch 50M --partitions 500"""
    )
    produce = f"tenant {site.gateways}"
    assert old_read_of(site, "ads.clicks", lambda: site.new_client(produce, "ads")) == "click\n"


def add_kinesis(site, load):
    address = f"{site.servers[2].address}:4567"
    site.add_service(site.servers[2], "kinesis", f"--listen {address} --plaintext")
    copy = f"kinesis http://{address}"
    assert old_read_of(site, "kinesis", lambda: site.new_client(copy)) == ORDERS


def add_queue(site, load):
    assert old_read_of(site, "jobs", lambda: site.new_client("queue")) == "reminder\n"


def add_pulsar(site, load):
    address = f"{site.servers[2].address}:6650"
    site.add_service(site.servers[2], "pulsar", f"--listen {address} --plaintext-tokens")
    copy = f"pulsar_ pulsar://{address}"
    assert old_read_of(site, "pulsar", lambda: site.new_client(copy)) == ORDERS


FEATURES = (
    *(add_archive, add_backup, add_tables, add_large_record, add_mirror),
    *(add_tenant, add_kinesis, add_queue, add_pulsar),
)


def check_old_commands(site):
    site.old("\n".join(f"corfu {each}" for each in OLD_COMMANDS))
    eventually(lambda: site.attempt(site.clients, "corfu status"), lambda done: not done.returncode)
    site.old("corfu top -n 1")


def test_upgrade_and_new_features_keep_the_old_clients_working(tmp_path):
    pytest.importorskip("pulsar")
    with machines(4, tmp_path) as made, contextlib.ExitStack() as stack:
        old_wheel, new_wheel = build_wheels(tmp_path)
        site = Site(tmp_path, *made)
        install_old_cluster(site, old_wheel)
        load = Load(site, stack)
        upgrade(site, load, old_wheel, new_wheel)
        for add in FEATURES:
            print(add.__name__)  # noqa: T201
            add(site, load)
            load.require_progress()
        site.healthy()
        check_old_commands(site)
        load.finish()
        promote_mirror(site, load)
    for log in tmp_path.glob("machine-*/log/*.log"):
        assert "Traceback" not in log.read_text(), log

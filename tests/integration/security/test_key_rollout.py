"""A cluster on three machines gets keys, as the manual says, while a producer appends.

With `-s` it prints the producer's longest pause in each step. That is the time a unit takes to
start, so run it on an idle machine.
"""

import contextlib
import subprocess
import sys
from itertools import pairwise

import pytest

from tests.integration.machines import installed_site
from tests.integration.running import DEADLINE_S, complaint

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(900)]

PAUSE_S_MAX = 1.0

PRODUCER = """
import sys, time
from pathlib import Path
import corfu.sync

told, count = Path(sys.argv[1]), 0
while (key := told.read_text()) != "stop":
    with corfu.sync.connect(key=key or None) as log:
        while told.read_text() == key:
            log.append(b"%d" % count)
            count += 1
            print(time.monotonic(), flush=True)
            time.sleep(0.01)
"""


class Producer:
    """Appends records sequentially, and reopens the log when it is given a key."""

    def __init__(self, site, folder):
        self.site, self.told, self.output = site, folder / "told", folder / "times"
        self.pauses = {}
        self.tell("")
        with self.output.open("w") as output:
            argv = site.operator.enter(sys.executable, "-c", PRODUCER, str(self.told))
            self.process = subprocess.Popen(argv, env=site.operator.environment, stdout=output)

    def tell(self, key):
        new = self.told.with_suffix(".new")
        new.write_text(str(key))
        new.replace(self.told)

    def times(self):
        return [float(line) for line in self.output.read_text().split("\n")[:-1]]

    def goes_on(self):
        enough = len(self.times()) + 100
        self.site.until(lambda: self.process.poll() is not None or len(self.times()) > enough)
        assert self.process.poll() is None

    @contextlib.contextmanager
    def step(self, name):
        first = len(self.times()) - 1
        yield
        self.goes_on()
        self.pauses[name] = max(after - before for before, after in pairwise(self.times()[first:]))
        print(f"longest pause: {self.pauses[name]:.2f} s, {name}")  # noqa: T201


def refused(site, *words, status=2):
    done = site.corfu(*words, stdin=b"never\n")
    assert done.returncode == status, done.stderr
    return complaint(done)


def created(site, role, name, file):
    site.output("key", "create", role, name, "--file", file)
    return site.with_key(file)


def restart(site, machine, role, id_):
    name = f"{role}-{id_}"
    before = len(machine.log(name))
    machine.output("systemctl", "restart", f"corfu-{role}@{name}")
    # No command meanwhile: here the operator's machine would take the server's processor.
    site.until(lambda: "ready" in machine.log(name)[before:])


def hand_out(site, producer, file, what):
    """Copy cluster.key to each machine, and restart one server after the other."""
    machines = list(enumerate(site.machines.values(), 1))
    for _, machine in machines:
        machine.output("install", "-m", "600", str(file), "/etc/corfu/")
    roles = "archiver", "storage", "sequencer"
    servers = [(role, *each) for role in roles for each in machines]
    for count, (role, id_, machine) in enumerate(servers, 1):
        with producer.step(f"{what}: restart of {role}-{id_}"):
            restart(site, machine, role, id_)
            # An archiver without any key counts as a client, so the total varies until then.
            if role != "archiver" and count < len(servers):
                site.advised(rf"keys: .*on {count} of 9 servers \(.*replica 3")
            site.healthy()


def get_keys(site, producer, folder):
    assert "keys: none, whoever reaches" in site.output("status")
    site.output("key", "init", folder)
    admin = site.with_key(folder / "admin.key")
    assert "asked without one" in admin.output("status")
    hand_out(admin, producer, folder / "cluster.key", "first key")
    admin.advised(rf"keys: open, .* lock out programs on 1 host: {site.operator.address} ")
    assert site.operator.address in admin.output("key", "require", "--dry-run")
    assert "has keys already" in refused(site, "key", "init", str(folder / "again"), status=1)
    with producer.step("the producer gets its key"):
        producer.tell(created(admin, "writer", "shop", folder / "shop.key").key)
    with producer.step("require"):
        admin.output("key", "require")
        assert "CORFU_KEY" in refused(site, "read")
        assert "keys: required\n" in admin.output("status")
    return admin


def lose_a_laptop(admin, producer, folder):
    laptop = created(admin, "reader", "laptop", folder / "laptop.key")
    assert laptop.output("read").startswith("0\n1\n")
    assert "writer's" in refused(laptop, "append")
    assert "admin's" in refused(admin.with_key(folder / "shop.key"), "trim", "1")
    with producer.step("revoke"):
        admin.output("key", "revoke", "laptop")
        assert "revoked" in refused(laptop, "read")


def rotate(old, producer, folder):
    first = old.told("key", "ls")["cluster_key"]
    admin = old.with_key(old.told("key", "rotate", str(folder / "cluster.key"))["admin_key_file"])
    # As on a server, whose file has a line that the others lack so far.
    hand_out(old.with_key(folder / "cluster.key"), producer, folder / "cluster.key", "second key")
    with producer.step("the producer gets its second key"):
        admin.advised(f"then corfu key revoke {first}")
        keys = admin.told("key", "ls")["keys"]
        assert [each["state"] for each in keys if each["role"] == "writer"] == ["old"]
        producer.tell(created(admin, "writer", "shop", folder / "shop-2.key").key)
    with producer.step("revoke the first cluster key"):
        admin.output("key", "revoke", first)
        assert "revoked" in refused(admin.with_key(folder / "shop.key"), "append")
        assert "revoked" in refused(old, "key", "ls")
        assert admin.told("status")["keys"]["summary"] == ["required"]
    return admin


def test_running_cluster_gets_keys_and_another_cluster_key_without_a_pause(tmp_path):
    with installed_site(tmp_path, (1, 1, 1)) as site:
        producer = Producer(site, tmp_path)
        try:
            producer.goes_on()
            admin = get_keys(site, producer, tmp_path)
            lose_a_laptop(admin, producer, tmp_path)
            admin = rotate(admin, producer, tmp_path)
            producer.tell("stop")
            assert producer.process.wait(DEADLINE_S) == 0
        finally:
            producer.process.kill()
            producer.process.wait()
        times = producer.times()
        assert admin.output("read").split() == [str(number) for number in range(len(times))]
    longest_s = max(after - before for before, after in pairwise(times))
    assert longest_s <= PAUSE_S_MAX, producer.pauses

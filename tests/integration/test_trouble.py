"""Five things that go wrong on a cluster of three machines, and what its tools say about each.

The machines are set up as a new operator does it: one file, a folder for each, `install.sh`. Every
test then does what it was told to do, and nothing else, until the cluster is well again.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from corfu.messages import KIND_OF, Deliver, Forward, Offer
from tests.integration.machines import Machine, machines
from tests.integration.running import DEADLINE_S, remove_journals

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

TAKE_A_TOKEN = """
import asyncio, os
from corfu.addresses import parse_addresses
from corfu.messages import GetToken, Grant
from corfu.tools.cli.connection import asking

async def take(cluster):
    async with asking(parse_addresses(cluster)) as asker:
        health = await asker.health(cluster, 5.0)
        request = asker.new_request()
        token = GetToken(request, health.best.layout.epoch, 1, request.sequence, 0, 0, 0)
        grant = await asker.ask(health.leader_address, token, 5.0)
        assert isinstance(grant, Grant), grant
        print(grant.offset)

asyncio.run(take(os.environ["CORFU_CLUSTER"]))
"""

PATIENT = "--set unit_dead_s=6 --set host_dead_s=6 --set second_dead_s=12"
"""No unit leaves because this machine has too much to do for a second."""

SHORT_STOPS = """
while :; do kill -STOP $0; sleep 0.3; kill -CONT $0; sleep 0.03; done
"""


@dataclass(frozen=True)
class Site:
    """The operator's machine, and those of the cluster by their addresses."""

    operator: Machine
    machines: dict[str, Machine]

    def corfu(self, *words: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return self.operator.run("corfu", *words, stdin=stdin)

    def told(self, *words: str) -> Any:
        """Return what a command says as JSON, whatever its exit status."""
        said = self.corfu(*words, "-o", "json")
        return json.loads(said.stdout) if said.stdout else {}

    def until(self, true: Callable[[], object]) -> None:
        give_up = time.monotonic() + 2 * DEADLINE_S
        while not true():
            assert time.monotonic() < give_up, self.corfu("status").stdout.decode()
            time.sleep(0.2)

    def healthy(self) -> None:
        self.until(lambda: self.corfu("status").returncode == 0)

    def of(self, unit: int) -> Machine:
        """Return the machine of a unit."""
        status = self.told("status")
        address = next(each["address"] for each in status["units"] if each["id"] == unit)
        return self.machines[address.partition(":")[0]]

    def chains(self) -> list[list[int]]:
        """Return the chains that take appends."""
        return self.told("status")["segments"][-1]["chains"]

    def advised(self, pattern: str) -> re.Match[str]:
        """Wait until `corfu status` says something; return it."""
        found: list[re.Match[str]] = []

        def look() -> bool:
            text = self.corfu("status").stdout.decode()
            found.extend(re.finditer(pattern, text))
            return bool(found)

        self.until(look)
        return found[0]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("trouble")
    with machines(4, folder) as (operator, *others):
        lines = [
            f'"{machine.address}" = {{replica = true, units = {units}}}'
            for machine, units in zip(others, (1, 1, 2), strict=True)
        ]
        description = folder / "clicks.toml"
        description.write_text("\n".join(["copies = 3", "journal_mb = 4", "[machines]", *lines]))
        assert operator.run("corfu", "deploy", "init", str(description)).returncode == 0
        for machine in others:
            setup = machine.disk / "lib" / "setup"
            shutil.copytree(folder / "clicks" / machine.address, setup)
            for options in (setup / "etc").glob("sequencer-*.env"):
                options.write_text(f"{options.read_text().rstrip()} {PATIENT}\n")
            installed = machine.run("sh", "/var/lib/setup/install.sh")
            assert installed.returncode == 0, installed.stderr.decode()
        made = Site(operator, {machine.address: machine for machine in others})
        made.healthy()
        yield made
    remove_journals(folder)


def test_dead_unit_is_named_and_comes_back_as_it_says(site: Site) -> None:
    count = 4
    site.until(lambda: len(site.told("status")["units"]) == count)
    dead = site.chains()[0][1]
    machine = site.of(dead)
    machine.signal("KILL", f"storage-{dead}")
    site.advised(rf"unit {dead}, at {machine.address}:\d+, left the layout .*: start it again")
    leaders = [each.log(f"sequencer-{n}") for n, each in enumerate(site.machines.values(), 1)]
    assert f"units [{dead}] are dead" in "".join(leaders)
    assert machine.run("systemctl", "start", f"corfu-storage@storage-{dead}").returncode == 0
    # The spare that took its place stands beside another copy, and this one is a spare now.
    crowded = site.advised(r"on one machine, .*: (corfu unit replace \d+ \d+); then (.* --undo)")
    for command in crowded.groups():
        done = site.corfu(*command.split()[1:])
        assert done.returncode == 0, done.stderr.decode()
    site.healthy()
    hosts = {site.of(id_).address for id_ in site.chains()[0]}
    assert len(hosts) == 3
    # The replaced unit takes some seconds to notice that it left, and to come back as a spare.
    site.until(lambda: len(site.told("status")["units"]) == count)
    # How full the disk is that the test runs on is none of its business.
    lines = site.corfu("status").stdout.decode().splitlines()
    assert [line for line in lines if "note:" in line and "% full" not in line] == []


def test_entry_of_a_killed_client_is_shown_half_written_and_completed(site: Site) -> None:
    second = site.chains()[0][1]
    # By whatever way it comes: how far the servers are from the client decides that.
    ways = ", ".join(str(KIND_OF[each]) for each in (Forward, Offer, Deliver))
    cut = f"""
        nft add table inet cut
        nft add chain inet cut in '{{ type filter hook input priority 0; }}'
        nft add rule inet cut in meta l4proto udp @th,88,8 '{{ {ways} }}' counter drop
    """
    assert site.of(second).run("sh", "-euc", cut).returncode == 0
    appending = site.operator.enter_noted("client", "corfu", "append")
    with subprocess.Popen(
        appending, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=site.operator.environment
    ) as client:
        assert client.stdin is not None
        client.stdin.write(b"half\n")
        client.stdin.flush()
        found: list[dict[str, Any] | None] = []
        site.until(lambda: found.append(_hole(site)) or found[-1])
        site.operator.signal("KILL", "client")
    assert site.of(second).run("nft", "delete", "table", "inet", "cut").returncode == 0
    hole = found[-1]
    assert hole is not None
    assert (hole["state"], hole["waits_for"]) == ("half-written", second)
    site.until(lambda: _hole(site) is None)
    told = site.corfu("entry", str(hole["start"])).stdout.decode()
    assert "readers get the entry" in told
    assert b"half\n" in site.corfu("read").stdout


def _hole(site: Site) -> dict[str, Any] | None:
    return next(iter(site.told("holes").get("holes", [])), None)


def test_token_that_nobody_uses_is_shown_as_a_hole_and_closed(site: Site) -> None:
    taken = site.operator.run(sys.executable, "-c", TAKE_A_TOKEN)
    assert taken.returncode == 0, taken.stderr.decode()
    offset = int(taken.stdout)
    told = site.corfu("holes").stdout.decode()
    # The leader may have been faster.
    assert "nothing to do: readers and the leader close them" in told or "no holes" in told
    site.until(lambda: site.told("holes")["closed_until"] > offset)
    assert "it holds junk" in site.corfu("entry", str(offset)).stdout.decode()
    assert site.corfu("append", stdin=b"after the hole\n").returncode == 0
    assert b"after the hole\n" in site.corfu("read").stdout


def test_full_disk_is_named_and_space_is_all_that_it_needs(site: Site) -> None:
    full = site.chains()[0][-1]
    machine, service = site.of(full), f"corfu-storage@storage-{full}"
    # A small disk of its own, which somebody else fills.
    move = f"""
        systemctl stop {service}
        cd /var/lib/corfu
        mv storage-{full} before
        mkdir storage-{full}
        mount -t tmpfs -o size=400m none storage-{full}
        cp -a before/. storage-{full}
        rm -r before
        systemctl start {service}
    """
    moved = machine.run("sh", "-euc", move)
    assert moved.returncode == 0, moved.stderr.decode()
    site.healthy()
    if full not in site.chains()[0]:
        last = str(site.chains()[0][-1])
        assert site.corfu("unit", "replace", last, str(full)).returncode == 0
        assert site.corfu("unit", "drain", last, "--undo").returncode == 0
        site.healthy()
    fill = f"dd if=/dev/zero of=/var/lib/corfu/storage-{full}/../storage-{full}/core bs=1M"
    machine.run("sh", "-c", fill)
    lines = b"".join(b"%0999d\n" % number for number in range(20_000))
    refused = site.corfu("append", "--timeout", "3", stdin=lines)
    assert refused.returncode != 0
    site.advised(rf"storage unit {full} at \S+ has only \d+ MiB of free disk: make space there")
    assert "the disk is full" in machine.log(f"storage-{full}")
    assert machine.run("rm", f"/var/lib/corfu/storage-{full}/core").returncode == 0
    site.healthy()
    site.until(lambda: _hole(site) is None)
    assert site.corfu("append", stdin=lines).returncode == 0


def test_slow_unit_is_named_and_can_be_done_without(site: Site) -> None:
    slow = site.chains()[0][1]
    machine = site.of(slow)
    pid = machine.run("cat", f"/run/corfu-storage-{slow}.pid").stdout.decode().strip()
    with subprocess.Popen(machine.enter("sh", "-c", SHORT_STOPS, pid)) as stopping:
        try:
            advised = site.advised(rf"storage unit {slow} at .* answers in .*: (corfu unit .*)")
            drained = site.corfu(*advised[1].split()[1:])
            assert drained.returncode == 0, drained.stderr.decode()
            assert slow not in site.chains()[0]
        finally:
            stopping.kill()
    machine.signal("CONT", f"storage-{slow}")
    site.healthy()

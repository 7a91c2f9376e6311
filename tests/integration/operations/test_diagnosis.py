"""Five failures on a cluster of three machines, and how the tools report each.

The machines are set up as a new operator would: one file, a folder for each, and `install.sh`. Each
test then follows only the tools' advice until the cluster is healthy again.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from corfu.messages import KIND_OF, Deliver, Forward, Offer
from tests.integration.machines import Site, installed_site

pytestmark = [pytest.mark.processes, pytest.mark.more]

TAKE_A_TOKEN = """
import asyncio, os
from corfu.cluster.addresses import parse_addresses
from corfu.messages import GetToken, Grant
from corfu.tools.cli.common.connections import connect_admin

async def take(cluster):
    async with connect_admin(parse_addresses(cluster)) as asker:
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

OPTIONS = f"{PATIENT} --set placement_delay_s=2"

SHORT_STOPS = """
while :; do kill -STOP $0; sleep 0.3; kill -CONT $0; sleep 0.03; done
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with installed_site(tmp_path_factory.mktemp("site"), (1, 1, 2), options=OPTIONS) as made:
        yield made


def test_dead_unit_is_reported_and_the_suggested_remedy_works(site: Site) -> None:
    count = 4
    site.until(lambda: len(site.told("status")["units"]) == count)
    dead = site.chains()[0][1]
    machine = site.of(dead)
    machine.kill(f"storage-{dead}")
    site.advised(rf"unit {dead}, at {machine.address}:\d+, left the layout .*: start it again")
    leaders = [each.log(f"sequencer-{n}") for n, each in enumerate(site.machines.values(), 1)]
    assert f"units [{dead}] are dead" in "".join(leaders)
    machine.output("systemctl", "start", f"corfu-storage@storage-{dead}")
    # The spare that replaced it shares a machine with another copy, until the cluster moves it.
    site.until(lambda: dead in site.chains()[0])
    site.healthy()
    hosts = {site.of(id_).address for id_ in site.chains()[0]}
    assert len(hosts) == 3
    # The replaced unit takes some seconds to notice that it left, and to come back as a spare.
    site.until(lambda: len(site.told("status")["units"]) == count)
    # The disk usage and the socket buffers of the test machine are irrelevant here.
    notes = [line for line in site.corfu("status").stdout.decode().splitlines() if "note:" in line]
    assert [line for line in notes if "% full" not in line and "socket buffers" not in line] == []


@pytest.mark.skipif(shutil.which("nft") is None, reason="needs nft: install nftables")
def test_entry_of_a_killed_client_is_shown_half_written_and_completed(site: Site) -> None:
    second = site.chains()[0][1]
    # By whatever way it comes: how far the servers are from the client decides that.
    ways = ", ".join(str(KIND_OF[each]) for each in (Forward, Offer, Deliver))
    cut = f"""
        nft add table inet cut
        nft add chain inet cut in '{{ type filter hook input priority 0; }}'
        nft add rule inet cut in meta l4proto udp @th,88,8 '{{ {ways} }}' counter drop
    """
    site.of(second).output("sh", "-euc", cut)
    appending = site.operator.enter_noted("client", "corfu", "append")
    with subprocess.Popen(
        appending, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=site.operator.environment
    ) as client:
        found: list[dict[str, Any] | None] = []

        def shows_hole():
            # On a busy machine, the cluster may complete an entry before `corfu holes` has started.
            client.stdin.write(b"half\n")
            client.stdin.flush()
            found.append(_hole(site))
            return found[-1] and found[-1]["state"] == "half-written"

        try:
            site.until(shows_hole)
            site.operator.signal("KILL", "client")
        finally:
            site.of(second).output("nft", "delete", "table", "inet", "cut")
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
    site.output("append", stdin=b"after the hole\n")
    assert b"after the hole\n" in site.corfu("read").stdout


def test_full_disk_is_reported_and_recovers_once_space_is_freed(site: Site) -> None:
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
    machine.output("sh", "-euc", move)
    site.healthy()
    if full not in site.chains()[0]:
        last = str(site.chains()[0][-1])
        site.output("unit", "replace", last, str(full))
        site.output("unit", "drain", last, "--undo")
        site.healthy()
    fill = f"dd if=/dev/zero of=/var/lib/corfu/storage-{full}/../storage-{full}/core bs=1M"
    machine.run("sh", "-c", fill)
    lines = b"".join(b"%0999d\n" % number for number in range(20_000))

    def is_refused():
        # On a busy machine, an append can time out before the allocated journal files are full.
        done = site.corfu("append", "--timeout", "3", stdin=lines)
        assert done.returncode != 0
        return "the disk is full" in machine.log(f"storage-{full}")

    try:
        site.until(is_refused)
        site.advised(rf"storage unit {full} at \S+ has only \d+ MiB of free disk: make space there")
    finally:
        machine.output("rm", f"/var/lib/corfu/storage-{full}/core")
    site.healthy()
    site.until(lambda: _hole(site) is None)
    site.output("append", stdin=lines)


def test_slow_unit_is_reported_and_can_be_removed(site: Site) -> None:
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

"""Maintenance with real processes: the runbook, and a rolling restart under load."""

import asyncio
import os
import re
import shlex
import sys
import time
from dataclasses import replace

import pytest

import corfu
from corfu.cluster.maintenance import attached_units
from tests.integration.appending import ContinuousAppender, contents
from tests.integration.redundancy import leader_process, status_of, whole
from tests.integration.running import ROOT, attempt, complaint, local_cluster, run, run_json

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(1800)]

SETTINGS = ("unit_dead_s=10", "host_dead_s=10")
"""A busy machine must not get a unit dropped."""


def runbook_blocks():
    text = (ROOT / "docs/operate/runbooks.md").read_text()
    section = text.partition("\n## Restart a unit or a machine\n")[2].partition("\n## ")[0]
    blocks = re.findall(r"^```sh\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
    return [[shlex.split(line, comments=True) for line in each.splitlines()] for each in blocks]


def on_own_machine(program):
    if program.role != "storage":
        return program
    return replace(program, argv=(*program.argv, "--machine", f"node{program.name[-1]}"))


async def store(cluster, megabytes):
    record = os.urandom(500_000)
    async with corfu.connect(cluster.cluster) as log:
        for _ in range(megabytes // 2):
            await asyncio.gather(*(log.append(record) for _ in range(4)))


async def restart(cluster, *processes, down_s=0.5):
    assert not any(await asyncio.gather(*(each.terminate() for each in processes)))
    await asyncio.sleep(down_s)
    await asyncio.gather(*map(cluster.restart, processes))


async def copied_bytes(cluster):
    return (await run_json(cluster, "maintenance", "ls"))["copied_bytes"]


async def follow(cluster, block):
    """Run a block of the runbook. Signals stand in for systemd and for the reboot."""
    for words in block:
        match words:
            case ["corfu", *arguments]:
                await run(cluster, *arguments)
            case ["systemctl", "restart", "corfu-storage@storage-3"]:
                await restart(cluster, cluster.process("storage", 3))
            case _:
                assert words == ["ssh", "node2", "reboot"]
                await restart(cluster, *(cluster.process("sequencer", n) for n in (1, 2, 3)))
                await restart(cluster, cluster.process("storage", 2))
                # The window has survived the restart of all replicas.
                (unit,) = (await run_json(cluster, "maintenance", "ls"))["units"]
                assert (unit["id"], unit["requested"], unit["may_stop"]) == (2, True, True)
                assert 3000 < unit["expires_in_s"] < 3600
                status = await attempt(cluster, "status")
                assert (status.returncode, b"is in maintenance" in status.stdout) == (1, True)


async def test_runbook_restarts_a_unit_and_a_machine_without_copying_a_disk(tmp_path):
    unit, machine = runbook_blocks()
    shape = {"chains": 1, "spares": 1, "settings": SETTINGS, "alter": on_own_machine}
    async with local_cluster(tmp_path, **shape, failover=True) as cluster:
        await whole(cluster)
        await store(cluster, 10)
        async with ContinuousAppender(cluster) as appender:
            for block in (unit, machine):
                await follow(cluster, block)
                assert 0 < await copied_bytes(cluster) < 500_000
        assert appender.acknowledged.items() <= (await contents(cluster)).items()
        assert (await whole(cluster)).layout.open_segment.chains == ((1, 3, 2),)
        for arguments, why in [
            ("1 2 3", "no other running unit"),
            ("--machine 127.0.0.1", "fewer than 2 copies"),
            ("--machine 127.0.0.9", "the machines are node1"),
        ]:
            result = await attempt(cluster, "maintenance", "start", *arguments.split())
            assert (result.returncode, why in complaint(result)) == (1, True)


@pytest.mark.long
@pytest.mark.parametrize("megabytes", [20, 2000])
async def test_rolling_restart_fails_no_append_and_copies_little(tmp_path, megabytes):
    """With -s, this prints the longest append of each step. Measure on an idle machine."""
    took_s = []

    async def append(log):
        while True:
            began = time.monotonic()
            await log.append(b"x" * 100)
            took_s.append(time.monotonic() - began)
            await asyncio.sleep(0.005)

    async with local_cluster(tmp_path, spares=1, settings=SETTINGS, failover=True) as cluster:
        await whole(cluster)
        await store(cluster, megabytes)
        async with corfu.connect(cluster.cluster) as log, asyncio.TaskGroup() as tasks:
            appending, copied = tasks.create_task(append(log)), 0
            steps = [(True, ()), *((False, (n,)) for n in range(1, 8)), (True, (1, 4))]
            for with_leader, ids in steps:
                processes = [cluster.process("storage", id_) for id_ in ids]
                processes += [await leader_process(cluster)] * with_leader
                await asyncio.sleep(1)
                took_s.clear()
                assert not any(await asyncio.gather(*(each.terminate() for each in processes)))
                await asyncio.sleep(4)
                stop_ms, before = 1000 * max(took_s), await copied_bytes(cluster)
                took_s.clear()
                await asyncio.gather(*map(cluster.restart, processes))
                # With the spare, the chains are complete before a returning unit has caught up.
                await status_of(cluster, lambda status: len(attached_units(status.layout)) == 6)
                await whole(cluster)
                assert before <= copied, "something was copied while the servers were down"
                copied += await copied_bytes(cluster) - before
                names = " ".join(each.program.name for each in processes)
                sys.stdout.write(
                    f"\n{names}: longest append {stop_ms:.0f} ms at the stop, "
                    f"{1000 * max(took_s):.0f} ms at the return; {copied:,} bytes copied so far"
                )
            appending.cancel()
    assert 0 < copied < 0.05 * megabytes * 1e6

"""Routine operations: processes are stopped and restarted without affecting clients."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from corfu.cluster.addresses import parse_addresses
from corfu.health.checks import assess
from corfu.health.status import ClusterStatus
from corfu.runtime.disk import FileDisk
from corfu.storage_units.storage.identity import read_identity, write_identity
from corfu.tools.cli.common.connections import ask_replicas
from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.tools.cli.local.processes import Process
from corfu.types import SyncMode, UnitId
from tests.integration.appending import ContinuousAppender, contents
from tests.integration.running import (
    DEADLINE_S,
    command,
    complaint,
    corfu,
    dev,
    environment,
    eventually,
    free_shape,
    local_cluster,
    output_of,
    require_no_traceback,
    until,
    wait_until_gone,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]

HEALTHY_S = 120.0
"""Longest wait for a healthy cluster: a unit that was left out comes back as a spare, is given the
old entries, and joins 10 s after the last change at the soonest."""


async def _healthy(cluster: LocalCluster) -> ClusterStatus:
    """Wait until `corfu status` would exit with 0, as an operator does before the next step."""
    asked = parse_addresses(cluster.cluster)
    async with asyncio.timeout(HEALTHY_S):
        while True:
            answers = await ask_replicas(asked, 1.0)
            if len(answers) == len(asked) and not (health := assess(asked, answers)).problems:
                return health
            await asyncio.sleep(0.1)


async def _stop(process: Process) -> None:
    """Stop a server with SIGTERM: it has to end in order, and to have nothing to complain of."""
    process.signal(signal.SIGTERM)
    async with asyncio.timeout(DEADLINE_S):
        assert await process.ended() == 0, process.output()
    assert "Traceback" not in process.output()
    assert "ALARM" not in process.output()


async def test_unit_shut_down_under_load_has_persisted_what_it_accepted(
    tmp_path: Path,
) -> None:
    async with local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=1) as cluster:
        async with ContinuousAppender(cluster) as appending:
            await appending.more(200)
            unit = cluster.process("storage", 1)
            await _stop(unit)
            await cluster.restart(unit)
            await appending.more(20)
        assert await contents(cluster) == appending.acknowledged


async def test_unit_whose_machine_lost_power_under_sync_os_comes_back_by_itself(
    tmp_path: Path,
) -> None:
    """The machine's boot id stands in the identity file: another one there is another boot."""
    async with local_cluster(
        tmp_path / "log", sequencers=1, chains=1, replicas=3, sync=SyncMode.OS, failover=True
    ) as cluster:
        async with ContinuousAppender(cluster) as appending:
            await appending.more(50)
            unit = cluster.process("storage", 2)
            await unit.kill()
            disk = FileDisk(unit.program.data)
            before = read_identity(disk)
            assert before.boot_id
            assert not before.clean
            write_identity(disk, replace(before, boot_id="an earlier boot"))
            disk.close()
            unit = await cluster.restart(unit)
            assert "serves nothing until the cluster has dropped it" in unit.output()
            await until(
                lambda: "ready" in unit.output().partition("new incarnation")[2], seconds=HEALTHY_S
            )
            health = await _healthy(cluster)
            await appending.more(20)
        assert health.best.layout.unit(UnitId(2)).incarnation != before.incarnation
        assert {len(chain) for s in health.best.layout.segments for chain in s.chains} == {3}
        assert unit.status is None, "it goes on in place"
        assert await contents(cluster) == appending.acknowledged


def test_dev_reports_a_folder_that_no_unit_may_serve(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    with dev(folder, *free_shape(), "--sync", "os") as running:
        wait_until_gone([_killed(pid) for pid in running.pids])
    disk = FileDisk(folder / "storage-1")
    write_identity(disk, replace(read_identity(disk), boot_id="an earlier boot"))
    disk.close()
    result = corfu("dev", "--data", str(folder))
    assert result.returncode == 5
    assert "--sync os" in complaint(result)


def _killed(pid: int) -> int:
    os.kill(pid, signal.SIGKILL)
    return pid


def test_dev_and_a_client_shut_down_cleanly_under_load(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    with dev(folder, *free_shape()) as running:
        with subprocess.Popen(
            command("append"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=environment(running.cluster),
        ) as client:
            assert client.stdin is not None
            assert client.stderr is not None
            for number in range(5000):
                client.stdin.write(b"%d\n" % number)
            client.stdin.flush()
            eventually(lambda: int(output_of(running, "tail")))
            client.send_signal(signal.SIGTERM)
            assert client.wait(DEADLINE_S) == 143
            (line,) = client.stderr.read().decode().splitlines()
        pattern = r"interrupted; ([0-9,]+) (?:record is|records are) certainly in the log"
        certain = re.match(pattern, line)
        assert certain is not None, line
        assert running.stop(signal.SIGTERM) == 0
    require_no_traceback(folder)
    with dev(folder) as again:
        found = corfu("read", cluster=again.cluster).stdout.split()
    assert len(found) >= int(certain[1].replace(",", ""))
    assert found == [b"%d" % number for number in range(len(found))]

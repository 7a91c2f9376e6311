"""The leader and each unit of a chain are paused with SIGSTOP for some seconds, then resumed."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.tools.cli.local.processes import Process
from tests.integration.bad_cases.clients import Clients, judge
from tests.integration.redundancy import leader_process, status_of
from tests.integration.running import local_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more]

UNITS = {"head": 1, "middle": 2, "tail": 3}


async def _process(cluster: LocalCluster, role: str) -> Process:
    if role == "leader":
        return await leader_process(cluster)
    return cluster.process("storage", UNITS[role])


@pytest.mark.parametrize(
    ("role", "stopped_s"),
    [("leader", 4.0), ("head", 2.0), ("tail", 10.0), ("middle", 3.0)],
)
async def test_paused_and_resumed_process_loses_nothing(
    tmp_path: Path, role: str, stopped_s: float
) -> None:
    async with local_cluster(tmp_path / "log", chains=1, replicas=3, failover=True) as cluster:
        async with Clients(cluster) as clients:
            before = await status_of(cluster)
            process = await _process(cluster, role)
            until = asyncio.get_running_loop().time() + stopped_s
            process.pause()
            try:
                # Appends go on meanwhile, however long it lasts.
                await clients.more()
                await asyncio.sleep(max(0.0, until - asyncio.get_running_loop().time()))
                await clients.more()
            finally:
                process.resume()
            # It has old requests in its socket, and its own old ones to repeat: none does harm.
            await asyncio.sleep(0.5)
            await clients.more(50)
            assert process.status is None, "it goes on in place"
            if role == "leader":
                assert (await status_of(cluster)).ballot > before.ballot, "another was elected"
        await judge(cluster, clients.history)


async def test_unit_paused_for_less_than_the_failure_timeout_stays_in_its_chain(
    tmp_path: Path,
) -> None:
    async with local_cluster(tmp_path / "log", chains=1, replicas=3, failover=True) as cluster:
        async with Clients(cluster) as clients:
            for unit in (1, 2, 3):
                process = cluster.process("storage", unit)
                process.pause()
                await asyncio.sleep(0.4)
                process.resume()
                await clients.more()
        await judge(cluster, clients.history)

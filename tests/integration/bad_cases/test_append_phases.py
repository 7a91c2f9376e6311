"""kill -9 of each role at each phase of an append.

A phase is held open by pausing the process that would take the next step. The killed process is
restarted immediately, so that one cluster serves for all roles.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import corfu
from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.tools.cli.local.processes import Process
from corfu.tools.lab.history.operations import Operation
from corfu.tools.lab.history.options import CheckOptions
from tests.integration.bad_cases.clients import ClientProcess, Clients, judge
from tests.integration.bad_cases.unit_contents import above
from tests.integration.redundancy import leader_process, units_by_place
from tests.integration.running import DEADLINE_S, local_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(400)]

ROLES = ("client", "leader", "tail", "middle", "head")

PHASES = {
    "no token": "leader",
    "token, nothing written": "head",
    "only the head has it": "middle",
    "all but the tail unit have it": "tail",
}
"""Each phase, and who must be stopped for it to last."""

HELD_S = 0.2
"""Two appenders of a client that append every 50 ms are both in the phase by then."""


@contextlib.asynccontextmanager
async def _held(process: Process) -> AsyncIterator[None]:
    process.pause()
    try:
        yield
    finally:
        process.resume()


async def _role(cluster: LocalCluster, units: dict[str, int], role: str) -> Process:
    if role == "leader":
        return await leader_process(cluster)
    return cluster.process("storage", units[role])


async def _open(
    cluster: LocalCluster, units: dict[str, int], log: corfu.Log, clients: Clients, stopped: str
) -> asyncio.Task[corfu.Position | None]:
    """Begin an append that comes as far as the stopped process lets it; return it there."""
    if stopped == "leader":
        appending = asyncio.create_task(clients.append())
        await asyncio.sleep(HELD_S / 2)
        return appending
    # Tokens up to here were granted before or just after the stop: what lies above is new.
    granted = await log.tail(timeout=DEADLINE_S)
    appending = asyncio.create_task(clients.append())
    if stopped == "head":
        async with asyncio.timeout(DEADLINE_S):
            while await log.tail(timeout=DEADLINE_S) <= granted:  # noqa: ASYNC110
                await asyncio.sleep(0.005)
    else:
        await above(
            cluster, units[{"middle": "head", "tail": "middle"}[stopped]], granted, DEADLINE_S
        )
    return appending


@pytest.mark.parametrize("phase", PHASES)
async def test_every_role_killed_in_a_phase_of_an_append(tmp_path: Path, phase: str) -> None:
    stopped = PHASES[phase]
    lost: list[Operation] = []
    async with local_cluster(tmp_path / "log", chains=1, replicas=3, failover=True) as cluster:
        async with corfu.connect(cluster.cluster) as log, Clients(cluster) as clients:
            for role in ROLES:
                units = await units_by_place(cluster)
                client = ClientProcess(cluster, "killed", tmp_path)
                if role == "client":
                    await client.start()
                held = await _role(cluster, units, stopped)
                victim = None if role == "client" else await _role(cluster, units, role)
                async with _held(held):
                    appending = await _open(cluster, units, log, clients, stopped)
                    assert not appending.done() or stopped == "leader", "the phase is open"
                    if victim is None:
                        await asyncio.sleep(HELD_S)
                        await client.kill()
                        lost += client.history()
                    else:
                        await victim.kill()
                if victim is not None:
                    await cluster.restart(victim)
                await clients.more()
                await appending
        # What the killed client did last stands in no history.
        await judge(
            cluster,
            clients.history + lost,
            options=CheckOptions(appends_complete=False, trims_complete=False),
        )


async def test_every_role_killed_before_the_client_reads_the_acknowledgement(
    tmp_path: Path,
) -> None:
    async with local_cluster(tmp_path / "log", chains=1, replicas=3, failover=True) as cluster:
        async with corfu.connect(cluster.cluster) as log:
            client = ClientProcess(cluster, "alone", tmp_path)
            await client.start()
            for role in ROLES[1:]:
                units = await units_by_place(cluster)
                victim = await _role(cluster, units, role)
                async with _held(cluster.process("storage", units["tail"])):
                    granted = await log.tail(timeout=DEADLINE_S)
                    await above(cluster, units["middle"], granted, DEADLINE_S)
                    client.pause()
                # The tail unit's answer is sent, and nobody reads it.
                try:
                    await above(cluster, units["tail"], granted, DEADLINE_S)
                    await victim.kill()
                    await cluster.restart(victim)
                finally:
                    client.resume()
                await client.more(5)
            await client.end()
        await judge(cluster, client.history())

"""kill -9 of each role at each phase of a seal and of a reconfiguration.

Killing the leader starts a new epoch. A phase is held open by dropping the message that it waits
for, and the drop counter shows when it is reached. Then a role is killed and the network is healed.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from pathlib import Path

import pytest

from corfu.cluster.addresses import parse_addresses
from corfu.messages import (
    Accepted,
    Fill,
    HashedAccept,
    Install,
    Installed,
    Message,
    Prepare,
    ReplicaRole,
    Seal,
    Sealed,
)
from corfu.tools.cli.common.connections import ask_replicas
from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.tools.cli.local.processes import Process
from corfu.tools.lab.history.options import CheckOptions
from tests.integration.bad_cases.clients import ClientProcess, Clients, judge
from tests.integration.bad_cases.network import Cut, OwnNetwork
from tests.integration.redundancy import leader_process, units_by_place
from tests.integration.running import DEADLINE_S, local_cluster
from tests.size import sized

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(400)]

OPENS_S = 15.0
"""By then a phase is open, or the new epoch went by without it."""

TRIES = 3

ROLES = ("client", "leader", "tail", "head", "middle")


@dataclass(frozen=True, slots=True)
class Phase:
    """What is dropped so that a phase lasts: a message, from whom, to whom."""

    message: type[Message]
    source: str
    target: str


PHASES = {
    "promises asked": Phase(Prepare, "followers", "replicas"),
    "intent proposed": Phase(HashedAccept, "followers", "replicas"),
    "intent accepted": Phase(Accepted, "followers", "replicas"),
    "two of three sealed": Phase(Seal, "followers", "middle"),
    "all sealed": Phase(Sealed, "middle", "followers"),
    "two of three installed": Phase(Install, "followers", "middle"),
    "all installed": Phase(Installed, "middle", "followers"),
    "active, not closed": Phase(Fill, "followers", "head"),
}


def _ports(
    cluster: LocalCluster, units: dict[str, int], name: str, leader: Process
) -> Iterable[int]:
    replicas = {address.port for address in cluster.shape.sequencer_addresses().values()}
    if name == "replicas":
        return replicas
    if name == "followers":
        # Who leads now must not be held up: not its messages are to be seen.
        return replicas - {leader.program.address.port}
    return (cluster.process("storage", units[name]).program.address.port,)


async def _next_leader(cluster: LocalCluster) -> Process:
    """Return who is about to lead: not all phases have one that says that it does."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            answers = await ask_replicas(parse_addresses(cluster.cluster), 0.2)
            for role in (ReplicaRole.LEADS, ReplicaRole.ELECTING):
                for answer in answers:
                    if answer.role is role:
                        return cluster.process("sequencer", answer.replica)
            await asyncio.sleep(0.02)


async def _opens(cut: Cut) -> bool:
    """Wait until something was dropped; False if nothing is in time."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(OPENS_S):
            while cut.dropped == 0:  # noqa: ASYNC110 - nft sets no event
                await asyncio.sleep(0.02)
            return True
    return False


@contextlib.asynccontextmanager
async def _held(
    cluster: LocalCluster, units: dict[str, int], network: OwnNetwork, phase: Phase
) -> AsyncIterator[list[Process]]:
    """Kill the leader, and have the next one in `phase` for as long as the block lasts.

    Gives a list for what is killed meanwhile: it is started again, too, and all at once, for a
    unit that is away for a second is left out of the layout.
    """
    for _ in range(TRIES):
        leader = await leader_process(cluster)
        await leader.kill()
        # The election takes far longer than this.
        cut = network.cut(
            sources=_ports(cluster, units, phase.source, leader),
            targets=_ports(cluster, units, phase.target, leader),
            message=phase.message,
        )
        if await _opens(cut):
            break
        # A message that comes second in its datagram gets through: nft sees the first one only.
        cut.heal()
        await cluster.restart(leader)
    else:
        pytest.fail(f"nothing was dropped in {TRIES} new epochs: {phase}")
    killed = [leader]
    yield killed
    cut.heal()
    await asyncio.gather(*(cluster.restart(process) for process in killed))


async def _victim(cluster: LocalCluster, units: dict[str, int], role: str) -> Process:
    if role == "leader":
        return await _next_leader(cluster)
    return cluster.process("storage", units[role])


def _roles_of(phase: str) -> tuple[str, ...]:
    """A small run kills two roles in each phase, and each role in at least three phases."""
    first = 2 * list(PHASES).index(phase)
    return tuple(ROLES[(first + n) % len(ROLES)] for n in range(sized(2, 5, 5)))


# The simulator kills every process between any two datagrams.
@pytest.mark.parametrize("name", PHASES)
async def test_every_role_killed_in_a_phase_of_a_new_epoch(
    tmp_path: Path, network: OwnNetwork, name: str
) -> None:
    async with local_cluster(tmp_path / "log", chains=1, replicas=3, failover=True) as cluster:
        client = ClientProcess(cluster, "killed", tmp_path)
        async with Clients(cluster) as clients:
            for role in _roles_of(name):
                units = await units_by_place(cluster)
                if role == "client":
                    await client.start()
                    async with _held(cluster, units, network, PHASES[name]):
                        await client.kill()
                else:
                    async with _held(cluster, units, network, PHASES[name]) as killed:
                        victim = await _victim(cluster, units, role)
                        await victim.kill()
                        killed.append(victim)
                await clients.more()
        # What the killed client did last stands in no history.
        await judge(
            cluster,
            clients.history + client.history(),
            options=CheckOptions(appends_complete=False, trims_complete=False),
        )

"""Partial network partitions: two concurrent leaders, and disconnected chain neighbours."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from pathlib import Path

import pytest

from corfu.messages import Heartbeat, StatusIs
from corfu.tools.cli.local.local_cluster import LocalCluster
from tests.integration.bad_cases.clients import Clients, judge
from tests.integration.bad_cases.network import Cut, OwnNetwork
from tests.integration.redundancy import status_of, whole
from tests.integration.running import local_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more]

CUT_S = 3.0
"""Longer than all timeouts of an election and of a unit that is left out."""


def _leader_cuts(cluster: LocalCluster, network: OwnNetwork, leader: int, case: str) -> list[Cut]:
    shape = cluster.shape
    own = {shape.sequencer_addresses()[leader].port}
    others = {address.port for address in shape.sequencer_addresses().values()} - own
    units = {address.port for address in shape.unit_addresses().values()}
    if case == "it hears no replica":
        return [network.cut(sources=others, targets=own)]
    if case == "no replica hears it":
        return [network.cut(sources=own, targets=others)]
    assert case == "it hears no answer and goes on"
    # Its orders and votes get everywhere, as late ones would; only the others must believe it
    # dead, or they would not elect another.
    return [
        network.cut(sources=others | units, targets=own),
        network.cut(sources=own, targets=others, message=Heartbeat),
    ]


# The simulator's `one_way` cuts are the first two; the last one picks out messages, by nft.
@pytest.mark.parametrize(
    "case", ["it hears no replica", "no replica hears it", "it hears no answer and goes on"]
)
async def test_two_leaders_by_a_one_way_partition_do_no_harm(
    tmp_path: Path, network: OwnNetwork, case: str
) -> None:
    async with local_cluster(tmp_path / "log", chains=1, replicas=3, failover=True) as cluster:
        async with Clients(cluster) as clients:
            before = await status_of(cluster)
            cuts = _leader_cuts(cluster, network, before.replica, case)
            await asyncio.sleep(CUT_S)
            await clients.more()
            after = await status_of(cluster, lambda status: status.replica != before.replica)
            assert after.ballot > before.ballot
            assert after.layout.epoch > before.layout.epoch
            assert all(cut.dropped for cut in cuts)
            for cut in cuts:
                cut.heal()
            await clients.more(50)
        await judge(cluster, clients.history)


def _links(status: StatusIs) -> set[tuple[int, int]]:
    (chain,) = status.layout.open_segment.chains
    return set(pairwise(chain))


@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 3)])
async def test_partition_between_chain_neighbours_removes_one_of_them(
    tmp_path: Path, network: OwnNetwork, before: int, after: int
) -> None:
    async with local_cluster(tmp_path / "log", chains=1, replicas=3, failover=True) as cluster:
        async with Clients(cluster) as clients:
            addresses = cluster.shape.unit_addresses()
            one, other = {addresses[before].port}, {addresses[after].port}
            cuts = [
                network.cut(sources=one, targets=other),
                network.cut(sources=other, targets=one),
            ]
            # Both units still answer the replicas, and fan-out appends succeed without this link.
            # The removed unit may have rejoined at the end of the chain by the next poll.
            await status_of(cluster, lambda status: (before, after) not in _links(status))
            await clients.more()
            # What does not get there is not answered either.
            assert cuts[0].dropped
            for cut in cuts:
                cut.heal()
            await whole(cluster)
            await clients.more()
        await judge(cluster, clients.history)

"""A client learns immediately when another cluster is at one of its cluster's addresses."""

from __future__ import annotations

import asyncio

import pytest

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, UsageError
from corfu.link.foreign_clusters import REJECTION_INTERVAL_S
from corfu.messages import GetTail, Message
from corfu.ports import OtherClusterError
from corfu.types import Address, ClusterId
from tests.unit.corfu.client_world import DROP, REPLICAS, Drop, FakeCluster, run
from tests.unit.corfu.link_world import CLUSTER, A, B, C, World

OTHER = ClusterId(b"strange!")


def test_server_refuses_another_cluster_and_both_sides_learn_the_ids() -> None:
    world = World(1)
    a, b = world.host(A, cluster=OTHER), world.host(B)
    ask = GetTail(a.link.new_request(), linearizable=True)
    a.ask(B, ask)
    world.run_for(0.01)
    ((client,), (server,)) = b.link.foreign_peers.take(), a.link.foreign_peers.take()
    assert (client.address, client.cluster, client.new) == (A, OTHER, True)
    assert (server.address, server.cluster, server.request) == (B, CLUSTER, ask.request)
    assert not a.received
    assert not b.received


def test_rejections_are_rate_limited_and_about_as_short_as_the_request() -> None:
    world = World(2)
    a, b = world.host(A, cluster=OTHER), world.host(B)
    sizes: dict[Address, list[int]] = {A: [], B: []}
    world.tap = lambda datagram, sender, to: sizes[sender].append(len(datagram))
    for _ in range(50):
        a.send(B, GetTail(a.link.new_request(), linearizable=True))
    world.run_for(REJECTION_INTERVAL_S / 2)
    assert len(sizes[B]) == 1
    assert sizes[B][0] <= min(sizes[A]) + 4
    assert len(b.link.foreign_peers.take()) == 1, "reported only once"


def taken_over(*replicas: Address) -> FakeCluster:
    """Return a fake cluster in which another cluster answers at the given replica addresses."""
    cluster = FakeCluster()

    async def script(to: Address, message: Message) -> None:
        if to in replicas and cluster.tail:
            raise OtherClusterError(to, OTHER)

    cluster.script = script
    return cluster


def test_client_of_a_replaced_cluster_fails_immediately() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def follow() -> None:
            async for _ in log.follow():
                pass

        following = asyncio.get_running_loop().create_task(follow())
        await log.append(b"x")
        began = cluster.now()
        with pytest.raises(AppendError, match=OTHER.hex()):
            await log.append(b"y")
        with pytest.raises(UsageError, match=OTHER.hex()):
            await log.tail()
        with pytest.raises(UsageError, match=OTHER.hex()):
            await following
        assert cluster.now() - began < 1

    run(test, taken_over(*REPLICAS))


def test_client_continues_while_most_replicas_belong_to_its_cluster() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        for _ in range(3):
            await log.append(b"x", timeout=5)

    run(test, taken_over(REPLICAS[0]))


def test_addresses_of_two_clusters_are_refused_when_the_log_is_opened() -> None:
    cluster = FakeCluster()

    async def script(to: Address, message: Message) -> Drop | None:
        if to != C:
            return None
        if all(asked == C for asked, _ in cluster.asked):
            return DROP
        raise OtherClusterError(to, OTHER)

    cluster.script = script
    with pytest.raises(UsageError, match=f"one cluster, but {C} belongs to {OTHER.hex()}"):
        run(_open_only, cluster, sequencers=(REPLICAS[0], C))


async def _open_only(cluster: FakeCluster, log: LogClient) -> None:
    """Only open the log."""

"""Stream ids are assigned once and survive replica failures and lag."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace

import pytest
from msgspec import structs

from corfu.admin.goal_client import set_goal
from corfu.cluster.goals import Goal, GoalKind
from corfu.errors import (
    LimitError,
    UnavailableError,
    UnknownStreamError,
    UsageError,
)
from corfu.messages import STREAMS_MAX, FindStreams
from corfu.sequencer.state.directory import Kind
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from corfu.types import GoalId
from tests.sim.cluster import OPTIONS, ClusterScenario, cluster_test
from tests.size import sized

pytestmark = pytest.mark.sized


@pytest.mark.parametrize("replicas", [1, 3])
def test_stream_that_many_create_at_once_has_one_id(replicas):
    async def test_body(world):
        clients = [await world.directory() for _ in range(3)]
        calls = [
            each.stream_ids(["a", "b", "a"], world.within(), create=True) for each in clients * 50
        ]
        assert set(await asyncio.gather(*calls)) == {(1, 2, 1)}
        assert await (await world.directory()).streams(world.within()) == {"a": 1, "b": 2}

    ClusterScenario(replicas=replicas).play(test_body)


@cluster_test()
async def test_unknown_stream_error_suggests_the_nearest_name_and_creates_nothing(world):
    writer, reader = await world.directory(), await world.directory()
    with pytest.raises(UnknownStreamError, match="corfu stream create clicks"):
        await reader.stream_ids(["clicks"], world.within(), create=False)
    bad = FindStreams(writer._cluster.endpoint.new_request(), ("a b",), True)
    with pytest.raises(UsageError, match="cannot be named 'a b'"):
        await writer.ask(bad, world.within(), "create")
    assert not world.agreed().last_id
    await writer.stream_ids(["orders", "clicks"], world.within(), create=True)
    with pytest.raises(UnknownStreamError, match="did you mean 'clicks'"):
        await reader.stream_ids(["orders", "CLIKS"], world.within(), create=False)


@pytest.mark.rule("state-travels-with-directory")
@pytest.mark.more
def test_full_directory_refuses_more_and_reaches_a_lagging_replica_despite_loss():
    names = [f"{n:0150}" for n in range(STREAMS_MAX)]

    async def test_body(world):
        client, away = await world.directory(), world.follower
        await client.stream_ids(names[:1], world.within(), create=True)
        away.kill()
        ids = await client.stream_ids(names, world.within(), create=True)
        with pytest.raises(LimitError, match="at most 10,000 streams"):
            await client.stream_ids(["more"], world.within(), create=True)
        listed = await (await world.directory()).streams(world.within())
        assert listed == dict(zip(names, ids, strict=True))
        world.network.settings = replace(RELIABLE_NETWORK, loss=0.02)
        away.start()
        await asyncio.sleep(10)
        assert len(world.agreed().entries(Kind.STREAM)) == STREAMS_MAX

    ClusterScenario(replica_journal_bytes=1 << 20, datagram_bytes_max=1200).play(test_body)


@pytest.mark.rule("state-travels-with-directory")
@pytest.mark.parametrize("seed", range(sized(2, 6, 200)))
def test_ids_outlast_power_cuts_lagging_and_the_replacement_of_a_replica(seed):
    rng = random.Random(seed)

    async def test_body(world):
        client = await world.directory()

        async def create(count):
            for _ in range(count):
                await client.stream_ids([f"s{len(client.known)}"], world.within(60), create=True)

        await create(1)
        for _ in range(4):
            creating = asyncio.ensure_future(create(rng.choice((2, 15))))
            await asyncio.sleep(rng.uniform(0, 0.06))
            away = rng.sample(world.replicas, rng.choice((1, 1, 3)))
            for host in away:
                host.cut_power()
            await asyncio.wait([creating], timeout=2)
            for host in away:
                host.start()
            await creating
        await asyncio.sleep(2)
        new = world.join_replica(world.leader.process.core)
        await create(12)
        goal = Goal(GoalId(world.entropy(16)), GoalKind.REPLACE_REPLICA, (), new, 1)
        assert (await set_goal(client._cluster, goal, 8.0)).accepted
        await asyncio.sleep(6)
        world.promote()
        assert [host.name for host in world.replicas] == ["replica2", "replica3", "replica4"]
        directory = world.agreed()
        assert {name: directory.stream_id(name) for name in client.known} == client.known
        assert list(client.known.values()) == list(range(1, len(client.known) + 1))

    sequencer = structs.replace(OPTIONS.sequencer, catchup_bytes_max=300)
    ClusterScenario(seed, sequencer=sequencer).play(test_body)


@pytest.mark.rule("votes-fit-a-promise")
@pytest.mark.more
@cluster_test(replica_journal_bytes=1 << 20, snapshot_slots=1000)
async def test_replica_that_has_missed_megabytes_of_commands_can_be_elected(world):
    client, away = await world.directory(), world.follower
    await client.stream_ids(["a"], world.within(), create=True)
    await asyncio.sleep(1)
    away.kill()
    await client.stream_ids([f"{n:0249}" for n in range(6000)], world.within(), create=True)
    world.leader.kill()
    away.start()
    away.process.core.paxos._election.take_over(world.loop.time())
    away.process.core.paxos_changed()
    assert await client.stream_ids(["b"], world.within(), create=True) == (6002,)
    assert world.leader is away


def test_a_thousand_requests_to_a_silent_leader_end_as_unavailable():
    async def test_body(scenario):
        directory = await scenario.directory()
        await directory.stream_ids(["s"], scenario.within(), create=True)
        scenario.leader.pause()
        asked = (directory.streams(scenario.within(2)) for _ in range(1100))
        ends = await asyncio.gather(*asked, return_exceptions=True)
        assert set(map(type, ends)) == {UnavailableError}

    ClusterScenario(replicas=1).play(test_body)

"""Sequencer support for gateways: enabling it, topic shapes, cells and gateway membership."""

from __future__ import annotations

import asyncio
import random

import pytest

from corfu.admin.goal_client import set_goal
from corfu.client.directory.client import SHAPES_EVERY_S
from corfu.cluster.goals import Goal, GoalKind
from corfu.errors import LimitError, UsageError
from corfu.gateway.core.membership import _DRAIN_S, GatewayMembership, live_gateways
from corfu.messages import (
    CELL_BYTES_MAX,
    CELLS_MAX,
    COMMANDS_STREAM,
    GATEWAYS_GROUP,
    GROUP_SLOTS,
    STREAMS_MAX,
    Cell,
    GetShapes,
    GroupHeartbeat,
    GroupRefused,
    KeyHash,
    ListGroups,
    RemoveGroup,
    Retention,
    Shape,
)
from corfu.messages.overloads import LookUpShapes, first_heartbeat_number
from corfu.refusals import RetentionSetError
from corfu.sequencer.state.groups import find_group
from tests.sim.cluster import ClusterScenario, cluster_test, report_version
from tests.size import sized

pytestmark = pytest.mark.sized


def shape(partitions, revision=0, *, compacted=False):
    return Shape(partitions, KeyHash.MURMUR2, compacted, revision)


async def opened(world):
    client = await world.directory()
    await client.open_gateways(world.within())
    return client


@cluster_test()
async def test_first_gateway_and_later_ones_need_only_a_majority(world):
    client, away = await world.directory(), world.follower
    away.kill()
    with pytest.raises(UsageError, match="cannot be named"):
        await client.stream_ids(["kafka:pending"], world.within(), create=True)
    assert not await client.has_gateways(world.within())
    await opened(world)
    away.start()
    world.leader.kill()
    await opened(world)
    assert await client.has_gateways(world.within())


@pytest.mark.rule("old-versions-stay-out")
@cluster_test()
async def test_old_replica_cannot_join_a_cluster_with_gateways(world):
    client, before = await opened(world), list(world.hosts)
    new = world.join_replica(world.leader.process.core)
    await asyncio.sleep(1)
    report_version(next(host for host in world.hosts if host not in before), 2)
    goal = Goal(world.entropy(16), GoalKind.REPLACE_REPLICA, (), new, 1)
    assert "has version 2, and needs 12" in (await set_goal(client._cluster, goal, 8.0)).reason


@cluster_test(replicas=1)
async def test_client_of_a_cluster_without_gateways_never_asks_for_shapes(world):
    client, asked = await world.directory(), []
    for host in world.replicas:
        for kind in (GetShapes, LookUpShapes):
            host.process.core._handlers[kind] = lambda *request: asked.append(request)
    await client.stream_ids(["a"], world.within(), create=True)
    assert await (await world.directory()).streams(world.within()) == {"a": 1}
    await asyncio.sleep(SHAPES_EVERY_S + 1)
    assert not asked


@cluster_test(replicas=1)
async def test_streams_and_group_of_gateways_are_out_of_users_reach(world):
    client, log = await opened(world), await world.log()
    await client.stream_ids(["kafka:pending", "a"], world.within(), create=True)
    assert list(await log.directory.streams(world.within())) == ["a"]
    with pytest.raises(UsageError, match="cannot be named"):
        log.stream(COMMANDS_STREAM)
    request, (group, _) = log.endpoint.new_request, find_group(world.agreed(), GATEWAYS_GROUP)
    assert not (await log.directory.ask(ListGroups(request(), ""), world.within(), "")).groups
    for message in (
        RemoveGroup(request(), GATEWAYS_GROUP, group),
        GroupHeartbeat(
            request(), "mine", group, 7, first_heartbeat_number(0), "", (), (), (), False
        ),
    ):
        assert isinstance(await log.directory.ask(message, world.within(), ""), GroupRefused)


@pytest.mark.rule("members-know-purges")
@cluster_test(replicas=1)
async def test_gateway_without_bit_43_may_only_report_a_standby(world):
    client, log = await opened(world), await world.log()
    group, _ = find_group(world.agreed(), GATEWAYS_GROUP)

    async def send(leaving):
        fields = GATEWAYS_GROUP, group, 7, 1, " state=standby", (), (), (), leaving
        message = GroupHeartbeat(log.endpoint.new_request(), *fields)
        return await client.ask(message, world.within(), "")

    assert "upgrade corfu-log" in (await send(leaving=False)).detail
    assert (await send(leaving=True)).ranges == ()


@cluster_test()
async def test_shapes_are_returned_with_ids_and_follow_a_recreated_topic(world):
    gateway, writer, lister = (
        await opened(world),
        await world.directory(),
        await world.directory(),
    )
    shapes = {f"t{n}": shape(n, 5) for n in range(1, 250)}
    began = world.loop.time()
    await asyncio.gather(
        *(gateway.shape_streams({name: shapes[name]}, world.within()) for name in list(shapes)[:60])
    )
    await gateway.shape_streams(shapes, world.within())
    assert world.loop.time() - began < 2
    await writer.stream_ids(["t7", "native"], world.within(), create=True)
    await lister.streams(world.within())
    assert (writer.shapes, lister.shapes) == ({"t7": shape(7, 5)}, shapes)
    await gateway.shape_streams({"t7": shape(3, 9), "native": shape(2, 9)}, world.within())
    await lister.shape_streams({"t7": shape(7, 5)}, world.within())
    assert lister.shapes["t7"] == shape(3, 9)
    await asyncio.sleep(SHAPES_EVERY_S + 1)
    assert writer.shapes == {"t7": shape(3, 9), "native": shape(2, 9)}
    for bad in ({"a": shape(0)}, {"a": shape(1025)}, {COMMANDS_STREAM: shape(1)}):
        with pytest.raises(UsageError, match=r"1 to 1024 partitions|cannot be named"):
            await gateway.shape_streams(bad, world.within())


@pytest.mark.more
@cluster_test(replicas=1)
async def test_full_directory_opens_to_gateways_and_takes_no_further_topic(world):
    client = await world.directory()
    await client.stream_ids([f"s{n}" for n in range(STREAMS_MAX)], world.within(), create=True)
    await client.open_gateways(world.within())
    await client.stream_ids(["kafka:pending"], world.within(), create=True)
    with pytest.raises(LimitError):
        await client.shape_streams({"s1": shape(3), "more": shape(2)}, world.within())
    await client.shape_streams({"s2": shape(2)}, world.within())
    await client.refresh_shapes(world.within())
    assert client.shapes == {"s2": shape(2)}


@pytest.mark.rule("compacted-or-retention")
@cluster_test(replicas=1)
async def test_directory_makes_compacted_topics_and_retention_mutually_exclusive(world):
    client = await opened(world)
    await client.shape_streams({"configs": shape(1, compacted=True)}, world.within())
    with pytest.raises(UsageError, match=r"compacted Kafka topics \(configs\)"):
        await client.set_retention(60, 0, world.within())
    with pytest.raises(UsageError, match="compacted"):
        await client.retention(world.within(), Retention(0, 0, 1 << 30))
    await client.shape_streams({"configs": shape(1, 1)}, world.within())
    await client.set_retention(60, 0, world.within())
    with pytest.raises(RetentionSetError):
        await client.shape_streams({"other": shape(1, compacted=True)}, world.within())
    assert list(await client.streams(world.within())) == ["configs"]


@cluster_test(replicas=1)
async def test_cells_only_rise_are_bounded_and_outlive_all_replicas(world):
    client, first = await opened(world), Cell("floor", 5, b"a")
    for cell in (first, Cell("floor", 5, b"b"), Cell("floor", 4, b"c")):
        assert await client.raise_cell(cell, world.within()) == first
    for number in range(1, CELLS_MAX):
        await client.raise_cell(Cell(f"c{number}", 0, bytes(CELL_BYTES_MAX)), world.within())
    for bad in (Cell("more", 1, b""), Cell("floor", 9, bytes(CELL_BYTES_MAX + 1))):
        with pytest.raises(UsageError, match="at most"):
            await client.raise_cell(bad, world.within())
    await client.raise_cell(Cell("floor", 6, b"d"), world.within())
    for host in world.replicas:
        host.kill()
        host.start()
    assert (await client.cells(world.within()))["floor"] == Cell("floor", 6, b"d")


class Bench:
    """Gateway memberships, with a check that no two ever lead or drain the same slot."""

    def __init__(self, world):
        self.world, self.tasks, self.highest, self.draining = world, {}, {}, set()
        self.drain_s = 0.05

    async def join(self):
        def changed(gained, _lost):
            for slot, fence in gained.items():
                assert fence > self.highest.get(slot, 0)
                assert slot not in self.draining
                assert all(
                    other.fence(slot) is None for other in self.tasks if other is not membership
                )
            self.highest |= gained

        async def drain(slots):
            self.draining |= slots
            try:
                await asyncio.sleep(self.drain_s)
            finally:
                self.draining -= slots

        number = len(self.tasks) + 1
        membership = GatewayMembership(await self.world.log(), number, f"g{number}", changed, drain)
        self.tasks[membership] = asyncio.create_task(membership.run())
        return membership

    def counts(self, *memberships):
        assert not [
            t.exception()
            for t in self.tasks.values()
            if t.done() and not t.cancelled() and t.exception()
        ]
        return [sum(s.fence(slot) is not None for slot in range(GROUP_SLOTS)) for s in memberships]


@cluster_test()
async def test_slots_of_a_gateway_move_at_once_when_it_leaves_and_in_three_seconds_when_it_dies(
    world,
):
    await opened(world)
    bench = Bench(world)
    first, second, third = [await bench.join() for _ in range(3)]
    await asyncio.sleep(0.5)
    assert sorted(bench.counts(first, second, third)) == [341, 341, 342]
    first.leave()
    await asyncio.wait_for(bench.tasks[first], 0.3)
    await asyncio.sleep(0.1)
    assert sum(bench.counts(second, third)) == GROUP_SLOTS
    bench.tasks[second].cancel()
    await asyncio.sleep(3.4)
    assert bench.counts(second, third) == [0, GROUP_SLOTS]
    assert [each.label for each in await live_gateways(await world.log(), world.within())] == ["g3"]
    fences = dict(third.fences)
    world.leader.kill()
    await asyncio.sleep(5)
    assert (third.fences, bench.counts(third)) == (fences, [GROUP_SLOTS])
    bench.drain_s = 60
    third.leave()
    await asyncio.wait_for(bench.tasks[third], _DRAIN_S + 0.5)


@pytest.mark.rule("lease-ends-first")
@pytest.mark.parametrize("seed", range(sized(1, 5, 200)))
def test_each_slot_has_one_gateway_while_gateways_and_leaders_come_and_go(seed):
    async def test_body(world):
        await opened(world)
        bench, rng = Bench(world), random.Random(seed)
        living = [await bench.join()]
        for _ in range(15):
            await asyncio.sleep(rng.choice((0, 0.01, 0.1, 1)))
            match rng.randrange(5) if len(living) > 1 else None:
                case 0:
                    living.pop(rng.randrange(len(living))).leave()
                case 1:
                    bench.tasks[living.pop(rng.randrange(len(living)))].cancel()
                case 2:
                    (leader := world.leader).kill()
                    leader.start()
                case _:
                    living.append(await bench.join())
        await asyncio.sleep(7)
        counts = bench.counts(*living)
        assert all(counts)
        assert sum(counts) == GROUP_SLOTS

    ClusterScenario(seed).play(test_body)

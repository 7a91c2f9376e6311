"""A cluster whose replicas are added and removed."""

import asyncio
import contextlib

from corfu.admin.goal_client import set_goal, watch
from corfu.cluster.goals import Goal, GoalKind, GoalStatus
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from tests.sim.cluster import ClusterScenario
from tests.sim.harness import as_test


class Scenario(ClusterScenario):
    """A cluster whose servers and clients only ever get the first replica's address."""

    @property
    def sequencers(self):
        return tuple(self.host_at)[:1]

    async def prepare(self):
        self.tool = self.admin()[0]
        await self.tool.open(20)
        await asyncio.sleep(1)

    def replica(self, id_):
        return next(host for host in self.host_at.values() if host.name == f"replica{id_}")

    @property
    def members(self):
        self.promote()
        return [each.id for each in self.leader.process.core.state.active.replicas]

    @property
    def leader_id(self):
        return self.leader.process.core.identity.replica

    def addition(self, replaced=0):
        kind = GoalKind.REPLACE_REPLICA if replaced else GoalKind.ADD_REPLICA
        new = self.join_replica(self.leader.process.core)
        return Goal(self.entropy(16), kind, (), new, replaced)

    def removal(self, id_):
        return Goal(self.entropy(16), GoalKind.REMOVE_REPLICA, (), None, id_)

    async def submit(self, *goals, **options):
        for goal in goals:
            reply = await set_goal(self.tool, goal, 10, **options)
            assert reply.accepted, reply.reason
        return reply

    async def refusal(self, goal):
        return (await set_goal(self.tool, goal, 10, dry_run=True)).reason

    async def outcome(self, goal):
        async with asyncio.timeout(60):
            record = await watch(self.tool, goal.id, lambda _: self.promote(), 20)
        return record.status

    async def reach(self, *goals):
        await self.submit(*goals)
        for goal in goals:
            assert await self.outcome(goal) is GoalStatus.DONE

    @contextlib.asynccontextmanager
    async def appending(self):
        log = await self.log()
        pauses = []
        ends = asyncio.Event()

        async def append():
            while not ends.is_set():
                began = self.loop.time()
                await log.append(b"x", timeout=20)
                pauses.append(self.loop.time() - began)
                await asyncio.sleep(0.1)

        task = asyncio.create_task(append())
        yield
        await asyncio.sleep(2)
        ends.set()
        await task
        assert max(pauses) < 0.6


def scenario_test(**options):
    def run(body):
        async def prepared(world):
            await world.prepare()
            await body(world)

        defaults = {"network": RELIABLE_NETWORK, "snapshot_slots": 1000}
        Scenario(**defaults | options).play(prepared)

    return as_test(run)

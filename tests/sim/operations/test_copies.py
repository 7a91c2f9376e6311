"""Changes of the number of copies and of `min_replicas`, and the placement of spares."""

import asyncio
import random

import pytest

from corfu.admin.goal_client import newest_status, set_goal, watch
from corfu.cluster.goals import Goal, GoalKind, GoalStatus
from corfu.cluster.placement import UnitLocation
from corfu.errors import UnavailableError
from corfu.sequencer.leader.replication_factor import CopiesDriver
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.cli.cluster.copies import default_min_copies, previous_values
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.lab.sim.fault.bit_rot import BitRot
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from tests.sim.cluster import ClusterScenario
from tests.sim.harness import as_test

pytestmark = pytest.mark.more


class Copies(ClusterScenario):
    """A cluster with some records. `machines` has one letter for each unit."""

    def __init__(self, machines="", **options):
        super().__init__(**{"network": RELIABLE_NETWORK, "change_gap_s": 0.2, **options})
        self.locations = {id_: UnitLocation(name) for id_, name in enumerate(machines, 1)}
        self.records = []

    async def prepare(self):
        self.writer = await self.log()
        self.tool = self.writer.directory._cluster
        for _ in range(10):
            await self.append()
        await asyncio.sleep(2)

    async def append(self, within_s=2):
        self.records.append(b"%d" % len(self.records) * 200)
        await self.writer.append(self.records[-1], timeout=within_s)

    @property
    def state(self):
        return self.leader.process.core.state

    @property
    def segments(self):
        return [segment.chains for segment in self.state.active.segments]

    async def request(self, *values, **options):
        goal = Goal(self.entropy(16), GoalKind.SET_COPIES, (), parameters=values)
        return await set_goal(self.tool, goal, 8.0, **options)

    async def change(self, *values):
        """Make a change under load, and check the values and all records afterwards."""
        reply = await self.request(*values)
        assert reply.accepted, reply.reason
        done = asyncio.ensure_future(watch(self.tool, reply.record.goal.id, lambda _: None, 20))
        async with asyncio.timeout(30):
            while not done.done():
                await self.append()
                await asyncio.sleep(0.1)
        assert done.result().status is GoalStatus.DONE
        assert (self.state.wanted_replicas, self.state.active.min_replicas) == values
        assert [record.data async for record in (await self.log()).scan()] == self.records
        return reply


def copies_test(**options):
    def run(body):
        async def whole(world):
            await world.prepare()
            await body(world)

        Copies(**options).play(whole)

    return as_test(run)


@copies_test(spares=2, replicas=1)
async def test_copies_from_one_unit_to_three_and_back_keep_all_records(world):
    assert "start 1 more spare" in (await world.request(4, 2)).reason
    assert (await world.request(3, 2, dry_run=True)).steps
    assert world.state.wanted_replicas == 1
    await world.change(3, 2)
    assert world.segments == [((1, 2, 3),)]
    assert (await world.request(3, 2)).record.status is GoalStatus.DONE
    await world.change(3, 3)
    await world.change(1, 1)
    await asyncio.sleep(3)
    assert sorted(unit.id for unit in world.state.registered) == [2, 3]
    await world.change(3, 2)


@copies_test(units_per_chain=3, replicas=1)
async def test_more_copies_wait_for_the_units_that_fewer_copies_have_released(world):
    await world.change(1, 1)
    assert not world.state.registered
    await world.change(3, 2)


@copies_test(units_per_chain=2, replicas=1)
async def test_more_copies_ask_for_a_spare_if_the_released_unit_has_stopped(world):
    await world.change(1, 1)
    world.units[1].kill()
    with pytest.raises(UnavailableError, match="unit 2 is about to become a spare"):
        await world.request(2, 2)
    assert "start 1 more spare" in (await world.request(2, 2)).reason


@pytest.mark.parametrize("values", [(3, 3), (1, 1)])
@copies_test(chains=2, units_per_chain=2, spares=2)
async def test_change_continues_after_a_failover(world, values):
    first = await world.request(*values)
    world.leader.kill()
    assert (await world.change(*values)).record.goal.id == first.record.goal.id
    assert [list(map(len, chains)) for chains in world.segments] == [[values[0]] * 2]


@pytest.mark.rule("scrubbed-before-fewer")
@copies_test(units_per_chain=2, replicas=1)
async def test_fewer_copies_first_repair_damage_that_nobody_has_noticed(world):
    # Entries in memory would hide the damage.
    world.units[0].kill()
    world.units[0].start()
    await asyncio.sleep(3)
    rot = BitRot(world)
    assert rot.flip(world.units[world.segments[0][0][0] - 1], random.Random(2))
    await world.change(1, 1)
    assert not rot.unrepaired()
    assert not world.state.lost


@copies_test(units_per_chain=2, replicas=1)
async def test_replaced_change_ends_after_its_request_has_arrived_again(world, monkeypatch):
    fewer = Goal(world.entropy(16), GoalKind.SET_COPIES, (), parameters=(1, 1))
    with monkeypatch.context() as patch:
        patch.setattr(CopiesDriver, "_is_intact", lambda *_: asyncio.sleep(0, result=False))
        assert (await set_goal(world.tool, fewer, 8.0)).accepted
        await asyncio.sleep(2)
        await world.change(2, 1)
        await world.change(2, 2)
    assert (await set_goal(world.tool, fewer, 8.0)).accepted
    await asyncio.sleep(10)
    assert world.state.wanted_replicas == 1


@pytest.mark.rule("minimum-rises-last")
@copies_test(spares=2, replicas=1)
async def test_change_whose_spare_fails_keeps_appends_going_and_can_be_undone(world):
    world.units[2].kill()
    assert (await world.request(3, 3)).accepted
    for _ in range(8):
        await world.append()
        await asyncio.sleep(0.5)
    assert (world.segments, world.state.active.min_replicas) == ([((1, 2),)], 1)
    for _ in range(2):
        await world.change(*previous_values(await newest_status(world.tool), (3, 3)))
        assert world.segments == [((1,),)]
    with pytest.raises(CommandError, match="last change"):
        previous_values(await newest_status(world.tool), (2, 2))


@copies_test(spares=2, replicas=1)
async def test_omitted_minimum_falls_only_with_the_copies(world):
    async def defaults():
        status = await newest_status(world.tool)
        return [default_min_copies(status, count) for count in (1, 2, 3, 5)]

    assert await defaults() == [1, 2, 2, 2]
    await world.change(3, 3)
    assert await defaults() == [1, 2, 3, 3]


@pytest.mark.parametrize("values", [(2, 1), (1, 1)])
@copies_test(units_per_chain=2, replicas=1)
async def test_lower_values_resume_appends_after_a_unit_is_lost(world, values):
    world.units[0].kill()
    await asyncio.sleep(20)
    assert world.segments[-1] == ()
    await world.change(*values)


@copies_test(units_per_chain=3, replicas=1)
async def test_higher_minimum_is_refused_while_a_chain_is_short(world):
    world.units[0].kill()
    await asyncio.sleep(3)
    assert "start 1 more spare" in (await world.request(3, 3)).reason
    for values in ((), (0, 0), (2, 3), (2, 0), (65, 1), (2, 2, 2, 2)):
        assert "must" in (await world.request(*values)).reason


@copies_test(spares=1, replicas=1)
async def test_more_copies_are_refused_if_a_spare_is_too_small(world):
    world.units[0].disk.capacity_bytes = 20 << 20
    for _ in range(24):
        await world.writer.append(world.rng.randbytes(world.options.unit_journal_bytes // 8))
    disk = world.units[1].disk
    disk.capacity_bytes = disk.used_bytes + 1000
    await asyncio.sleep(5)
    assert "unit 2 needs" in (await world.request(2, 2)).reason


NO_REPAIR = SequencerSettings(repair_placement=False)


@copies_test(machines="aabc", units_per_chain=3, spares=1, replicas=1, sequencer=NO_REPAIR)
async def test_fewer_and_then_more_copies_use_different_machines(world):
    await world.change(2, 2)
    assert world.segments == [((1, 3),)]
    await asyncio.sleep(3)
    await world.change(3, 2)
    assert world.segments == [((1, 3, 4),)]


@pytest.mark.rule("best-spares")
@pytest.mark.parametrize("gap_s", [0.5, 0.6])
@copies_test(machines="abcbcd", units_per_chain=3, spares=3, sequencer=NO_REPAIR)
async def test_new_leader_learns_the_locations_before_it_replaces_a_unit(world, gap_s):
    world.units[0].kill()
    await asyncio.sleep(gap_s)
    world.leader.kill()
    await asyncio.sleep(6)
    assert world.segments[-1] == ((2, 3, 6),)

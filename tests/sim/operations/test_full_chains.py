"""Full chains in simulated clusters: leaving the open segment, repairs outside it, and returns."""

import asyncio
import contextlib
import re
from dataclasses import replace

import pytest

from corfu.admin.goal_client import newest_status, set_goal, watch
from corfu.admin.maintenance_client import end_maintenance, start_maintenance
from corfu.cluster.goals import Goal, GoalKind, GoalStatus
from corfu.errors import AppendError, NotAppendedError
from corfu.health.capacity import capacity_of, space_problems
from corfu.health.checks import assess
from corfu.tools.cli.cluster.chain import chain_table
from corfu.tools.lab.sim.fault.full_chains import FullChains
from corfu.tools.lab.sim.limits import lowered_limits
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from tests.health import status_with, texts
from tests.sim.harness import as_test
from tests.sim.unit_outages import Scenario

pytestmark = [pytest.mark.more, pytest.mark.rule("full-chain-leaves")]

MIB = 1 << 20
RECORD = b"r" * 55_000


class Filling(Scenario):
    """A cluster with small disks."""

    @property
    def opened(self):
        return self.layout.open_segment.chains

    @property
    def first_chains(self):
        """The chains, over all segments, that are not open."""
        return {c for segment in self.layout.segments for c in segment.chains} - {*self.opened}

    async def fill_first_chain(self):
        while any(1 in chain for chain in self.opened):
            await self.append(RECORD)
            await asyncio.sleep(0.5)
        await asyncio.sleep(1)

    async def fill_all(self, record=RECORD, gap_s=0.15):
        """Append until that fails; return the duration of each append."""
        times = []
        with contextlib.suppress(AppendError):
            while True:
                began = self.loop.time()
                self.records[await self.writer.append(record, timeout=3)] = record
                times.append(self.loop.time() - began)
                await asyncio.sleep(gap_s)
        return times

    async def trim(self, kept=0):
        positions = sorted(self.records)[len(self.records) - kept :]
        await self.writer.trim(positions[0].offset if kept else await self.writer.tail())
        self.records = {each: self.records[each] for each in positions}

    async def report(self):
        """Return the health and the capacity, as `corfu status` finds them."""
        counts = {e.address: e.process.core.counts(e.clock) for e in self.hosts if e.running}
        health = assess((), [await newest_status(self.operator)])
        health = status_with(health, counts, self.leader.process.core.findings(self.leader.clock))
        return health, capacity_of(health)

    async def reach(self, kind, *units):
        goal = Goal(self.rng.randbytes(16), kind, units)
        reply = await set_goal(self.operator, goal, 10)
        assert reply.record is not None, reply
        async with asyncio.timeout(40):
            record = await watch(self.operator, goal.id, lambda _: None, 10)
        assert record.status is GoalStatus.DONE


def disks(*sizes_mib, chains=2, copies=2, file_kib=128, **options):
    """Run a test with these disks. Units beyond those of the chains are spares."""

    def run(test_body):
        async def whole(world):
            await world.prepare()
            await test_body(world)
            await world.check_records()

        world = Filling(
            chains=chains,
            units_per_chain=copies,
            spares=len(sizes_mib) - chains * copies,
            unit_journal_bytes=file_kib << 10,
            latency=DiskLatency(stall_probability=0, sync_s_max=0.002),
            change_gap_s=1.0,
            snapshot_slots=1000,
            **options,
        )
        for host, size in zip(world.units, sizes_mib, strict=True):
            host.disk.capacity_bytes = int(size * MIB)
        world.play(whole)

    return as_test(run)


# Appends leave an eighth of such small disks, so they may use 8, 16 and 40 MiB.
@disks(64 / 7, 128 / 7, 320 / 7, chains=3, copies=1, replicas=1, file_kib=256, native_share=1.0)
async def test_records_fill_90_percent_of_unequal_disks_without_slow_appends(world):
    times = await world.fill_all(bytes(62_000))
    share = sum(map(len, world.records.values())) / (64 * MIB)
    assert share >= 0.9
    assert max(times[: len(times) * 95 // 100]) < 0.1
    # Each chain leaves when it is low on space, and when it is full. No chain's room ever grows.
    assert len(world.layout.segments) <= 6


@disks(2, 1, 9, 9)
async def test_full_chain_stays_out_through_failovers_and_returns_after_a_trim(world):
    follower = aiter((await world.log()).follow(0))
    await world.fill_first_chain()
    for hosts in ([world.leader], world.hosts):
        for host in hosts:
            host.kill()
            host.start()
        await world.append()
        await asyncio.sleep(3)
    assert [each.chains for each in world.layout.segments] == [((1, 2), (3, 4)), ((3, 4),)]
    assert [(await anext(follower)).position for _ in world.records] == [*world.records]
    await world.trim()
    await world.until(lambda: world.opened == ((1, 2), (3, 4)), 5)
    for _ in range(4):
        await world.append()
    assert [(await anext(follower)).position for _ in world.records] == [*world.records]
    await follower.aclose()


@pytest.mark.parametrize("fault", ["none", "leader", "spare restarts", "spare dies"])
@disks(2, 2, 9, 9, 1, 9, 2.125)
async def test_read_only_chain_is_repaired_with_the_spare_of_its_size(world, fault):
    """The spare has room for one more journal file, because a restart leaves one partly used."""
    await world.fill_first_chain()
    world.units[0].kill()
    await world.until(lambda: world.detached == [7])
    if fault != "none":
        (world.leader if fault == "leader" else world.units[6]).kill()
    if fault == "spare restarts":
        world.units[6].start()
    await world.until(lambda: world.first_chains == {(2, 6 if fault == "spare dies" else 7)})
    assert len(world.layout.segments) == 2
    world.units[1].kill()


@disks(9, 1, 9, 9)
async def test_failed_unit_returns_to_its_read_only_chain_without_copying(world):
    await world.fill_first_chain()
    world.units[0].kill()
    await world.until(lambda: world.first_chains == {(2,)})
    world.units[0].start()
    await world.until(lambda: world.first_chains == {(2, 1)})
    assert (world.copied, len(world.layout.segments)) == (0, 2)


@disks(1, 9, 9, 9, 9)
async def test_maintenance_in_a_read_only_chain_takes_no_substitute(world):
    await world.fill_first_chain()
    await start_maintenance(world.operator, [1], 60, 10)
    await world.until(lambda: world.detached == [1])
    await asyncio.sleep(3)
    assert (world.detached, world.opened) == ([1], ((3, 4),))
    await end_maintenance(world.operator, [1], 10)
    await world.until(lambda: world.first_chains == {(2, 1)})
    assert (world.copied, len(world.layout.segments)) == (0, 2)


@disks(2, 9, 2, 9, 9, copies=1)
async def test_only_copies_are_drained_and_a_larger_disk_reopens_the_chain(world):
    await world.fill_first_chain()
    await world.reach(GoalKind.DRAIN_UNIT, 1)
    await world.reach(GoalKind.REPLACE_UNIT, 2, 5)
    assert [each.chains for each in world.layout.segments] == [((3,), (5,)), ((5,),)]
    await world.reach(GoalKind.REPLACE_UNIT, 3, 4)
    assert (world.opened, world.first_chains) == (((4,), (5,)), set())


@disks(2, 4, copies=1)
async def test_retention_at_the_limit_accumulates_no_segments(world):
    for _ in range(4):
        await world.fill_first_chain()
        await world.trim(kept=2)
        await world.until(lambda: len(world.opened) == 2, 5)
        await world.until(lambda: len(world.layout.segments) <= 3, 5)


@pytest.mark.rule("reserve-stops-tokens")
@pytest.mark.parametrize("remedy", ["trim", "add", "replace"])
@disks(1, 2, 9, copies=1)
async def test_full_cluster_refuses_appends_clearly_until_it_gets_space(world, remedy):
    await world.fill_all()
    tail = None
    while tail != (tail := await world.writer.tail()):
        for _ in range(5):
            with pytest.raises(NotAppendedError, match=r"the disk of unit \d is full$"):
                await world.writer.append(RECORD, timeout=0.2)
    await world.check_records()
    if remedy == "trim":
        await world.trim()
    elif remedy == "add":
        await world.reach(GoalKind.ADD_CHAIN, 3)
    else:
        await world.reach(GoalKind.REPLACE_UNIT, 1, 3)
        world.units[0].kill()
    await asyncio.sleep(3)
    async with world.appending():
        for _ in range(10):
            await world.append(RECORD)


@disks(1, chains=1, copies=1, replicas=1)
async def test_conditional_append_on_a_full_disk_gets_no_advice_about_conflicts(world):
    async def command(tx):
        await tx.scan("s", key="k")
        tx.append("s", RECORD, key="k")

    await world.writer.stream("s").create()
    await world.fill_all()
    with pytest.raises(NotAppendedError, match=r"in time: the disk of unit 1 is full$"):
        await world.writer.transact(command, timeout=1)


@disks(1, 9, 999, 999, replicas=1)
async def test_status_is_healthy_and_names_the_read_only_chain_and_its_unusable_space(world):
    await world.fill_first_chain()
    health, _ = await world.report()
    read_only, unequal = texts(space_problems(health))
    assert status_with(health, refused={world.units[0].address: "no space"}).problems == ()
    assert list(chain_table(health.best).columns[2].cells) == ["up", "read-only"]
    assert read_only.startswith("the chain of units 1, 2 is read-only, because unit 1 has only")
    assert unequal.startswith("the chain of units 1, 2 cannot use 7.")


@disks(99, chains=1, copies=1, replicas=1)
async def test_other_files_on_a_disk_reduce_the_room_but_are_no_growth(world):
    await asyncio.sleep(5)
    world.units[0].disk.capacity_bytes -= 50 * MIB
    await asyncio.sleep(35)
    _, capacity = await world.report()
    assert capacity.room_bytes < 49 * MIB
    assert capacity.growth_bytes_per_hour < 30 * MIB


@disks(2, 5, copies=1, replicas=1)
async def test_time_until_full_is_estimated_within_a_fifth(world):
    began = world.loop.time()
    filling = asyncio.ensure_future(world.fill_all(gap_s=1))
    assert (await world.report())[1].full_in_s is None
    await asyncio.sleep(45)
    _, capacity = await world.report()
    await filling
    assert capacity.full_in_s == pytest.approx(world.loop.time() - began - 48, rel=0.2)


@pytest.mark.rule("rebuild-must-fit")
@disks(9, 9, 2, chains=1, replicas=1, datagram_bytes_max=65_000)
async def test_spare_that_is_too_small_is_refused_or_waits_and_appends_continue(world):
    for _ in range(50):
        await world.append(RECORD)
    await asyncio.sleep(3)
    reply = await set_goal(world.operator, Goal(bytes(16), GoalKind.DRAIN_UNIT, (1,)), 10)
    assert re.match(r"unit 3 needs [\d.]+ MB more free disk", reply.reason)

    world.units[0].kill()
    await world.until(lambda: world.opened == ((2, 3),), 20)
    await asyncio.sleep(20)
    health, _ = await world.report()
    assert any("unit 3 needs" in each for each in texts(health.problems))
    for _ in range(15):
        await world.append(RECORD)

    world.units[2].disk.capacity_bytes = 9 * MIB
    await world.until(lambda: world.first_chains == set(), 20)


@pytest.mark.rule("rebuild-must-fit")
@pytest.mark.parametrize("with_leader", [False, True])
@disks(9, 9, 9, 2, chains=1, copies=3, replicas=3, datagram_bytes_max=65_000)
async def test_spare_that_is_too_small_stays_out_of_a_chain_that_takes_appends(world, with_leader):
    for _ in range(50):
        await world.append(RECORD)
    await asyncio.sleep(3)
    world.units[0].kill()
    if with_leader:
        world.leader.kill()
    await asyncio.sleep(8)
    health, _ = await world.report()
    assert any("unit 4 needs" in each for each in texts(health.problems))
    for _ in range(50):
        await world.append(RECORD)
    assert world.opened == ((2, 3),)

    world.units[3].disk.capacity_bytes = 9 * MIB
    await world.until(lambda: world.opened == ((2, 3, 4),), 20)


@pytest.mark.rule("rebuild-must-fit")
@disks(6, 6, 6, 3, chains=1, copies=3, replicas=3, datagram_bytes_max=65_000)
async def test_new_leader_keeps_out_a_small_spare_with_more_free_space_than_its_chain(world):
    while world.units[1].disk.free_bytes() > 2 * MIB:
        await world.append(RECORD)
    world.units[0].kill()
    world.leader.kill()
    await asyncio.sleep(8)
    assert world.opened == ((2, 3),)


@disks(4, 9, chains=1, replicas=1, datagram_bytes_max=65_000)
async def test_status_names_the_space_with_which_appends_resume(world):
    disk, other = world.units[0].disk, "another program's file"
    disk.allocate(other, disk.free_bytes())
    await world.fill_all()
    health, _ = await world.report()
    [missing_kb] = re.findall(
        r"unit 1 needs at least ([\d.]+) kB more free disk", str(health.remarks)
    )
    disk.allocate(other, disk.size(other) - round(1000 * float(missing_kb)))
    await asyncio.sleep(3)
    await world.append(RECORD)


def test_chain_that_is_full_from_the_start_is_read_only_and_not_in_maintenance():
    # With slow syncs, the leader hears of the disks before it plans its first epoch.
    latency = DiskLatency(stall_probability=0, sync_s_min=0.05, sync_s_max=0.05)
    world = Filling(chains=2, units_per_chain=2, spares=0, latency=latency)
    world.units[0].disk.reports_full = True

    async def steps(_):
        await world.prepare()
        assert (world.opened, world.detached) == (((3, 4),), [])
        world.units[0].disk.reports_full = False
        await world.until(lambda: len(world.opened) == 2)
        await world.recovered()

    world.play(steps)


def segment_limit(world, count):
    return lowered_limits(replace(world.options, limits=(f"capacity.SEGMENTS_MAX={count}",)))


@disks(9, 9, copies=1)
async def test_full_chain_stays_read_only_at_the_segment_limit(world):
    world.units[0].disk.reports_full = True
    await world.until(lambda: world.opened == ((2,),))
    with segment_limit(world, 2):
        await asyncio.sleep(10)
        assert [each.chains for each in world.layout.segments] == [((1,), (2,)), ((2,),)]
        await world.append()
        world.units[0].disk.reports_full = False
        await world.until(lambda: len(world.opened) == 2)


@pytest.mark.parametrize(("limit", "full_disks"), [(1, 0), (128, 1)])
@disks(9, 9, copies=1, full_chains=True)
async def test_healing_frees_only_a_full_chain_that_cannot_leave(world, limit, full_disks):
    with segment_limit(world, limit):
        fault = FullChains(world)
        fault.begin()
        await fault.heal()
        await asyncio.sleep(10)
        assert sum(host.disk.reports_full for host in world.units) == full_disks
        for _ in range(4):
            await world.append()
        await fault.finish()

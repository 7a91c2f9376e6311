"""Hung disks of replicas and slow disks of units, as the tools report them."""

import asyncio
import errno

import pytest

from corfu.admin.admin_client import AdminClient
from corfu.config import HUNG_S
from corfu.health.problems import ProblemCode
from corfu.runtime.disk_check import CHECK_INTERVAL_S
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from tests.health import texts
from tests.sim.cluster import cluster_test

pytestmark = pytest.mark.more

FAST = DiskLatency(stall_probability=0)
SLOW = DiskLatency(sync_s_min=0.08, sync_s_max=0.12, stall_probability=0)
CHAIN = {"units_per_chain": 3, "replicas": 1, "latency": FAST, "change_gap_s": 0.5}
SETTINGS = SequencerSettings(slow_disk_s=3)


async def health_of(world):
    client = AdminClient(world.open_driver(None))
    return await client.health(",".join(map(str, world.sequencers)), 1)


async def append_for(world, seconds, slow_units):
    log, end = await world.log(), world.within(seconds)
    for number, host in enumerate(world.units, 1):
        host.set_disk_latency(SLOW if number in slow_units else FAST)
    while world.loop.time() < end:
        await log.append(b"x")
        await asyncio.sleep(0.1)
    return await health_of(world)


@pytest.mark.parametrize("role", ["leader", "follower"])
@cluster_test(latency=FAST)
async def test_hung_disk_of_an_idle_replica_is_a_problem_until_it_recovers(world, role):
    await asyncio.sleep(4)
    host = getattr(world, role)
    host.hang_disk()
    await asyncio.sleep(2 * CHECK_INTERVAL_S + HUNG_S)
    (problem,) = texts((await health_of(world)).missing)
    assert f"at {host.address} has not finished a write for " in problem
    host.heal()
    await asyncio.sleep(0.5)
    assert (await health_of(world)).missing == ()


@cluster_test(latency=FAST)
async def test_failing_disk_of_an_idle_replica_is_a_problem(world):
    await asyncio.sleep(4)
    world.follower.disk.fail_next_sync(times=3)
    await asyncio.sleep(2 * CHECK_INTERVAL_S)
    (problem,) = texts((await health_of(world)).missing)
    assert "failed a write (EIO)" in problem
    world.follower.disk.clear_sync_failures()
    world.follower.disk.fail_next_sync(errno.ENOSPC, times=2)
    await asyncio.sleep(CHECK_INTERVAL_S + 0.1)
    (problem,) = texts((await health_of(world)).missing)
    assert "is full" in problem
    assert "replace" not in problem
    await asyncio.sleep(2 * CHECK_INTERVAL_S + 0.1)
    assert (await health_of(world)).missing == ()


@pytest.mark.rule("slow-among-peers")
@cluster_test(**CHAIN, spares=1, sequencer=SETTINGS)
async def test_slow_unit_is_replaced_but_a_slow_chain_is_not(world):
    health = await append_for(world, 8, {1, 2, 3})
    assert (texts(health.problems), health.best.layout.epoch) == ((), 1)
    health = await append_for(world, 10, {2})
    assert [each.chains for each in health.best.layout.segments] == [((1, 3, 4),)]
    assert health.problems == ()
    assert "unit 2 was replaced because of slow fsyncs" in health.texts(ProblemCode.SERVER_SLOW)[0]


@cluster_test(**CHAIN, spares=0, sequencer=SETTINGS)
async def test_slow_unit_without_a_spare_is_degraded_until_it_recovers(world):
    health = await append_for(world, 6, {2})
    (problem,) = texts(health.problems)
    assert f"unit 2 at {world.units[1].address} is degraded" in problem
    assert health.best.goals == ()
    assert (await append_for(world, 4, ())).problems == ()


@cluster_test(
    **CHAIN, spares=1, sequencer=SequencerSettings(slow_disk_s=3, replace_slow_units=False)
)
async def test_slow_unit_is_only_reported_if_replacement_is_off(world):
    health = await append_for(world, 6, {2})
    assert (len(health.problems), health.best.goals) == (1, ())


@cluster_test(**CHAIN, spares=1)
async def test_cluster_is_whole_after_a_restart_only_once_it_has_its_spare_again(world):
    await asyncio.sleep(2)
    await world.units[0].stop()
    world.units[0].start()
    async with asyncio.timeout(10):
        while (health := await health_of(world)).missing:  # noqa: ASYNC110 - polls the cluster
            await asyncio.sleep(0.2)
    assert sorted(each.unit for each in health.best.units) == [1, 2, 3, 4]

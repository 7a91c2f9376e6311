"""A cluster whose disks are all slow elects leaders, changes epochs and appends."""

import asyncio

import pytest

from corfu.sequencer.settings import SequencerSettings
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from tests.sim.cluster import cluster_test

pytestmark = pytest.mark.more

SLOW = DiskLatency(sync_s_min=1.6, sync_s_max=2.0, stall_probability=0)
CLUSTER = {"units_per_chain": 3, "spares": 1, "snapshot_slots": 1000, "window_offsets_min": 256}


async def slowed_log(world):
    log = await world.log()
    await log.append(b"x")
    for host in world.hosts:
        host.set_disk_latency(SLOW)
    return log


async def layout_after_appends(world, log):
    for _ in range(2):
        await log.append(b"x")
    return world.leader.process.core.state.active


@pytest.mark.rule("elections-wait-for-disks", "acks-pass-slow-disks")
@cluster_test(**CLUSTER)
async def test_failover_and_the_replacement_of_a_unit_need_one_epoch_each(world):
    log = await slowed_log(world)
    assert (await layout_after_appends(world, log)).epoch == 1
    world.leader.kill()
    assert (await layout_after_appends(world, log)).epoch == 2
    world.units[0].kill()
    layout = await layout_after_appends(world, log)
    assert (layout.epoch, layout.open_segment.chains) == (3, ((2, 3, 4),))


@pytest.mark.rule("elections-wait-for-disks")
@cluster_test(replicas=5, sequencer=SequencerSettings(probe_s=2.0))
async def test_replica_with_a_fast_disk_waits_for_the_promises_of_slow_ones(world):
    await slowed_log(world)
    world.follower.set_disk_latency(world.options.latency)
    world.leader.kill()
    async with asyncio.timeout(15):
        while not world.leaders():  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.1)


@pytest.mark.rule("eviction-cannot-cascade")
@cluster_test(**CLUSTER)
async def test_unit_that_times_out_first_stays_if_its_whole_chain_is_slow(world):
    log = await world.log()
    await log.append(b"x")
    await asyncio.sleep(3)
    world.units[2].pause()
    await asyncio.sleep(0.4)
    for unit in world.units[:2]:
        unit.pause()
    await asyncio.sleep(1.6)
    for unit in world.units[:3]:
        unit.resume()
    await asyncio.sleep(1)
    assert (await layout_after_appends(world, log)).epoch == 1

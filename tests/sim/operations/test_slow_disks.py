"""A cluster whose disks are all slow elects leaders, changes epochs and appends."""

import asyncio
from unittest.mock import patch

import pytest

from corfu.admin.admin_client import AdminClient
from corfu.health.load import overloads
from corfu.runtime.driver import Driver
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.cli.reports.polling import ClusterPoller
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from tests.health import texts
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


async def health_after_appends(world, log, seconds):
    end = world.within(seconds)
    while world.loop.time() < end:
        await log.append(b"x")
    client = AdminClient(world.open_driver(None))
    # The fast path's average stays low for as long as the disk worker executes the commits.
    with patch.object(Driver, "_commit_us", return_value=1000):
        return await ClusterPoller(",".join(map(str, world.sequencers)), client=client).poll(1)


def assert_blames_disks(health, units):
    (remark,) = (each for each in texts(health.remarks) if each.startswith("the disks of"))
    assert all(f"unit {id_} (" in remark for id_ in units), remark
    assert {each.is_disk for each in overloads(health).values()} == {True}
    assert not any("CPU" in each for each in (*texts(health.problems), *texts(health.remarks)))


@cluster_test(**CLUSTER)
async def test_status_names_all_slow_disks_promptly_and_does_not_blame_the_cpu(world):
    log = await slowed_log(world)
    assert_blames_disks(await health_after_appends(world, log, 12), (1, 2, 3))


@pytest.mark.rule("rebuilt-in-order")
@cluster_test(**CLUSTER | {"window_offsets_min": 2048})
async def test_rebuild_shows_progress_and_completes(world):
    log = await slowed_log(world)
    world.units[1].kill()
    health = await health_after_appends(world, log, 33)
    (rebuild,) = health.best.rebuilds
    assert rebuild.start < rebuild.reached < rebuild.end
    assert_blames_disks(health, (1, 3, 4))
    async with asyncio.timeout(60):
        while set(world.leader.process.core.state.active.chains_from(0)) != {(1, 3, 4)}:
            await log.append(b"x")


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

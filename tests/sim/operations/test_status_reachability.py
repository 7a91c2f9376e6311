"""The health report of a caller that cannot reach some of the servers."""

import asyncio

import pytest

from corfu.admin.admin_client import AdminClient
from corfu.tools.cli.reports.unit_status import state_of
from corfu.tools.lab.sim.machine.network import PathFault
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from tests.health import texts
from tests.sim.cluster import cluster_test

pytestmark = pytest.mark.more

CHAIN = {"units_per_chain": 2, "network": RELIABLE_NETWORK}


async def health_without(world, *hosts):
    driver = world.open_driver(None)
    world.network.block([driver.address], [host.address for host in hosts])
    return await AdminClient(driver).confirmed_health(",".join(map(str, world.sequencers)), 1)


def unit_states(health):
    return {state_of(health.best, each) for each in health.best.units}


@cluster_test(**CHAIN)
async def test_caller_without_a_path_to_the_leader_blames_no_unit(world):
    await asyncio.sleep(6)
    for _ in range(4):
        health = await health_without(world, world.leader)
        (problem,) = texts(health.problems)
        assert f"{world.leader.address}, is unreachable from this machine" in problem
        assert unit_states(health) == {"up"}


@cluster_test(**CHAIN)
async def test_caller_that_reaches_only_followers_calls_the_units_unreachable(world):
    await asyncio.sleep(6)
    states = set()
    for _ in range(4):
        health = await health_without(world, world.leader, *world.units)
        assert all("is unreachable from this machine" in each for each in texts(health.problems))
        states |= unit_states(health)
    assert states - {"up"} == {"unreachable"}


@cluster_test(**CHAIN)
async def test_failed_leader_is_not_reported_as_leading(world):
    await asyncio.sleep(4)
    world.follower.kill()
    world.leader.kill()
    assert "no replica leads" in texts((await health_without(world)).problems)[0]


@cluster_test(**CHAIN)
async def test_abandoning_is_mentioned_only_if_no_unit_of_the_chain_answers_the_caller(world):
    await asyncio.sleep(4)
    world.network.path_faults.append(PathFault([u.address for u in world.units], world.sequencers))
    await asyncio.sleep(4)
    text = str((await health_without(world)).problems)
    assert text.count("runs, but does not answer the leader") == 2
    assert "abandon" not in text
    for host in world.units:
        host.kill()
    assert "corfu chain abandon 1 2" in str((await health_without(world)).problems)


@cluster_test(**CHAIN)
async def test_units_are_not_blamed_before_the_leader_has_probed_them_in_a_new_epoch(world):
    await asyncio.sleep(4)
    client, cluster = AdminClient(world.open_driver(None)), ",".join(map(str, world.sequencers))
    (leader := world.leader).kill()
    leader.start()
    async with asyncio.timeout(10):
        while "is still in epoch" not in str((await client.health(cluster, 0.05)).problems):
            pass
    assert (await client.confirmed_health(cluster, 1)).problems == ()

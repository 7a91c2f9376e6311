"""The health check with a replica that returns its counters late, or not at all."""

import asyncio
import math

import pytest

from corfu.admin.admin_client import AdminClient
from corfu.messages import GetCounts
from corfu.ports import UnansweredError
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from tests.health import texts
from tests.sim.cluster import cluster_test

pytestmark = [pytest.mark.more, pytest.mark.parametrize("role", ["leader", "follower"])]

FAST = DiskLatency(stall_probability=0)


async def problems_with(world, replica, *, counters_s, status_s):
    """Check the health. From the first `GetCounts` on, requests to `replica` are delayed."""
    driver = world.open_driver(None)
    ask, is_delayed = driver.ask, False

    async def delayed(to, message, budget_s):
        nonlocal is_delayed
        is_delayed |= isinstance(message, GetCounts)
        if is_delayed and to == replica.address:
            delay_s = counters_s if isinstance(message, GetCounts) else status_s
            await asyncio.sleep(min(delay_s, budget_s))
            if delay_s > budget_s:
                raise UnansweredError(to)
        return await ask(to, message, budget_s)

    driver.ask = delayed
    return texts(
        (await AdminClient(driver).health(",".join(map(str, world.sequencers)), 1)).missing
    )


async def replica_with(world, role):
    await asyncio.sleep(4)
    return next(each for each in world.replicas if (each is world.leader) == (role == "leader"))


@cluster_test(latency=FAST)
async def test_problem_in_late_counters_is_reported(world, role):
    replica = await replica_with(world, role)
    replica.worker.pause()
    await asyncio.sleep(10)
    (problem,) = await problems_with(world, replica, counters_s=0.5, status_s=0.5)
    assert "has not finished a write" in problem
    replica.worker.resume()


@cluster_test(latency=FAST)
async def test_replica_that_stops_answering_is_a_problem(world, role):
    replica = await replica_with(world, role)
    (problem,) = await problems_with(world, replica, counters_s=math.inf, status_s=math.inf)
    assert f"{replica.address} stopped answering" in problem


@cluster_test(latency=FAST)
async def test_replica_that_returns_no_counters_is_a_problem(world, role):
    replica = await replica_with(world, role)
    (problem,) = await problems_with(world, replica, counters_s=math.inf, status_s=0)
    assert str(replica.address) in problem

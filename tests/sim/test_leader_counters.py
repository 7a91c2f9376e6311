"""The health check with a leader that returns its counters late, or not at all."""

import asyncio
import math

import pytest

from corfu.messages import GetCounts
from corfu.ports import UnansweredError
from corfu.tools.cli.clients.admin_client import AdminClient
from corfu.tools.lab.sim.disk_worker import DiskLatency
from tests.sim.cluster import cluster_test

pytestmark = pytest.mark.more

FAST = DiskLatency(stall_probability=0)


async def problems_with(world, *, counters_s, status_s):
    """Check the health. From the first `GetCounts` on, requests to the leader are delayed."""
    driver, leader = world.open_driver(None), world.leader.address
    ask, is_delayed = driver.ask, False

    async def delayed(to, message, budget_s):
        nonlocal is_delayed
        is_delayed |= isinstance(message, GetCounts)
        if is_delayed and to == leader:
            delay_s = counters_s if isinstance(message, GetCounts) else status_s
            await asyncio.sleep(min(delay_s, budget_s))
            if delay_s > budget_s:
                raise UnansweredError(to)
        return await ask(to, message, budget_s)

    driver.ask = delayed
    return (await AdminClient(driver).health(",".join(map(str, world.sequencers)), 1)).missing


@cluster_test(latency=FAST)
async def test_problem_in_late_counters_is_reported(world):
    await asyncio.sleep(4)
    world.leader.worker.pause()
    (problem,) = await problems_with(world, counters_s=0.5, status_s=0.5)
    assert "has not finished a write" in problem
    world.leader.worker.resume()


@cluster_test(latency=FAST)
async def test_leader_that_stops_answering_is_a_problem(world):
    await asyncio.sleep(4)
    (problem,) = await problems_with(world, counters_s=math.inf, status_s=math.inf)
    assert f"{world.leader.address} stopped answering" in problem


@cluster_test(latency=FAST)
async def test_leader_of_a_version_without_counters_is_healthy(world):
    await asyncio.sleep(4)
    assert await problems_with(world, counters_s=math.inf, status_s=0) == ()

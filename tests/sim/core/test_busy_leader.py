"""A request that the leader rejects as BUSY until the deadline fails with the leader's reason."""

import asyncio

import pytest

from corfu.admin.goal_client import set_goal
from corfu.admin.maintenance_client import get_maintenance
from corfu.client.directory.keys import KeyAdmin
from corfu.cluster.goals import Goal, GoalKind
from corfu.errors import UnavailableError
from corfu.keys import Role
from corfu.messages import GetFeatures, GetRevision, Rejected, Rejection
from corfu.ports import UnansweredError
from corfu.types import GoalId
from tests.sim.cluster import cluster_test

TIMEOUT_S = 5
GOAL = Goal(GoalId(bytes(16)), GoalKind.RETIRE_CHAIN, (1,))

CALLS = {
    "upgrade": lambda log, _, deadline: log.directory.enable_features(deadline),
    "key": lambda _, cluster, deadline: KeyAdmin(cluster).create(Role.WRITER, "app", deadline),
    "goal": lambda _, cluster, _deadline: set_goal(cluster, GOAL, TIMEOUT_S),
    "maintenance": lambda _, cluster, _deadline: get_maintenance(cluster, TIMEOUT_S),
}


async def error_of(world, monkeypatch, call, left_s):
    """Return the error of a call that gets BUSY once, and retries `left_s` before its deadline."""
    log = await world.log()
    cluster, deadline = log.internals.backend.cluster, world.within(TIMEOUT_S)
    ask, sleep, asked = log.endpoint.ask, log.endpoint.sleep, []

    async def run():
        with pytest.raises(UnavailableError) as caught:
            await CALLS[call](log, cluster, deadline)
        return str(caught.value)

    async def ask_busy_leader(to, message, budget_s):
        if asyncio.current_task() is not task or type(message) in (GetFeatures, GetRevision):
            return await ask(to, message, budget_s)
        asked.append(message)
        if len(asked) == 1:
            return Rejected(message.request, log.epoch, Rejection.BUSY, "set tls = true")
        await sleep(budget_s)
        raise UnansweredError(to)

    def sleep_long(seconds):
        is_retry = asyncio.current_task() is task
        return sleep(deadline - left_s - log.endpoint.now() if is_retry else seconds)

    monkeypatch.setattr(log.endpoint, "ask", ask_busy_leader)
    monkeypatch.setattr(log.endpoint, "sleep", sleep_long)
    task = asyncio.create_task(run())
    return await task


@pytest.mark.parametrize("left_s", [-0.1, 1e-6, 0.3])
@pytest.mark.parametrize("call", CALLS)
@cluster_test()
async def test_last_attempt_without_enough_time_keeps_the_reason(world, monkeypatch, call, left_s):
    error = await error_of(world, monkeypatch, call, left_s)
    assert error.endswith(": the leader is not ready: set tls = true")


@cluster_test()
async def test_leader_that_becomes_silent_is_reported_with_its_last_reason(world, monkeypatch):
    error = await error_of(world, monkeypatch, "upgrade", 3)
    assert error.startswith("enable the new features: no leader answered in time: replica")
    assert error.endswith("; before, it was not ready: set tls = true")

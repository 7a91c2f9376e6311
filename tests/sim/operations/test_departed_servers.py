"""Servers that an operator removes after the cluster has dropped them get no data again."""

import asyncio
from unittest.mock import patch

import msgspec
import pytest

from corfu.admin.admin_client import AdminClient
from corfu.admin.goal_client import set_goal
from corfu.admin.maintenance_client import start_maintenance
from corfu.admin.placement import former_members
from corfu.cluster.goals import GoalKind
from corfu.sequencer.state.commands import apply_command
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.model import HISTORY_MAX, AddGoal
from corfu.tools.cli.cluster import status
from corfu.tools.cli.common.connections import new_goal
from corfu.tools.cli.deployment.apply_status import ClusterStatus as DeployedStatus
from tests.sim.archive.placement import GRACE_S, placed_archive, placed_test
from tests.sim.cluster import cluster_test
from tests.unit.sequencer.leader.term_harness import until

pytestmark = [pytest.mark.more, pytest.mark.rule("gone-stays-gone")]


async def status_json(world):
    client, cluster = AdminClient(world.open_driver(None)), ",".join(map(str, world.sequencers))
    return status.as_json(*await status.report_of(client, cluster, 2))


@cluster_test(replicas=1, units_per_chain=3)
async def test_unit_is_drained_after_it_has_left_the_layout(world):
    log = await world.log()
    await log.append(b"x")
    core, cluster = world.leader.process.core, log.directory._cluster
    world.units[2].kill()
    await until(lambda: core.state.left, 10)
    assert (await status_json(world))["departed_units"] == [3]
    goal = new_goal(GoalKind.DRAIN_UNIT, 3)
    # The replicas of a log without the features of release 0.6 have rejected this command.
    assert not apply_command(core.state, Directory(), 0, AddGoal(goal))[1].accepted
    assert (await set_goal(cluster, goal, 5)).accepted
    await asyncio.sleep(2)
    found = await status_json(world)
    assert (found["left"], found["goals"]) == ([], [])
    world.units[2].start()
    await asyncio.sleep(15)
    assert [unit.id for unit in core.state.registered] == [3]
    assert [unit.id for unit in core.state.active.units] == [1, 2]


@cluster_test(replicas=1, units_per_chain=2, spares=1)
async def test_replaced_unit_degrades_the_cluster_until_it_is_drained(world):
    log = await world.log()
    await log.append(b"x")
    world.units[1].kill()
    await asyncio.sleep(20)
    (problem,) = (found := await status_json(world))["problems"]
    assert problem.endswith("corfu unit drain 2")
    assert (found["healthy"], found["chains"]) == (False, [[1, 3]])
    assert not msgspec.convert(found, DeployedStatus).obstacles
    assert (await set_goal(log.directory._cluster, new_goal(GoalKind.DRAIN_UNIT, 2), 5)).accepted
    await asyncio.sleep(2)
    assert (await status_json(world))["healthy"]


@cluster_test(replicas=1, units_per_chain=2, spares=1)
async def test_replaced_unit_is_reported_after_the_history_has_lost_its_departure(world):
    log = await world.log()
    await log.append(b"x")
    world.units[1].kill()
    await asyncio.sleep(20)
    for _ in range(HISTORY_MAX):
        world.leader.kill()
        world.replicas[0].start()
        await log.append(b"x", timeout=30)
    await asyncio.sleep(5)
    (problem,) = (found := await status_json(world))["problems"]
    assert (found["left"], problem.endswith("corfu unit drain 2")) == ([], True)
    assert (await set_goal(log.directory._cluster, new_goal(GoalKind.DRAIN_UNIT, 2), 5)).accepted
    await asyncio.sleep(2)
    assert (await status_json(world))["healthy"]


@cluster_test(replicas=1, units_per_chain=2, spares=2)
async def test_drained_units_do_not_crowd_a_failed_one_out_of_the_status(world):
    log = await world.log()
    await log.append(b"x")
    for unit in world.units[:2]:
        unit.kill()
        await asyncio.sleep(20)
    assert (await set_goal(log.directory._cluster, new_goal(GoalKind.DRAIN_UNIT, 1), 5)).accepted
    await asyncio.sleep(2)
    with patch("corfu.sequencer.handlers.status.GONE_SHOWN_MAX", 1):
        (problem,) = (await status_json(world))["problems"]
    assert problem.endswith("corfu unit drain 2")


@cluster_test(replicas=1, units_per_chain=2, spares=1)
async def test_spare_that_a_maintenance_releases_is_not_reported_as_failed(world):
    log = await world.log()
    await log.append(b"x")
    await start_maintenance(log.directory._cluster, [2], 10, 5)
    await log.append(b"x")
    async with asyncio.timeout(60):
        while not (found := await status_json(world))["released"]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert found["departed_units"] == [3]
    assert "unit_left" not in {each["code"] for each in found["findings"]}


@placed_test(archivers=3, units_per_chain=2)
async def test_archiver_is_retired_after_it_has_left_the_placement(scenario):
    log, _ = await placed_archive(scenario, 3)
    (host := scenario.archivers[2]).kill()
    await asyncio.sleep(GRACE_S + 10)
    assert (await status_json(scenario))["departed_archivers"] == [str(host.address)]
    reply = await log.archive.report_members(scenario.deadline())
    addresses = [each.address for each in (*scenario.archivers, *scenario.units)]
    for _ in range(2):
        former = await former_members(log, reply, addresses, scenario.deadline())
        assert former == [host.address]
        await log.archive.declare_wiped((), former, scenario.deadline())
    assert not (await status_json(scenario))["departed_archivers"]
    host.start()
    await asyncio.sleep(8)
    assert not scenario.data_files(2)

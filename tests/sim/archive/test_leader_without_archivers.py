"""A leader that the archivers cannot reach hands over, but only to a replica that they can."""

import asyncio

import pytest

from corfu.admin.admin_client import AdminClient
from corfu.admin.status import collect_status
from corfu.health.problems import ProblemCode
from corfu.tools.lab.sim.machine.network import PathFault
from tests.sim.archive.cluster import archive_test
from tests.sim.mirrors import data_of

pytestmark = [pytest.mark.more, pytest.mark.rule("best-connected-leads")]


def cut(scenario, archivers, replicas, **directions):
    ends = [[host.address for host in hosts] for hosts in (archivers, replicas)]
    scenario.network.path_faults.append(PathFault(*ends, **directions))


async def leader_and_followers(scenario):
    log = await scenario.archive_on()
    await log.stream("a").append(b"evicted")
    await scenario.run_archive(log)
    (leader,) = scenario.leaders()
    return leader, *(host for host in scenario.replicas if host is not leader)


@pytest.mark.parametrize("directions", [{}, {"inbound": False}, {"outbound": False}], ids=str)
@archive_test(replicas=3, archivers=2)
async def test_leader_hands_over_to_the_replica_that_the_archivers_reach(scenario, directions):
    leader, other, reached = await leader_and_followers(scenario)
    cut(scenario, scenario.archivers, [leader, other], **directions)
    await asyncio.sleep(15)
    assert scenario.leaders() == [reached]
    assert any("this one cannot reach the archivers" in line for line in leader.log)
    ballot = reached.process.core.ballot
    assert await data_of(await scenario.log(), "a") == [b"evicted"]
    await asyncio.sleep(30)
    assert reached.process.core.ballot == ballot


@pytest.mark.parametrize("fault", ["one of two", "no replies", "the others miss a unit"])
@archive_test(replicas=3, archivers=2, units_per_chain=2)
async def test_leader_stays_if_no_other_replica_is_better_connected(scenario, fault):
    leader, *followers = await leader_and_followers(scenario)
    if fault == "one of two":
        cut(scenario, scenario.archivers[:1], [leader])
    elif fault == "no replies":
        cut(scenario, scenario.archivers, scenario.replicas, outbound=False)
    else:
        cut(scenario, scenario.archivers, [leader])
        cut(scenario, scenario.units[:1], followers)
    ballot = leader.process.core.ballot
    await asyncio.sleep(40)
    assert (scenario.leaders(), leader.process.core.ballot) == ([leader], ballot)


@archive_test(replicas=1, archivers=3)
async def test_status_names_the_link_only_if_the_silent_archiver_runs(scenario):
    (leader,), (running, killed, hung) = await leader_and_followers(scenario), scenario.archivers
    await asyncio.sleep(5)
    cut(scenario, [running], [leader])
    killed.kill()
    hung.hang_disk()
    await asyncio.sleep(40)
    client = AdminClient(scenario.open_driver(None))
    status = await collect_status(client, str(leader.address), 2, scenario.loop.time)
    links = [e.subject for e in status.problems if e.code is ProblemCode.LINK_BROKEN]
    assert links == [f"replica 1 and archiver {running.address}"]

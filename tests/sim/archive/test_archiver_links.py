"""Archivers that reach the leader, but not each other or a client (rule `unreachable-peer`)."""

import asyncio

import pytest

from corfu.admin.admin_client import AdminClient
from corfu.admin.placement import retire_archivers
from corfu.tools.cli.reports.polling import ClusterPoller
from tests.health import texts
from tests.sim.archive.cluster import read
from tests.sim.archive.placement import (
    copy_counts,
    health_of,
    placed_archive,
    placed_test,
    shares,
    write,
)

pytestmark = [pytest.mark.more, pytest.mark.rule("unreachable-peer")]


def worker_and_others(scenario):
    (worker,) = (host for host in scenario.archivers if host.process.archive.is_worker)
    return worker, [host.address for host in scenario.archivers if host is not worker]


async def problems_of(scenario, log):
    client, cluster = AdminClient(log.endpoint), str(scenario.replicas[0].address)
    return texts((await ClusterPoller(cluster, client=client).poll()).problems)


async def timed_run(scenario, log):
    """Append and archive some records, and return the seconds that this took."""
    began = log.endpoint.now()
    await write(scenario, log, 6)
    await scenario.run_archive(log)
    return log.endpoint.now() - began


@placed_test(archivers=5, units_per_chain=3)
async def test_broken_link_of_the_worker_delays_only_the_first_run(scenario):
    log, _ = await placed_archive(scenario)
    worker, others = worker_and_others(scenario)
    scenario.network.partition([worker.address], others[:1])
    assert await timed_run(scenario, log) < 20
    for _ in range(4):
        assert await timed_run(scenario, log) < 8
    assert any(f"{worker.address} cannot reach 1 " in e for e in await problems_of(scenario, log))
    assert sum(f"cannot reach the archiver at {others[0]}" in line for line in worker.log) == 1
    scenario.network.heal()
    await asyncio.sleep(30)
    assert copy_counts(shares(scenario)) == {3}
    assert await problems_of(scenario, log) == ()


@placed_test(archivers=5, units_per_chain=3)
async def test_worker_that_reaches_no_other_archiver_is_reported_and_replaced(scenario):
    log, records = await placed_archive(scenario)
    worker, others = worker_and_others(scenario)
    scenario.network.partition([worker.address], others)
    assert await timed_run(scenario, log) < 50
    assert not worker.process.archive.is_worker
    for pause_s in (0, 120):
        await asyncio.sleep(pause_s)
        (problem,) = texts((await health_of(scenario, log)).problems)
        assert f"archiver {worker.address} reports" in problem
        assert "is unreachable from" in problem
    scenario.network.heal()
    await asyncio.sleep(30)
    assert (await health_of(scenario, log)).problems == ()
    assert (await read(log, "a"))[: len(records)] == records


@placed_test(archivers=4, units_per_chain=3)
async def test_status_reports_the_broken_link_that_stalls_a_retirement(scenario):
    log, records = await placed_archive(scenario)
    _, (leaving, staying, _) = worker_and_others(scenario)
    scenario.network.partition([leaving], [staying])
    retiring = asyncio.create_task(retire_archivers(log, [leaving], 10))
    await asyncio.sleep(30)
    assert not retiring.done()
    assert any(f"{leaving} cannot reach 1 " in e for e in await problems_of(scenario, log))
    scenario.network.heal()
    await retiring
    assert await problems_of(scenario, log) == ()
    assert await read(log, "a") == records


@placed_test(archivers=2, units_per_chain=2)
async def test_status_names_the_archivers_that_its_machine_does_not_reach(scenario):
    log, _ = await placed_archive(scenario)
    assert await problems_of(scenario, log) == ()
    addresses = [host.address for host in scenario.archivers]
    scenario.network.block([log.endpoint.address], addresses)
    began = log.endpoint.now()
    problems = await problems_of(scenario, log)
    assert log.endpoint.now() - began < 3
    assert sorted(each.partition(": ")[0] for each in problems) == [
        f"archiver {each} does not answer this machine" for each in addresses
    ]

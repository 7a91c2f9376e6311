"""The disk check: a server whose folder is gone exits, and one whose disk hangs counts as down."""

import asyncio

import pytest

from corfu.admin.admin_client import AdminClient
from corfu.admin.status import collect_status
from corfu.config import DISK_DOWN_S
from corfu.health.problems import ProblemCode
from corfu.runtime.disk_check import CHECK_INTERVAL_S
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from tests.sim.archive.cluster import archive_test, fill, read
from tests.sim.archive_store import URL, bucket_test
from tests.sim.cluster import cluster_test

pytestmark = pytest.mark.rule("disk-is-checked")

IDLE_HANG_S = 2 * CHECK_INTERVAL_S + DISK_DOWN_S
"""The time until an idle unit with a hung disk stops its replies to probes."""


@pytest.mark.parametrize("role", ["replicas", "units", "archivers"])
@archive_test()
async def test_server_exits_when_its_folder_is_removed(scenario, role):
    log = await scenario.archive_on()
    await log.append(b"x")
    host = getattr(scenario, role)[0]
    host.remove_folder()
    await asyncio.sleep(2 * CHECK_INTERVAL_S + 0.1)
    assert not host.running
    assert host.disk.names() == []


@pytest.mark.parametrize("is_worker", [True, False])
@archive_test(archivers=3)
async def test_hung_archiver_of_three_stops_neither_archiving_nor_deletions(scenario, is_worker):
    log = await scenario.archive_on()
    await fill(log, 5)
    await scenario.run_archive(log)
    host = next(e for e in scenario.archivers if e.process.archive.is_worker == is_worker)
    host.hang_disk()
    await fill(log, 5)
    records = await read(log, "a")
    # A command's timeout begins anew once the offsets are closed.
    await asyncio.sleep(4)
    await log.stream("b").delete(timeout=9)
    await scenario.run_archive(log, purges=False)
    assert await read(log, "a") == records
    assert host.address not in [each.address for each in log.archive.archivers]

    host.heal()
    await asyncio.sleep(10)
    await scenario.run_archive(log)
    assert len(log.archive.archivers) == 3
    assert scenario.data_files(0) == scenario.data_files(1) == scenario.data_files(2)


@archive_test(archivers=2)
async def test_archivers_stay_up_once_their_disks_are_known_to_be_slow(scenario):
    log = await scenario.archive_on()
    for host in scenario.archivers:
        host.set_disk_latency(DiskLatency(sync_s_min=3, sync_s_max=4, stall_probability=0))
    await fill(log, 5)
    await scenario.run_archive(log)
    lines = [list(host.log) for host in scenario.archivers]
    await fill(log, 5)
    await scenario.run_archive(log)
    assert [host.log for host in scenario.archivers] == lines


@cluster_test(units_per_chain=2, spares=1)
async def test_idle_unit_with_a_hung_disk_is_replaced_before_an_append_needs_it(world):
    await (await world.log()).append(b"x")
    await asyncio.sleep(5)
    world.units[0].hang_disk()
    await asyncio.sleep(IDLE_HANG_S + 10)
    assert 1 not in [unit.id for unit in world.leader.process.core.state.active.units]


@cluster_test()
async def test_unit_that_commits_makes_no_test_write(world):
    log, names = await world.log(), set()
    world.units[0].disk.before_operation = lambda _, name: names.add(name)
    for _ in range(30):
        await log.append(b"x")
        await asyncio.sleep(1)
    assert "disk-check.tmp" not in names
    await asyncio.sleep(3 * CHECK_INTERVAL_S)
    assert "disk-check.tmp" in names


async def failing_disks(world):
    """Return the subjects of the status's problems with disks, and all its other problems."""
    client, cluster = AdminClient(world.open_driver(None)), ",".join(map(str, world.sequencers))
    problems = (await collect_status(client, cluster, 1, world.loop.time)).problems
    failing = [each for each in problems if each.code is ProblemCode.DISK_FAILING]
    return [each.subject for each in failing], [str(e) for e in problems if e not in failing]


@pytest.mark.parametrize(("number", "appends"), [(1, True), (1, False), (3, False)])
@cluster_test(units_per_chain=2, spares=1)
async def test_status_names_the_hung_disk_of_a_unit_or_a_spare(world, number, appends):
    log = await world.log()
    await log.append(b"x")
    await asyncio.sleep(5)
    world.units[number - 1].hang_disk()
    if appends:
        await log.append(b"y")
    await asyncio.sleep(IDLE_HANG_S + 15)
    assert (await failing_disks(world))[0] == [f"unit {number}"]
    world.units[number - 1].heal()
    await asyncio.sleep(20)
    assert await failing_disks(world) == ([], [])


@pytest.mark.parametrize("fault", ["hangs", "fails"])
@pytest.mark.parametrize("store", ["", URL])
@bucket_test(archivers=3)
async def test_status_names_the_disk_of_an_idle_archiver(scenario, store, fault):
    await scenario.archive_on(store=store)
    await asyncio.sleep(10)
    host = scenario.archivers[0]
    if fault == "hangs":
        host.hang_disk()
    else:
        host.disk.fail_next_sync(times=100)
    await asyncio.sleep(IDLE_HANG_S + 1)
    assert (await failing_disks(scenario))[0] == [f"archiver {host.address}"]
    host.heal()
    await asyncio.sleep(10)
    assert await failing_disks(scenario) == ([], [])

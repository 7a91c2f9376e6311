"""The worker's commits while no cut fits in the archivers' folders."""

import asyncio

import pytest

from corfu.admin.placement import start_placement
from tests.sim.archive.cluster import archive_test
from tests.sim.shared_disks import Machine

pytestmark = [pytest.mark.more, pytest.mark.rule("space-in-order")]

RECORD_BYTES = 40_000

two_archivers = archive_test(archivers=2, units_per_chain=2, archiver={"file_bytes": 64 << 20})


async def with_failing_cut(scenario, free_bytes):
    """Leave each archiver this much room, and append a record. Return the log and the machines."""
    log = await scenario.archive_on()
    await start_placement(log, 30, copies=2)
    await log.append(b"first")
    await scenario.run_archive(log)
    machines = [Machine(1 << 20, host) for host in scenario.archivers]
    for machine, free in zip(machines, free_bytes, strict=True):
        machine.foreign_bytes = machine.free_bytes() - free
    await log.append(scenario.rng.randbytes(RECORD_BYTES))
    await log.archive.request_run(scenario.deadline(), purges=False)
    await asyncio.sleep(15)
    return log, machines


@pytest.mark.parametrize("free_bytes", [(20_000, 20_000), (70_000, 20_000), (20_000, 70_000)])
@two_archivers
async def test_repeated_failures_of_a_cut_commit_nothing(scenario, free_bytes):
    log, machines = await with_failing_cut(scenario, free_bytes)
    before = await log.archive.status(scenario.deadline())
    await asyncio.sleep(20)
    after = await log.archive.status(scenario.deadline())
    assert after.archived < after.closed_until
    assert after.number == before.number

    # There is no room for a second copy beside that of a failed attempt.
    for machine, free in zip(machines, free_bytes, strict=True):
        machine.foreign_bytes -= 70_000 - free
    await scenario.run_archive(log)


@pytest.mark.parametrize("free_bytes", [(20_000, 20_000), (500_000, 20_000), (20_000, 500_000)])
@two_archivers
async def test_growing_cut_commits_only_to_delete_its_earlier_files(scenario, free_bytes):
    log, _ = await with_failing_cut(scenario, free_bytes)
    before = await log.archive.status(scenario.deadline())
    for _ in range(5):
        await log.append(b"more")
        await asyncio.sleep(6)
    after = await log.archive.status(scenario.deadline())
    assert after.archived == before.archived
    assert max(len(scenario.data_files(number)) for number in range(2)) <= 3
    if max(free_bytes) < RECORD_BYTES:
        assert after.number == before.number

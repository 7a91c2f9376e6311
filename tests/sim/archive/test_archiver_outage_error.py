"""The error of a read while the only archiver is down."""

import asyncio

import pytest

import corfu
from tests.sim.archive.cluster import archive_test, fill, read


@pytest.mark.more
@archive_test()
async def test_scan_blames_the_archiver_if_the_leader_is_late_at_the_timeout(scenario):
    log = await scenario.archive_on()
    await fill(log, 1)
    await scenario.run_archive(log)
    scenario.archivers[0].kill()
    scan = asyncio.ensure_future(read(await scenario.log(), "a"))
    await asyncio.sleep(20)
    scenario.replicas[0].kill()
    with pytest.raises(corfu.UnavailableError, match=r"no archiver is running|archiver at"):
        await scan

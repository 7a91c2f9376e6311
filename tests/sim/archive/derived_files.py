"""Cuts and removes archive files whose offsets are not evicted."""

import pytest

from tests.sim.archive_store import URL

HOT_S = 3600
PLACES = pytest.mark.parametrize("store", ["", URL])


async def status_of(scenario, log):
    return await log.archive.status(scenario.deadline())


async def cut(scenario, log):
    """Wait until the log is archived, which evicts nothing with `HOT_S`."""
    tail = await log.tail()
    assert await log.archive.wait_for(lambda s: s.archived >= tail, scenario.deadline())
    return tail


def remove_files(scenario, *suffixes):
    for suffix in suffixes:
        scenario.bucket.remove(suffix)
    for host in scenario.archivers:
        for name in host.disk.names():
            if name.endswith(suffixes):
                host.disk.remove(name)

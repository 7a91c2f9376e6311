"""A full disk with the archive on: appends fail clearly, and deleting a stream lets them resume."""

import asyncio
import contextlib

import pytest

import corfu
from corfu.errors import AppendUnknownError, NotAppendedError
from tests.integration.archive.small_disk import mount
from tests.integration.archived_cluster import archived_cluster
from tests.integration.running import run

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(400)]

RECORD_BYTES = 500_000
RESUME_S_MAX = 60.0


async def fill(log):
    """Append until that is refused and the archiver is stuck. Return the acknowledged positions."""
    places = {"large": [], "small": []}
    while True:
        try:
            places["large"].append(await log.stream("large").append(bytes(RECORD_BYTES), timeout=2))
            places["small"].append(await log.stream("small").append(b"small", timeout=2))
        except (NotAppendedError, AppendUnknownError) as error:
            report = await log.archive.report(log.endpoint.now() + 10)
            is_stuck = any("the disk is full" in each.problem for each in report.archivers)
            if is_stuck and "is full" in str(error):
                return places


async def missing(log, name, places):
    return set(places) - {each.position async for each in log.stream(name).scan()}


@pytest.mark.parametrize("is_shared", [False, True], ids=["own disks", "one disk"])
async def test_full_disk_loses_nothing_and_appends_resume_after_stream_rm(tmp_path, is_shared):
    folder = tmp_path / "log"
    with contextlib.ExitStack() as mounts:
        if is_shared:
            mount(mounts, folder, 200)

        def prepare(_):
            if not is_shared:
                mount(mounts, folder / "storage-1", 100)
                mount(mounts, folder / "archiver-1", 100)

        async with (
            archived_cluster(folder, prepare=prepare) as cluster,
            corfu.connect(cluster.cluster) as log,
        ):
            async with asyncio.timeout(120):
                places = await fill(log)
            assert "the disk is full" in await run(cluster.cluster, "archive", "show")
            for name, acknowledged in places.items():
                assert not await missing(log, name, acknowledged)

            async with asyncio.timeout(RESUME_S_MAX):
                await run(cluster.cluster, "stream", "drop", "large")
                for _ in range(40):
                    places["small"].append(await append_when_possible(log))
            assert not await missing(log, "small", places["small"])
            assert await log.streams() == ["small"]
            assert all(process.status is None for process in cluster.processes)


async def append_when_possible(log):
    while True:
        with contextlib.suppress(NotAppendedError, AppendUnknownError):
            return await log.stream("small").append(bytes(RECORD_BYTES), timeout=2)

"""The archive together with an archiver and a backup of the last release."""

import asyncio
import random

import pytest

import corfu
from corfu.archiver.files.file_tree import NODE_ITEMS_MAX
from corfu.tools.cli.local.processes import Process, Program, stop_all
from corfu.types import Address
from tests.integration.archived_cluster import archived_cluster, evict_all
from tests.integration.releases import old_prefix
from tests.integration.running import (
    command,
    program_output,
    run,
)

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(400)]


async def test_tasks_run_beside_an_archiver_of_the_last_release(tmp_path):
    old = await asyncio.to_thread(old_prefix)
    async with (
        archived_cluster(tmp_path / "log", archivers=2, upgraded=False) as cluster,
        corfu.connect(cluster.cluster) as log,
    ):
        serve = "archive", "serve", "--data", str(tmp_path / "a"), "--listen", "127.0.0.1:0"
        argv = *old, *command(*serve), "--cluster", cluster.cluster
        program = Program("archiver", 3, Address("127.0.0.1", 0), tmp_path / "a", argv)
        archiver = Process(program, tmp_path / "archiver.log")
        try:
            await archiver.ready()
            records = [b"%06d" % n * 80_000 for n in range(60)]
            for data in records:
                await log.stream("s").append(data)
            await evict_all(log)
            assert [record.data async for record in log.stream("s").scan()] == records
            assert archiver.status is None, archiver.output()
            assert "are reassigned" not in "".join(each.output() for each in cluster.processes)
        finally:
            await stop_all([archiver])


async def test_backup_of_the_last_release_continues_with_a_manifest_that_has_pages(tmp_path):
    async def old_backup(*words):
        argv = *await asyncio.to_thread(old_prefix), *command("backup", *words, tmp_path / "backup")
        await asyncio.to_thread(program_output, cluster, *argv)

    records = [random.Random(number).randbytes(70_000) for number in range(80)]
    async with (
        archived_cluster(tmp_path / "log", options=("--file-bytes", "64K")) as cluster,
        corfu.connect(cluster.cluster) as log,
    ):
        await log.append(records[0])
        await evict_all(log)
        await old_backup("create")
        for data in records[1:]:
            await log.append(data)
        await evict_all(log)
        assert len(list(cluster.folder.glob("archiver-1/*.data"))) > NODE_ITEMS_MAX
        await run(cluster.cluster, "backup", "create", tmp_path / "backup")
        assert any((tmp_path / "backup").glob("*.page"))
        await old_backup("verify")
        assert [each.data async for each in log.scan()] == records

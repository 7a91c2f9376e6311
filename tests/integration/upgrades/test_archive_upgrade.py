"""The archive together with clients, servers and folders of earlier versions."""

import asyncio
import json
import random
import subprocess
import sys

import pytest

import corfu
from corfu.archiver.files.file_tree import NODE_ITEMS_MAX
from corfu.sync import connect
from corfu.tools.cli.local.processes import Process, Program, stop_all
from corfu.types import Address
from tests.integration.archived_cluster import archived_cluster, evict_all
from tests.integration.releases import LAST_RELEASE, old_environment, on_free_ports, unpacked
from tests.integration.running import (
    DEADLINE_S,
    command,
    dev,
    eventually,
    remove_journals,
    run,
    succeeded,
)

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(400)]

OLD_CLIENT = """
import asyncio, json, sys
import corfu

assert not hasattr(corfu, "ArchiveFileError")
cluster, archived, hot = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])

async def take(records, count):
    found = []
    async for record in records:
        found.append(record.data.decode())
        if len(found) == count:
            break
    return found

async def main():
    async with corfu.connect(cluster, timeout=10) as log:
        stream = log.stream("s")

        async def read():
            return (await log.read(archived)).data.decode()

        async def seek():
            return str(await log.seek(0))

        async def group():
            async with log.group("old", streams=["s"]) as member:
                return await take(member, 1)

        async def append():
            return (await log.read(await stream.append(b"appended"))).data.decode()

        calls = {
            "scan": lambda: take(log.scan(), 9),
            "scan stream": lambda: take(stream.scan(), 9),
            "follow": lambda: take(log.follow(corfu.EARLIEST), 1),
            "follow stream": lambda: take(stream.follow(corfu.EARLIEST), 1),
            "read": read,
            "seek": seek,
            "group": group,
            "scan the units": lambda: take(stream.scan(hot), 9),
            "append": append,
        }
        results = {}
        for name, call in calls.items():
            try:
                results[name] = await asyncio.wait_for(call(), 15)
            except corfu.CorfuError as error:
                results[name] = type(error).__name__
        print(json.dumps(results))

asyncio.run(main())
"""


async def test_clients_of_the_second_release_get_an_error_for_evicted_offsets(tmp_path):
    env = old_environment("038a95d_gateway")
    async with archived_cluster(tmp_path / "log") as cluster, corfu.connect(cluster.cluster) as log:
        await run(cluster.cluster, "archive", "on", "--hot", "1h")
        archived = await log.stream("s").append(b"archived")
        await run(cluster.cluster, "archive", "run", "--purge")
        hot = await log.stream("s").append(b"hot")
        # The units learn of the eviction with the leader's next probe.
        async with asyncio.timeout(DEADLINE_S):
            while (results := await old_client(cluster, env, archived, hot))["read"] == "archived":
                assert results["scan"][:2] == ["archived", "hot"]
        assert results.pop("scan the units")[0] == "hot"
        assert results.pop("append") == "appended"
        assert set(results.values()) == {"ConflictError"}, results
        # The old member has not moved its group past the archived record.
        async with log.group("old", streams=["s"]) as member:
            assert (await anext(aiter(member))).data == b"archived"


async def old_client(cluster, env, archived, hot):
    argv = sys.executable, "-c", OLD_CLIENT, cluster.cluster, str(archived.offset), str(hot.offset)
    output = await asyncio.to_thread(subprocess.check_output, argv, env=env, timeout=4 * DEADLINE_S)
    return json.loads(output)


def lacks_only_gateways(status):
    """Accept the problem that a stored cluster reports once its gateways' leases have expired."""
    problems = json.loads(status.stdout)["problems"]
    return all(each.startswith("no Kafka gateway is running") for each in problems)


def test_folder_of_the_third_release_is_read_by_key_at_once_and_gains_indexes(tmp_path):
    folder = on_free_ports(unpacked("3368f5f5", tmp_path) / "cluster")
    # The archiver lacks this dictionary, so it cannot decode all entries.
    options = {"key": folder / "admin.key", "dictionary": tmp_path / "pages.dict"}
    with dev(folder) as cluster, connect(cluster.cluster, **options) as log:
        eventually(lambda: cluster.with_key("admin", "status -o json"), lacks_only_gateways)
        records = list(log.scan(streams=log.streams()))
        first_keys = {each.stream: each.key for each in reversed(records) if each.key}
        assert len(first_keys) > 5

        def compare():
            for name, key in first_keys.items():
                own = [each for each in records if (each.stream, each.key) == (name, key)]
                assert list(log.stream(name).scan(key=key)) == own

        compare()
        eventually(lambda: cluster.as_admin("archive show")["unindexed_files"], lambda n: n == 0)
        assert len(list(folder.glob("archiver-1/*.keys"))) >= 2
        # An idle unit writes a posting file once it has 64 entries.
        for _ in range(2 * 64):
            log.append(b"")
        eventually(lambda: all(any(unit.glob("postings-*")) for unit in folder.glob("storage-?")))
        compare()
    remove_journals(tmp_path)


async def test_tasks_run_beside_an_archiver_of_the_last_release(tmp_path):
    old = await asyncio.to_thread(old_environment, LAST_RELEASE)
    async with (
        archived_cluster(tmp_path / "log", archivers=2) as cluster,
        corfu.connect(cluster.cluster) as log,
    ):
        serve = "archive", "serve", "--data", str(tmp_path / "a"), "--listen", "127.0.0.1:0"
        variables = [f"{name}={old[name]}" for name in ("PYTHONPATH", "PYTHONSAFEPATH")]
        argv = "env", *variables, *command(*serve), "--cluster", cluster.cluster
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


async def test_old_backup_command_works_until_the_manifest_has_pages(tmp_path):
    async def old_backup(path):
        argv = command("backup", "create", path, "--cluster", cluster.cluster)
        options = {"capture_output": True, "env": old, "timeout": 4 * DEADLINE_S}
        return await asyncio.to_thread(subprocess.run, argv, **options)

    old = await asyncio.to_thread(old_environment, "8c6af613")
    records = [random.Random(number).randbytes(70_000) for number in range(80)]
    async with (
        archived_cluster(tmp_path / "log", options=("--file-bytes", "64K")) as cluster,
        corfu.connect(cluster.cluster) as log,
    ):
        await log.append(records[0])
        await evict_all(log)
        succeeded(await old_backup(tmp_path / "backup"))
        for data in records[1:]:
            await log.append(data)
        await evict_all(log)
        assert len(list(cluster.folder.glob("archiver-1/*.data"))) > NODE_ITEMS_MAX
        assert b"upgrade corfu-log" in (await old_backup(tmp_path / "refused")).stderr
        await run(cluster.cluster, "backup", "create", tmp_path / "backup")
        assert any((tmp_path / "backup").glob("*.page"))
        assert [each.data async for each in log.scan()] == records

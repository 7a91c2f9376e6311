"""The archive together with clients, servers and folders of earlier versions."""

import asyncio
import json
import random
import subprocess
import sys

import pytest

import corfu
from corfu.archiver.file_tree import NODE_ITEMS_MAX
from corfu.sync import connect
from corfu.tools.cli.local.processes import Process, Program, stop_all
from corfu.types import Address
from tests.integration.archived_cluster import archived_cluster, evict_all
from tests.integration.releases import mixed_cluster, old_environment, on_free_ports, unpacked
from tests.integration.running import (
    DEADLINE_S,
    attempt,
    command,
    dev,
    eventually,
    remove_journals,
    run,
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
    env = old_environment("038a95d_gateway", tmp_path / "old")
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


async def test_archive_stays_off_until_every_replica_and_unit_is_upgraded(tmp_path):
    new = "sequencer-1", "sequencer-2", "storage-1", "storage-2", "storage-3"

    async def turn_on():
        result = await attempt(cluster, "archive", "on", "--hot", "0")
        return result.returncode, result.stderr.decode()

    async with mixed_cluster(tmp_path, "4e09e03_servers", new) as cluster:
        status, error = await turn_on()
        assert (status, "replica 3" in error, "upgrade" in error) == (3, True, True), error

        await cluster.replace("sequencer-3", old=False)
        serve = "archive", "serve", "--data", str(tmp_path / "a"), "--listen", "127.0.0.1:0"
        argv = *command(*serve), "--cluster", cluster.cluster
        program = Program("archiver", 1, Address("127.0.0.1", 0), tmp_path / "a", argv)
        cluster.running["archiver"] = Process(program, tmp_path / "archiver.log")
        await cluster.running["archiver"].ready()
        status, error = await turn_on()
        assert (status, "units [4]" in error, "upgrade" in error) == (2, True, True), error
        assert b"the archive is off" in (await attempt(cluster, "archive", "show")).stdout

        await cluster.replace("storage-4", old=False)
        assert (await turn_on())[0] == 0
        async with corfu.connect(cluster.cluster) as log:
            place = await log.append(b"archived")
            await run(cluster.cluster, "archive", "run", "--purge")
            assert (await log.read(place)).data == b"archived"


def test_archive_of_the_third_release_is_read_by_key_at_once_and_gains_indexes(tmp_path):
    folder = on_free_ports(unpacked("3368f5f5", tmp_path) / "cluster")
    # The archiver lacks this dictionary, so it cannot decode all entries.
    options = {"key": folder / "admin.key", "dictionary": tmp_path / "pages.dict"}
    with dev(folder) as cluster, connect(cluster.cluster, **options) as log:
        eventually(lambda: cluster.with_key("admin", "status"), lambda done: done.returncode == 0)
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
        compare()
    remove_journals(tmp_path)


async def test_tasks_run_beside_an_archiver_of_a_release(tmp_path):
    old = await asyncio.to_thread(old_environment, "8c6af613", tmp_path / "old")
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


async def test_manifest_gets_pages_only_after_the_upgrade(tmp_path):
    folder, backup, records = tmp_path / "archiver", tmp_path / "backup", []
    async with mixed_cluster(tmp_path, "8c6af613") as cluster:
        old = cluster.old

        async def start_archiver(env):
            if "archiver" in cluster.running:
                await stop_all([cluster.running["archiver"]])
            options = "--cluster", cluster.cluster, "--listen", "127.0.0.1:0", "--file-bytes", "64K"
            argv = tuple(command("archive", "serve", "--data", folder, *options))
            prefix = (
                ()
                if env is None
                else ("env", "PYTHONSAFEPATH=1", f"PYTHONPATH={env['PYTHONPATH']}")
            )
            program = Program("archiver", 1, Address("127.0.0.1", 0), folder, (*prefix, *argv))
            cluster.running["archiver"] = Process(program, tmp_path / "archiver.log")
            await cluster.running["archiver"].ready()

        async def has_pages_after_appending(count):
            async with corfu.connect(cluster.cluster) as log:
                for _ in range(count):
                    records.append(random.Random(len(records)).randbytes(70_000))
                    await log.append(records[-1])
                await evict_all(log)
            return any(folder.glob("*.page"))

        async def old_backup(path):
            argv = command("backup", "create", path, "--cluster", cluster.cluster)
            return await asyncio.to_thread(
                subprocess.run, argv, capture_output=True, env=old, timeout=4 * DEADLINE_S
            )

        await start_archiver(old)
        await run(cluster.cluster, "archive", "on", "--hot", "0")
        for id_ in cluster.replicas:
            await cluster.replace(f"sequencer-{id_}", old=False)
        await start_archiver(None)
        assert not await has_pages_after_appending(80)
        assert len(list(folder.glob("*.data"))) > NODE_ITEMS_MAX
        assert (await old_backup(backup)).returncode == 0
        await start_archiver(old)
        assert not await has_pages_after_appending(1)

        await start_archiver(None)
        await run(cluster.cluster, "sequencer", "upgrade")
        assert await has_pages_after_appending(1)
        assert b"upgrade corfu-log" in (await old_backup(tmp_path / "other")).stderr
        await run(cluster.cluster, "backup", "create", backup)
        assert any(backup.glob("*.page"))
        await start_archiver(None)
        async with corfu.connect(cluster.cluster) as log:
            assert [each.data async for each in log.scan()] == records

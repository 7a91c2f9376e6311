"""`corfu archive`, and the commands for the policies of streams, with real processes."""

import asyncio
import json
import subprocess

import pytest
from confluent_kafka import Producer

import corfu
from tests.integration.archived_cluster import archived_cluster
from tests.integration.gateways import create_topic
from tests.integration.manual.pages import blocks, started
from tests.integration.running import (
    DEADLINE_S,
    SMALL_SHAPE,
    command,
    complaint,
    dev,
    environment,
    free_shape,
    local_cluster,
    on_terminal,
    program_output,
    run,
    run_dev,
    run_json,
)
from tests.integration.running import corfu as run_corfu

pytestmark = [pytest.mark.processes, pytest.mark.more]


async def fails(cluster, *arguments):
    """Return the exit status and the last line of stderr of a command that must fail."""
    done = await asyncio.to_thread(run_corfu, *arguments, cluster=cluster.cluster)
    assert done.returncode, done.stdout
    assert b"Traceback" not in done.stderr
    return done.returncode, done.stderr.decode().splitlines()[-1]


async def data_of(log, name):
    return [each.data async for each in log.stream(name).scan()]


async def answer(cluster, reply, *arguments):
    return await asyncio.to_thread(on_terminal, cluster, *arguments, typed=reply + b"\n")


def test_dev_with_an_archive_starts_its_archivers_again_without_the_flag(tmp_path):
    folder, shape = tmp_path / "log", free_shape()
    write = "seq 3 | corfu append --stream a && corfu archive run --purge"
    run_dev(
        folder, *shape, "--require-keys", "--archivers", "2", "--hot", "5m", "--", "sh", "-c", write
    )
    output = run_dev(folder, "--", "sh", "-c", "corfu read && corfu archive show -o json")
    *records, shown = output.splitlines()
    shown = json.loads(shown)
    assert records == ["1", "2", "3"]
    assert (shown["hot_s"], shown["hot_bytes"], len(shown["archivers"])) == (300, None, 2)
    assert shown["evicted_until"] == shown["archived_until"] > 0


def test_archiver_refuses_a_locked_folder_a_foreign_one_and_a_missing_key(tmp_path):
    def serve(cluster, folder):
        result = run_corfu(
            "archive", "start", "--data", str(folder), "--listen", "127.0.0.1:0", cluster=cluster
        )
        return result.returncode, result.stderr.decode().splitlines()[-1]

    folder = tmp_path / "first" / "archiver-1"
    with dev(folder.parent, *free_shape(), "--archive") as first:
        status, error = serve(first.cluster, folder)
        assert (status, "in use by another process" in error) == (5, True)
    with dev(tmp_path / "second", *free_shape(), "--no-archive") as second:
        status, error = serve(second.cluster, folder)
        assert (status, "belongs to cluster" in error) == (5, True)
        status, error = serve(second.cluster, folder.parent / "storage-1")
        assert (status, "another kind of server" in error) == (5, True)
        result = run_corfu("archive", "on", cluster=second.cluster)
        assert (result.returncode, "no archiver is running" in complaint(result)) == (1, True)
        result = run_corfu("retention", "set", "--stream", "a", "--forever", cluster=second.cluster)
        assert (result.returncode, "the archive is off" in complaint(result)) == (2, True)
    with dev(tmp_path / "third", *free_shape(), "--require-keys") as third:
        status, error = serve(third.cluster, tmp_path / "new")
        assert (status, "--key cluster.key" in error) == (2, True)


async def test_streams_expire_and_are_trimmed_and_deleted_only_when_confirmed(tmp_path):
    async with archived_cluster(tmp_path) as cluster, corfu.connect(cluster.cluster) as log:
        records = [b"%d" % n * 100_000 for n in range(10)]
        places = [await log.stream("clicks").append(each) for each in records]
        await log.stream("scratch").append(b"secret-1234")
        await log.stream("orders").append(b"kept")
        await run(cluster, "retention", "set", "--stream", "orders", "--forever")
        await run(cluster, "archive", "run")

        trim = "stream", "trim", "clicks", str(places[2].offset)
        assert 200_000 <= (await run_json(cluster, *trim, "--dry-run"))["archived_bytes"] < 300_000
        limit = "retention", "set", "--bytes", "300k"
        plan = await run_json(cluster, *limit, "--dry-run")
        assert 500_000 <= plan["going_bytes"] < 800_000 < plan["held_bytes"]
        for arguments in (
            trim,
            limit,
            ("stream", "drop", "clicks"),
            (*limit, "--stream", "clicks"),
        ):
            status, text = await answer(cluster, b"n", *arguments)
            assert (status, "permanently deletes" in text) == (1, True), text
        await run(cluster, "archive", "run", "--purge")
        assert await data_of(log, "clicks") == records

        assert (await answer(cluster, b"y", *trim))[0] == 0
        assert await data_of(log, "clicks") == records[2:]
        async with log.group("readers", streams=["scratch"]):
            assert (
                "corfu group drop readers" in (await fails(cluster, "stream", "drop", "scratch"))[1]
            )
        await run(cluster, "group", "drop", "readers")
        await run(cluster, "stream", "drop", "scratch")
        assert await run(cluster, "stream", "ls") == "clicks\norders\n"
        assert (await fails(cluster, "stream", "show", "scratch"))[0] == 2

        await run(cluster, *limit)
        await run(cluster, "archive", "run", "--purge")
        kept = await data_of(log, "clicks")
        assert kept in (records[-3:], records[-4:], records[-5:])
        listed = await run_json(cluster, "stream", "ls")
        assert [(each["name"], each["records"], each["policy"]["set_by"]) for each in listed] == [
            ("clicks", len(kept), None),
            ("orders", 1, "admin"),
        ]
        shown = await run_json(cluster, "stream", "show", "clicks")
        assert shown["last"]["offset"] == places[-1].offset
        files = (tmp_path / "archiver-1").glob("*.data")
        assert not any(b"secret-1234" in file.read_bytes() for file in files)
        whole = "trim", str(await log.tail())
        warning = (await answer(cluster, b"n", *whole))[1]
        assert "the trim keeps held records: stream orders is kept forever" in warning


async def test_lost_file_is_named_by_reads_and_can_be_abandoned(tmp_path):
    async with archived_cluster(tmp_path) as cluster, corfu.connect(cluster.cluster) as log:
        await log.stream("a").append(b"lost-1234")
        await run(cluster, "archive", "run", "--purge")
        await log.stream("a").append(b"kept")
        await run(cluster, "archive", "run", "--purge")
        files = (tmp_path / "archiver-1").glob("*.data")
        (file,) = (each for each in files if b"lost-1234" in each.read_bytes())
        status, error = await fails(cluster, "archive", "abandon", file.name, "--yes")
        assert (status, "has an intact copy" in error) == (1, True)

        archiver = cluster.process("archiver", 1)
        assert await archiver.terminate() == 0
        status, error = await fails(cluster, "archive", "run", "--timeout", "1")
        assert (status, "no archiver is running" in error) == (4, True)
        file.unlink()
        await cluster.restart(archiver)
        assert file.name in (await fails(cluster, "read", "--timeout", "2"))[1]
        assert "--yes" in (await fails(cluster, "archive", "abandon", file.name))[1]
        await run(cluster, "archive", "abandon", file.name, "--yes")
        assert "lost" in (await fails(cluster, "read"))[1]
        assert await run(cluster, "read", "--stream", "a", "--skip-lost") == "kept\n"


async def test_lost_manifest_is_rebuilt_from_the_files_or_a_backup_or_abandoned(tmp_path):
    backup, rebuild = str(tmp_path / "backup"), ("archive", "rebuild")

    async def lose(*patterns):
        archiver = cluster.process("archiver", 1)
        assert await archiver.terminate() == 0
        files = [file for each in patterns for file in (folder / "archiver-1").glob(each)]
        for file in files:
            file.unlink()
        await cluster.restart(archiver)
        return files[0].name

    folder = tmp_path / "cluster"
    async with archived_cluster(folder) as cluster, corfu.connect(cluster.cluster) as log:
        await log.stream("a").append(b"record")
        await run(cluster, "archive", "run", "--purge")
        await run(cluster, "backup", backup)
        await lose("*.manifest")
        assert "would be rebuilt, with 1 data file" in await run(cluster, *rebuild, "--dry-run")
        assert "is rebuilt" in await run(cluster, *rebuild)
        await lose("*.manifest", "*.data")
        status, error = await fails(cluster, *rebuild)
        assert (status, "--yes" in error) == (2, True)
        report = await run_json(cluster, *rebuild, "--from", backup)
        assert (report["verified"], len(report["copied"])) == (True, 1)
        assert await run(cluster, "read", "--stream", "a") == "record\n"
        await run(cluster, "archive", "abandon", await lose("*.manifest", "*.data"), "--yes")
        assert "lost" in (await fails(cluster, "read"))[1]


def fill_topic(servers, name, configs):
    create_topic(servers, name, configs=configs)
    producer = Producer({"bootstrap.servers": servers, "log_level": 0})
    for value in (b"1", b"2"):
        producer.produce(name, value, b"key")
    assert producer.flush(DEADLINE_S) == 0


async def test_guide_runs_as_written_and_old_configs_delete_only_after_adoption(tmp_path):
    script = "".join(blocks("operate/retention.md", "sh"))
    # Only a cluster that has started without an archive has topics to adopt.
    settings = ("idle_archive=false",)
    async with local_cluster(tmp_path, **SMALL_SHAPE, gateways=1, settings=settings) as cluster:
        async with corfu.connect(cluster.cluster) as log:
            for name in ("clicks", "orders", "prices", "scratch"):
                await log.stream(name).append(b"x")
        configs = {"cleanup.policy": "compact"}
        serve = command("archive", "start", "--data", str(tmp_path / "a"), "--listen=127.0.0.1:0")
        env = environment(cluster.cluster)
        archiver = await asyncio.create_subprocess_exec(*serve, env=env, stdout=subprocess.PIPE)
        try:
            assert (await archiver.stdout.readline()).startswith(b"ready")
            await asyncio.to_thread(fill_topic, cluster.kafka, "events", configs)
            await shell(cluster, f"corfu archive on\n{script}")
            async with corfu.connect(cluster.cluster) as log:
                await check_adoption(cluster, log)
                assert await data_of(log, "clicks") == []
                await log.stream("clicks").append(b"y")
                await started(
                    blocks("operate/retention.md", "python")[0], {"corfu": corfu, "log": log}
                )
                assert await data_of(log, "clicks") == []
        finally:
            archiver.terminate()
            assert await archiver.wait() == 0


async def shell(cluster, script):
    await asyncio.to_thread(program_output, cluster, "sh", "-ec", script, seconds=3 * DEADLINE_S)


async def check_adoption(cluster, log):
    assert (await run_json(cluster, "archive", "show"))["unadopted"] == ["events"]
    assert "set its policy" in (await fails(cluster, "retention", "off", "--stream", "events"))[1]
    # Removing an admin's policy must not expose a compacted topic to the log's retention.
    await run(cluster, "retention", "set", "--stream", "events", "--forever")
    policy = await run_json(cluster, "retention", "off", "--stream", "events")
    assert (policy["set_by"], policy["inherits"]) == ("unadopted", False)
    await run(cluster, "archive", "run", "--purge")
    assert await data_of(log, "events") == [b"1", b"2"]

    assert "no stream 'evnets'" in (await fails(cluster, "archive", "adopt", "events", "evnets"))[1]
    assert (await run_json(cluster, "archive", "show"))["unadopted"] == ["events"]
    await run(cluster, "archive", "adopt", "events")
    await run(cluster, "archive", "run", "--purge")
    assert await data_of(log, "events") == [b"2"]
    assert (await run_json(cluster, "archive", "show"))["unadopted"] == []


async def test_rebalance_and_retire_move_the_files(tmp_path):
    async with (
        archived_cluster(tmp_path, archivers=2) as cluster,
        corfu.connect(cluster.cluster) as log,
    ):
        await log.stream("a").append(b"kept")
        await run(cluster.cluster, "archive", "run", "--purge")
        shown = await run_json(cluster.cluster, "archive", "show")
        first, second = (each["address"] for each in shown["archivers"])
        assert "only 1 of its 2 copies" in (await fails(cluster, "archive", "retire", first))[1]
        moved = await run_json(cluster.cluster, "archive", "rebalance", "--copies=1", "--yes")
        assert moved == {"copies": 1, "archivers": 2}
        assert (await run_json(cluster.cluster, "archive", "retire", first))["retired"]
        shown = await run_json(cluster.cluster, "archive", "show")
        states = [(each["address"], each["state"]) for each in shown["archivers"]]
        assert states == [(second, "up"), (first, "retired")]
        assert await data_of(log, "a") == [b"kept"]

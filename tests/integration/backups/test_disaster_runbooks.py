"""Runs the disaster sections of the runbooks, with only their paths and addresses replaced."""

import asyncio
import contextlib
import re
import shutil

import pytest
from msgspec.structs import replace

import corfu
from corfu.runtime.disk import FileDisk
from corfu.storage_units.storage.identity import identity_version, read_identity, write_identity
from corfu.types import SyncMode
from tests.integration.manual.pages import blocks
from tests.integration.ports import cluster_base_port
from tests.integration.running import (
    attempt,
    background,
    environment,
    free_shape,
    healthy_status,
    local_cluster,
    program_output,
    run,
    run_dev,
    run_json,
    until,
)
from tests.integration.running import corfu as run_corfu

pytestmark = [pytest.mark.more, pytest.mark.processes, pytest.mark.timeout(400)]


def block_with(text, replacements):
    (block,) = (each for each in blocks("operate/runbooks.md", "sh") if text in each)
    pattern = "|".join(map(re.escape, replacements)) or "(?!)"
    return re.sub(pattern, lambda found: str(replacements[found[0]]), block)


async def follow(block, cluster, stack, log):
    """Run a block's commands. Servers are awaited until they are ready, and end with `stack`."""
    output = ""
    for line in block.splitlines():
        if line.endswith("&"):
            own = log / f"{len(list(log.iterdir()))}.log"
            stack.enter_context(background(line.split()[:-1], own, env=environment(cluster)))
            await until(lambda own=own: "ready" in own.read_text())
        else:
            output += await asyncio.to_thread(program_output, cluster, "sh", "-c", line)
    return output


async def kill(cluster, role, *ids):
    for id_ in ids:
        await cluster.process(role, id_).kill()


def files_in(*folders):
    return {path: path.read_bytes() for folder in folders for path in folder.iterdir()}


async def test_lost_majority_is_recovered_from_a_survivor_that_is_behind(tmp_path, monkeypatch):
    data, port = tmp_path / "data", cluster_base_port(2)
    async with local_cluster(data, chains=1, replicas=2, keys=True, failover=True) as cluster:
        monkeypatch.setenv("CORFU_KEY", str(data / "cluster.key"))
        survivor = data / "sequencer-1"
        assert b"stop its server" in (await attempt(None, "recover", "replicas", survivor)).stderr
        async with corfu.connect(cluster.cluster, timeout=60) as log:
            await log.stream("orders").append(b"known")
            await asyncio.to_thread(healthy_status, cluster)
            await kill(cluster, "sequencer", 1)
            await log.stream("orders").append(b"missed")
        await kill(cluster, "sequencer", 2, 3)
        before = files_in(survivor)
        unconfirmed = await attempt(None, "recover", "replicas", survivor)
        assert (unconfirmed.returncode, files_in(survivor)) == (2, before)
        places = {
            "/data": data,
            "10.0.0.1:9700": cluster.cluster.split(",")[0],
            "10.0.0.4:9700": f"127.0.0.1:{port}",
            "10.0.0.5:9700": f"127.0.0.1:{port + 1}",
        }
        with contextlib.ExitStack() as stack:
            output = await follow(block_with("recover replicas", places), cluster, stack, tmp_path)
            assert "no acknowledged entry is lost" in output
            await follow(block_with("/data/sequencer-4", places), cluster, stack, tmp_path)
            assert b"was removed by a recovery" in (await attempt(cluster, "status")).stdout
            whole = await attempt(cluster, "alive", places["10.0.0.1:9700"], "--whole")
            assert (whole.returncode, b"by a recovery" in whole.stdout + whole.stderr) == (1, True)
            with background(
                ["corfu-sequencer", "start", data / "sequencer-2"], env=environment(None)
            ) as old:
                assert await until(old.poll) == 4
            await follow(block_with("replace 2 10.0.0.4", places), cluster, stack, tmp_path)
            await run(cluster, "append", "--stream", "orders", stdin=b"after\n")
            records = await run(cluster, "read", "--stream", "orders")
            assert records.split() == ["known", "missed", "after"]
            assert (await run_json(cluster, "sequencer", "status"))["members"] == [1, 4, 5]


def test_log_without_replicas_is_salvaged_and_restored(tmp_path):
    data = tmp_path / "data"
    script = (
        "echo archived | corfu append --stream orders && corfu archive run --purge && "
        f"corfu backup {tmp_path / 'older'} && echo recent | corfu append --stream orders"
    )
    run_dev(data, *free_shape(chains=2), "--require-keys", "--archive", "--", "sh", "-ec", script)
    shutil.rmtree(data / "sequencer-1")
    units = sorted(data.glob("storage-?"))
    before = files_in(*units, data / "archiver-1")
    block = block_with("recover salvage", {"/data": data, "9800": cluster_base_port(12)})
    output = program_output(None, "sh", "-ec", block, cwd=tmp_path, seconds=300)
    assert "stream 1 is named recovered-1: key None, b'recent'" in output
    assert output.split()[-2:] == ["archived", "recent"]
    assert files_in(*units, data / "archiver-1") == before

    sources = "--archive", data / "archiver-1", "--directory", tmp_path / "older"
    partial = run_corfu("recover", "salvage", tmp_path / "partial", units[1], *sources, "--yes")
    assert partial.returncode == 1
    assert b"no folder of the chain 1 was given" in partial.stdout
    assert b"recovered-1" not in partial.stdout


async def test_chain_that_lost_power_keeps_its_flushed_entries(tmp_path):
    data, shape = tmp_path / "data", {"sequencers": 1, "chains": 1, "replicas": 2}
    async with local_cluster(data, sync=SyncMode.OS, **shape, failover=True) as cluster:
        assert b"no chain waits" in (await attempt(cluster, "recover", "chains")).stderr
        async with corfu.connect(cluster.cluster, timeout=60) as log:
            for record in (b"at-both", b"at-the-head", b"at-the-tail", b"at-neither"):
                last = await log.append(record)
        await kill(cluster, "storage", 1, 2)
        for id_, unflushed in ((1, b"at-the-tail"), (2, b"at-the-head")):
            lose_power(data / f"storage-{id_}", unflushed, b"at-neither")
            await cluster.restart(cluster.process("storage", id_))
        output = await follow(block_with("recover chains", {}), cluster, None, tmp_path)
        assert f"offsets that are LOST: 1\n  {last.offset} to {last.offset}\n" in output
        assert output.split()[-3:] == ["at-both", "at-the-head", "at-the-tail"]
        await run(cluster, "append", stdin=b"after\n")


def lose_power(folder, *unflushed):
    """Make a killed unit's folder look as after a reboot that has lost some records."""
    for path in folder.glob("journal-*"):
        content = path.read_bytes()
        for record in unflushed:
            content = content.replace(record, bytes(len(record)))
        path.write_bytes(content)
    with contextlib.closing(FileDisk(folder)) as disk:
        identity = replace(read_identity(disk), boot_id="an earlier boot")
        write_identity(disk, identity, identity_version(disk))

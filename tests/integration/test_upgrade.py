"""Rolling upgrades from the first release to the current version, and rollbacks.

`released/a2c3329_servers.tar.xz` has the old sources. A client of each version appends and reads
throughout.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from corfu import connect
from corfu.errors import OldReplicaError
from corfu.messages import KeyHash, Shape
from corfu.sequencer.paxos.storage import FORMAT_VERSION_MAX
from tests.filtering import Seen, entry_of, only, put
from tests.integration.releases import CHAINS, mixed_cluster
from tests.integration.running import (
    DEADLINE_S,
    attempt,
    background,
    command,
    complaint,
    environment,
    program_output,
    run,
    until,
)
from tests.size import sized

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(600)]

OLD = "a2c3329_servers"


OLD_CLIENT = """
import asyncio, sys
from pathlib import Path

import corfu

async def main(cluster, stop):
    number = 0
    async with corfu.connect(cluster) as log:
        while not stop.exists():
            data = b"old-%d" % number
            place = await log.append(data, timeout=60)
            assert (await log.read(place)).data == data
            number += 1
            await asyncio.sleep(0.01)
    print(number)

asyncio.run(main(sys.argv[1], Path(sys.argv[2])))
"""


async def test_servers_are_upgraded_and_rolled_back_one_at_a_time(tmp_path: Path) -> None:
    stop, pipe = tmp_path / "stop", subprocess.PIPE
    async with mixed_cluster(tmp_path, OLD) as cluster:
        names, address = cluster.names, cluster.cluster
        verify = command("verify", "--seconds", "3000", "--rate", "40", "-o", "json")
        with (
            background(
                [sys.executable, "-c", OLD_CLIENT, address, stop], env=cluster.old, stdout=pipe
            ) as old,
            background(verify, env=environment(cluster), stdout=pipe) as new,
        ):
            for name in names[:: sized(6, 6, 1)]:
                await cluster.replace(name, old=False)
            for name in names[:: -sized(6, 6, 1)]:
                await cluster.replace(name, old=True)
            stop.touch()
            appended = int((await asyncio.to_thread(old.communicate, timeout=DEADLINE_S))[0])
            new.send_signal(signal.SIGINT)
            told, _ = await asyncio.to_thread(new.communicate, timeout=100)
        found = json.loads(told)
        assert found["sound"], found
        assert appended > 50
        read = (await attempt(cluster, "read")).stdout.splitlines()
        own = [line for line in read if line.startswith(b"old-")]
        assert own == [b"old-%d" % number for number in range(appended)]


@pytest.mark.rule("all-know-the-directory", "old-versions-stay-out")
async def test_streams_wait_for_the_last_old_replica_and_then_shut_old_versions_out(tmp_path):
    async with mixed_cluster(tmp_path, OLD, new=("sequencer-1", "sequencer-2")) as cluster:
        last, folder = f"replica 3 at {cluster.replicas[3]}", tmp_path / "sequencer-3"
        assert (
            f"note: {last} runs a version without"
            in (await attempt(cluster, "status")).stdout.decode()
        )
        for leader in "31":
            await run(cluster, "sequencer", "transfer", leader)
            for words in (("stream", "create", "a"), ("retention", "set", "--time", "7d")):
                refused = await attempt(cluster, *words)
                assert refused.returncode == 3
                assert complaint(refused).startswith(f"corfu: {last} runs a version without")
        assert await cluster.running["sequencer-3"].terminate() == 0
        shutil.copytree(folder, tmp_path / "unopened")
        await cluster.start("sequencer-3", old=False)
        for name in "abcdefghijkl":
            await run(cluster, "stream", "create", name)
        assert (
            b"must be started or upgraded: 1, 2, 3, 4"
            in (await attempt(cluster, "retention", "show")).stdout
        )

        assert await cluster.running["sequencer-3"].terminate() == 0
        # The first release reports no version, so this new cluster waited to enable all features.
        with pytest.raises(AssertionError, match=f"identity: format version {FORMAT_VERSION_MAX}"):
            cluster.run_old("sequencer", "start", folder, "--listen", cluster.replicas[3])
        with pytest.raises(AssertionError, match="the cluster runs another version"):
            cluster.run_old(
                "sequencer", "format", tmp_path / "new", "--id", 4, "--join", cluster.cluster
            )

        # As if it had been taken back between showing what it knows and the first command.
        shutil.rmtree(folder)
        (tmp_path / "unopened").rename(folder)
        await cluster.start("sequencer-3", old=True)
        assert f"degraded: {last} runs" in (await attempt(cluster, "status")).stdout.decode()
        for name in "mno":
            await attempt(cluster, "sequencer", "transfer", "3", "--timeout", "1")
            await run(cluster, "stream", "create", name)

        await cluster.replace("sequencer-3", old=False)
        await run(cluster, "sequencer", "transfer", "3")
        assert (
            b"".join((await attempt(cluster, "stream", "ls")).stdout.split()) == b"abcdefghijklmno"
        )


OLD_READER = """
import sys, corfu.sync
with corfu.sync.connect(sys.argv[1]) as log:
    log.stream("topic").append(b"old")
    with log.group("readers", streams=["topic"]) as member:
        print(next(iter(member)).data)
"""


@pytest.mark.rule("all-know-the-directory", "old-versions-stay-out")
async def test_gateways_wait_for_the_last_old_replica_and_old_clients_continue(tmp_path):
    new = "sequencer-1", "sequencer-2"
    async with mixed_cluster(tmp_path, "4e09e03_servers", new) as cluster:
        last = f"^replica 3 at {cluster.replicas[3]} runs a version without Kafka gateways"
        async with connect(cluster.cluster) as log:
            deadline = log.endpoint.now() + 4 * DEADLINE_S
            for leader in "31":
                await run(cluster, "sequencer", "transfer", leader)
                await log.stream(f"under-{leader}").append(b"x", key=b"k")
                with pytest.raises(OldReplicaError, match=last):
                    await log.directory.open_gateways(deadline)
            await cluster.replace("sequencer-3", old=False)
            await log.directory.open_gateways(deadline)
            await log.directory.shape_streams(
                {"topic": Shape(3, KeyHash.CRC32, False, 0)}, deadline
            )
        argv = sys.executable, "-c", OLD_READER, cluster.cluster
        assert program_output(None, *argv, env=cluster.old) == "b'old'\n"
        assert await cluster.running["sequencer-3"].terminate() == 0
        with pytest.raises(AssertionError, match="identity: format version 4"):
            cluster.run_old(
                "sequencer", "start", tmp_path / "sequencer-3", "--listen", cluster.replicas[3]
            )


async def test_stream_is_read_from_tail_units_of_either_version(tmp_path: Path) -> None:
    seen, own = Seen(), []

    async def unwanted_entries_sent(reader) -> int:
        """Append to two streams, on both chains; follow and scan one of them."""
        async with connect(cluster.cluster) as writer:
            start = await writer.tail()
            for _ in range(4):
                for _ in CHAINS:
                    await put(writer, entry_of(2, size=20_000))
                own.append(await put(writer, entry_of(1)))
        await until(lambda: seen.reached > own[-1])
        assert seen.offsets == own
        before = reader.endpoint.counters().bytes_in
        assert (await Seen().read(reader, only(1), start, own[-1] + 1)).offsets == own[-4:]
        return (reader.endpoint.counters().bytes_in - before) // 20_000

    new = "storage-4", "sequencer-1", "sequencer-2", "sequencer-3"
    async with (
        mixed_cluster(tmp_path, OLD, new) as cluster,
        connect(cluster.cluster) as reader,
        asyncio.TaskGroup() as tasks,
    ):
        following = tasks.create_task(seen.read(reader, only(1)))
        assert await unwanted_entries_sent(reader) >= 4
        await cluster.replace("storage-2", old=False)
        assert await unwanted_entries_sent(reader) == 0
        await cluster.replace("storage-4", old=True)
        assert await unwanted_entries_sent(reader) >= 4
        following.cancel()


async def test_units_of_the_last_release_take_long_bursts_and_are_not_asked_for_heads(tmp_path):
    # One chain has an old head, the other an old tail unit.
    new = "storage-2", "storage-3"
    async with (
        mixed_cluster(tmp_path, "4e09e03_servers", new) as cluster,
        connect(cluster.cluster) as log,
    ):
        await log.append(b"finds the leader")
        offsets = [await log.append_entry(entry_of(1, size=900_000)) for _ in range(4)]
        for offset in offsets:
            assert list((await log.entry_at(offset)).records) == [bytes(900_000)]
        heads = log.heads(0, offsets[-1] + 1)
        found = [each async for some in heads for each in some if each.headers]
        assert [each.offset for each in found] == offsets
        assert {len(each.records) for each in found} == {0, 1}

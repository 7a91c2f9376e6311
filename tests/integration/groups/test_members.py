"""Leadership transfer and replica replacement with real processes, during appends."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from corfu import sync
from corfu.admin import sequencer_client
from corfu.tools.cli.common.common_options import CommonOptions
from corfu.tools.cli.common.connections import ask_replicas, open_leader_client, transfer_leader
from corfu.tools.cli.local.free_ports import HOST, free_base_port
from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.tools.cli.local.processes import Process, Program
from corfu.types import Address
from tests.integration.appending import ContinuousAppender, contents
from tests.integration.redundancy import status_of
from tests.integration.running import (
    DEADLINE_S,
    complaint,
    corfu,
    healthy_status,
    local_cluster,
    run_json,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]


@contextlib.asynccontextmanager
async def _joined(cluster: LocalCluster, id_: int, folder: Path) -> AsyncIterator[Process]:
    """Format a replica with --join, as an operator does, and start it."""
    address = Address(HOST, free_base_port(1))
    server = (sys.executable, "-m", "corfu.sequencer")
    made = await asyncio.create_subprocess_exec(
        *server, "format", str(folder), "--id", str(id_), "--join", cluster.cluster
    )
    assert await made.wait() == 0
    argv = (*server, "start", str(folder), "--listen", str(address))
    process = Process(Program("sequencer", id_, address, folder, argv), Path(f"{folder}.log"))
    try:
        await process.ready()
        yield process
    finally:
        await process.kill()


async def test_replica_that_joins_fetches_a_directory_of_many_parts(tmp_path):
    names = [f"{n:0200}" for n in range(1000)]
    async with local_cluster(tmp_path / "log", chains=1, replicas=1) as cluster:
        await run_json(cluster, "stream", "create", *names)
        async with _joined(cluster, 4, tmp_path / "replica-4") as new:
            for words in (("replace", "1", str(new.program.address)), ("transfer", "4")):
                await run_json(cluster, "sequencer", *words)
            listed = await run_json(cluster, "stream", "ls")
            assert [(each["id"], each["name"]) for each in listed] == list(enumerate(names, 1))


async def test_transfer_finds_a_leader_that_its_first_layout_lacks(tmp_path, monkeypatch):
    """A removed replica returns its last layout until it learns of its removal."""
    async with (
        local_cluster(tmp_path / "log", chains=1, replicas=1) as cluster,
        _joined(cluster, 4, tmp_path / "replica-4") as new,
        open_leader_client(CommonOptions(cluster.cluster)) as outdated,
    ):
        # The layout poll, or a redirect to another leader, would fetch the new layout.
        outdated._polling.cancel()
        follower = (await status_of(cluster)).replica % 3 + 1
        await run_json(cluster, "sequencer", "replace", str(follower), str(new.program.address))
        opened = contextlib.nullcontext(outdated)
        monkeypatch.setattr(sequencer_client, "leader_client", lambda *_: opened)
        await transfer_leader(cluster.cluster, 4, DEADLINE_S, dry_run=False)
        (status,) = await ask_replicas((new.program.address,), DEADLINE_S)
        assert status.granting


async def test_replica_replaced_under_appends_counts_for_a_majority(tmp_path: Path) -> None:
    async with (
        local_cluster(tmp_path / "log", chains=1, replicas=2, failover=True) as cluster,
        _joined(cluster, 4, tmp_path / "replica-4") as new,
        ContinuousAppender(cluster) as appending,
    ):
        await appending.more(20)
        old = (await status_of(cluster)).replica
        at = str(new.program.address)
        planned = await run_json(cluster, "sequencer", "replace", str(old), at, "--dry-run")
        assert planned["accepted"]
        assert planned["goal"] is None
        done = await run_json(cluster, "sequencer", "replace", str(old), at)
        assert done["goal"]["status"] == "done"
        # The one that was replaced ends by itself, and says why.
        replaced = cluster.process("sequencer", old)
        async with asyncio.timeout(DEADLINE_S):
            assert await replaced.ended() == 4
        await appending.more(20)
        status = await run_json(cluster, "sequencer", "status")
        assert status["members"] == sorted({1, 2, 3, 4} - {old})
        # That the caller's own list names the old one is no fault of the cluster.
        health = await asyncio.to_thread(healthy_status, cluster)
        assert str(replaced.program.address) in str(health["remarks"])
        # Of three members two are needed: the new one and one of the others.
        other = next(n for n in (1, 2, 3) if n != old)
        await cluster.process("sequencer", other).kill()
        await appending.more(20)
        # The same command again finds what was done.
        again = await run_json(cluster, "sequencer", "replace", str(old), at)
        assert again["accepted"]
    # Its id was used; another one is needed.
    refused = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "corfu.sequencer", "format", str(tmp_path / "again")),
        *("--id", "4", "--join", cluster.cluster),
        stderr=asyncio.subprocess.DEVNULL,
    )
    assert await refused.wait() == 1


async def test_commands_grow_a_cluster_of_one_and_remove_its_first_replica(tmp_path):
    async with (
        local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=1) as cluster,
        _joined(cluster, 2, tmp_path / "replica-2") as second,
        _joined(cluster, 3, tmp_path / "replica-3") as third,
    ):
        added = [str(second.program.address), str(third.program.address)]
        with await asyncio.to_thread(sync.connect, cluster.cluster) as idle:
            planned = await run_json(cluster, "sequencer", "add", *added, "--dry-run")
            assert (planned["cluster"], planned["goals"]) == (
                ",".join([cluster.cluster, *added]),
                [],
            )
            started = await run_json(cluster, "sequencer", "add", *added, "--no-wait")
            resumed = await run_json(cluster, "sequencer", "add", *added)
            assert [(each["id"], each["status"]) for each in resumed["goals"]] == [
                (each["id"], "done") for each in started["goals"]
            ]
            refused = corfu("sequencer", "rm", "1", "2", "3", cluster=cluster.cluster)
            assert refused.returncode == 1
            assert "1 to 7 replicas" in complaint(refused)
            removed = await run_json(cluster, "sequencer", "rm", "1", "2")
            assert removed["cluster"] == added[1]
            async with asyncio.timeout(DEADLINE_S):
                assert await cluster.process("sequencer", 1).ended() == 4
            await asyncio.to_thread(idle.append, b"x", timeout=DEADLINE_S)


# The replacement of a dead replica; the simulator's members do it amid faults.
@pytest.mark.long
async def test_permanently_killed_replica_is_replaced(tmp_path: Path) -> None:
    async with local_cluster(tmp_path / "log", chains=1, replicas=2, failover=True) as cluster:
        async with ContinuousAppender(cluster) as appending:
            await appending.more(20)
            await cluster.process("sequencer", 2).kill()
            async with _joined(cluster, 7, tmp_path / "replica-7") as new:
                at = str(new.program.address)
                await run_json(cluster, "sequencer", "replace", "2", at)
                await appending.more(20)
                # It is killed like any other, and comes back as a member.
                await new.kill()
                again = Process(new.program, new.log_path)
                try:
                    await again.ready()
                    await appending.more(20)
                    status = await run_json(cluster, "sequencer", "status")
                    assert status["members"] == [1, 3, 7]
                    assert await contents(cluster)
                finally:
                    await again.kill()
        assert await contents(cluster) == appending.acknowledged


async def test_transfer_and_sigterm_hand_over(tmp_path: Path) -> None:
    async with local_cluster(tmp_path / "log", chains=1, replicas=2) as cluster:
        async with ContinuousAppender(cluster) as appending:
            await appending.more(20)
            before = (await status_of(cluster)).replica
            heir = next(n for n in (1, 2, 3) if n != before)
            told = await run_json(cluster, "sequencer", "transfer", str(heir))
            assert (told["leader_before"], told["leader"]) == (before, heir)
            assert (await status_of(cluster)).replica == heir
            await appending.more(20)
            leader = cluster.process("sequencer", heir)
            leader.signal(signal.SIGTERM)
            async with asyncio.timeout(DEADLINE_S):
                assert await leader.ended() == 0
            # Before it ended another one had won: nobody waited for a timeout.
            assert "leads no more" in leader.output()
            await appending.more(20)
        assert await contents(cluster) == appending.acknowledged


async def test_invalid_replacements_are_refused(tmp_path: Path) -> None:
    async with local_cluster(tmp_path / "log", chains=1, replicas=2) as cluster:
        where = cluster.cluster
        nobody = corfu("sequencer", "replace", "1", f"{HOST}:{free_base_port(1)}", cluster=where)
        assert nobody.returncode == 3
        assert "no replica answers" in complaint(nobody)
        own = str(cluster.process("sequencer", 2).program.address)
        member = corfu("sequencer", "replace", "1", own, cluster=where)
        assert member.returncode == 1
        assert "used before" in complaint(member)
        stranger = corfu("sequencer", "transfer", "9", cluster=where)
        assert stranger.returncode == 1
        assert "not a member" in complaint(stranger)
        async with _joined(cluster, 4, tmp_path / "replica-4") as new:
            at = str(new.program.address)
            unknown = corfu("sequencer", "replace", "9", at, cluster=where)
            assert unknown.returncode == 1
            assert "replica 9 is not a member" in complaint(unknown)

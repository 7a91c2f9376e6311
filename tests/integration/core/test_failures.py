"""Killed processes and wrong data folders: the cluster continues without losing data."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

import corfu
from corfu.errors import AppendError
from corfu.tools.cli.local.free_ports import free_base_port
from corfu.tools.cli.local.local_cluster import LocalCluster, open_cluster
from corfu.tools.cli.local.processes import Process
from tests.integration.appending import ContinuousAppender, contents
from tests.integration.redundancy import leader_process, whole
from tests.integration.running import DEADLINE_S, local_cluster

pytestmark = pytest.mark.processes


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    async with local_cluster(tmp_path / "log", chains=2, replicas=2, failover=True) as running:
        yield running


async def test_leader_killed_during_appends_loses_nothing(cluster: LocalCluster) -> None:
    async with ContinuousAppender(cluster) as appending:
        await appending.more(50)
        killed = await leader_process(cluster)
        await killed.kill()
        await appending.more(50)
        await cluster.restart(killed)
        await appending.more(50)
    assert await contents(cluster) == appending.acknowledged


@pytest.mark.more
async def test_permanently_killed_unit_is_replaced_by_a_spare(tmp_path: Path) -> None:
    async with local_cluster(
        tmp_path / "log", chains=1, replicas=3, spares=1, failover=True
    ) as cluster:
        async with ContinuousAppender(cluster) as appending:
            await appending.more(200)
            await cluster.process("storage", 1).kill()  # the head
            killed_at = time.monotonic()
            await appending.more(20)
            resumed_s = time.monotonic() - killed_at
            status = await whole(cluster)
            await appending.more(20)
        assert resumed_s < 10, "about 1.5 s on an idle machine"
        stand_in = {id_ for s in status.layout.segments for chain in s.chains for id_ in chain}
        assert stand_in == {2, 3, 4}
        assert len(status.layout.segments) == 1, "merged: the spare holds the old entries, too"
        assert await contents(cluster) == appending.acknowledged
        # The spare alone is left of those that could show the old entries, but for one.
        await cluster.process("storage", 2).kill()
        assert await contents(cluster) == appending.acknowledged


@pytest.mark.more
async def test_cluster_continues_after_a_clean_shutdown(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    async with local_cluster(folder, sequencers=1, chains=1, replicas=2) as cluster:
        async with ContinuousAppender(cluster) as appending:
            await appending.more(20)
        killed = await cluster.stop()
        assert killed == []
        await cluster.start()
        await cluster.serving()
        assert await contents(cluster) == appending.acknowledged


@pytest.mark.more
async def test_cluster_with_a_paused_process_shuts_down_cleanly(tmp_path: Path) -> None:
    async with local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=2) as cluster:
        cluster.process("storage", 1).pause()
        assert await cluster.stop() == []


def _complaint(arguments: list[str]) -> tuple[int, str]:
    """Run a server that must refuse to start; return its status and the one line it said."""
    result = subprocess.run(arguments, capture_output=True, timeout=DEADLINE_S, check=False)
    lines = result.stderr.decode().splitlines()
    assert len(lines) == 1, result
    assert result.stdout == b""
    return result.returncode, lines[0]


def _replaced(arguments: tuple[str, ...], changes: dict[str, str]) -> list[str]:
    return [changes.get(argument, argument) for argument in arguments]


@pytest.mark.more
@pytest.mark.parametrize("role", ["storage", "sequencer"])
async def test_servers_on_wrong_folders_refuse_to_start(tmp_path: Path, role: str) -> None:
    async with local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=1) as cluster:
        process = next(p for p in cluster.processes if p.program.role == role)
        argv, data = process.program.argv, str(process.program.data)

        status, line = _complaint(list(argv))  # it runs already
        assert status == 3, line
        assert "in use" in line

        status, line = _complaint(_replaced(argv, {data: str(tmp_path / "nowhere")}))
        assert status == 3, line

        (tmp_path / "empty").mkdir()
        status, line = _complaint(_replaced(argv, {data: str(tmp_path / "empty")}))
        assert status == 3, line

        (tmp_path / "file").write_text("")
        status, line = _complaint(_replaced(argv, {data: str(tmp_path / "file")}))
        assert status == 3, line

        await process.kill()
        copy = tmp_path / "copy"
        shutil.copytree(data, copy)
        identity = copy / "identity"
        identity.write_bytes(b"\xff" * len(identity.read_bytes()))
        status, line = _complaint(_replaced(argv, {data: str(copy)}))
        assert status == 3, line


@pytest.mark.more
async def test_unit_reports_an_address_in_use(tmp_path: Path) -> None:
    async with local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=2) as cluster:
        one, two = (cluster.process("storage", id_).program for id_ in (1, 2))
        await cluster.process("storage", 2).kill()
        status, line = _complaint(_replaced(two.argv, {str(two.address): str(one.address)}))
        assert status != 0
        assert str(one.address) in line


@pytest.mark.more
async def test_unit_of_another_cluster_at_the_same_address_is_not_accepted(
    tmp_path: Path,
) -> None:
    async with local_cluster(
        tmp_path / "log", sequencers=1, chains=1, replicas=2, failover=True
    ) as cluster:
        other = replace(cluster.shape, base_port=free_base_port(3))
        open_cluster(tmp_path / "other", lambda _: other).close()
        async with ContinuousAppender(cluster) as appending:
            await appending.more(10)
        rightful = cluster.process("storage", 2)
        await rightful.kill()
        argv = _replaced(
            rightful.program.argv,
            {str(rightful.program.data): str(tmp_path / "other" / "storage-2")},
        )
        stranger = Process(replace(rightful.program, argv=tuple(argv)), tmp_path / "stranger.log")
        try:
            await stranger.ready()
            async with corfu.connect(cluster.cluster) as log:
                # It fails, or is settled by the survivor, which goes on without unit 2.
                with contextlib.suppress(AppendError):
                    await log.append(b"must not be on the stranger", timeout=1.5)
                with pytest.raises(AppendError):
                    await log.append(b"must not be on the stranger", timeout=1.5)
        finally:
            await stranger.kill()
        await cluster.restart(rightful)
        async with ContinuousAppender(cluster) as again:
            await again.more(10)
        found = await contents(cluster)
        # Both appends had an unknown outcome, so each may have been completed since.
        late = {position for position, data in found.items() if data.startswith(b"must not")}
        assert len(late) <= 2
        expected = appending.acknowledged | again.acknowledged
        assert {p: data for p, data in found.items() if p not in late} == expected

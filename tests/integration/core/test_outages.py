"""What still works during a partial outage, and what the commands report."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from corfu import connect
from corfu.tools.cli.local.local_cluster import LocalCluster
from tests.integration.running import Result, attempt, local_cluster, until

pytestmark = [pytest.mark.processes, pytest.mark.more]


async def status_when(cluster: LocalCluster, condition: Callable[[str], bool]) -> Result:
    """Return the first result of `corfu status` whose text satisfies a condition."""
    return await until(
        lambda: attempt(cluster, "status"), lambda done: condition(done.stdout.decode())
    )


async def test_appends_continue_and_status_gives_advice_while_a_chain_is_down(
    tmp_path: Path,
) -> None:
    async with local_cluster(
        tmp_path / "log", sequencers=1, chains=2, replicas=1, failover=True
    ) as cluster:
        async with connect(cluster.cluster, timeout=10) as log:
            before = [await log.append(b"%d" % number) for number in range(4)]
            gone = cluster.process("storage", 1 + before[1].offset % 2)
            await gone.kill()
            said = await status_when(cluster, lambda text: "corfu chain abandon" in text)
            assert said.returncode == 1
            assert f"corfu chain abandon {gone.program.id}" in said.stdout.decode()
            after = await asyncio.gather(*(log.append(b"%d" % number) for number in range(4, 9)))
            after += [await log.append(b"%d" % number) for number in range(9, 12)]
            replica = cluster.process("sequencer", 1)
            await replica.kill()
            await cluster.restart(replica)
            after.append(await log.append(b"12", timeout=60))
            assert [int((await log.read(each)).data) for each in after] == list(range(4, 13))
        read = await attempt(cluster, "read", "--from", str(before[0].offset), "--timeout", "2")
        assert (read.returncode, read.stdout) == (3, b"0\n")
        assert f"offset {before[1].offset}" in read.stderr.decode()
        await cluster.restart(gone)
        whole = await attempt(cluster, "read")
        assert sorted(map(int, whole.stdout.split())) == list(range(13))


async def test_read_without_a_majority_prints_what_units_hold(tmp_path: Path) -> None:
    async with local_cluster(
        tmp_path / "log", sequencers=3, chains=1, replicas=1, failover=True
    ) as cluster:
        async with connect(cluster.cluster) as log:
            last = [await log.append(b"%d" % number) for number in range(9)][-1]
        for id_ in (1, 2):
            await cluster.process("sequencer", id_).kill()
        whole = await attempt(cluster, "read", "--timeout", "3")
        assert (whole.returncode, whole.stdout.split()) == (3, [b"%d" % n for n in range(9)])
        assert "the end is not confirmed" in whole.stderr.decode()
        part = await attempt(cluster, "read", "--to", str(last.offset), "--timeout", "3")
        assert (part.returncode, part.stdout.split()) == (0, [b"%d" % n for n in range(8)])


async def test_status_names_a_unit_that_left_and_when(tmp_path: Path) -> None:
    async with local_cluster(
        tmp_path / "log", sequencers=1, chains=1, replicas=3, failover=True
    ) as cluster:
        await cluster.process("storage", 2).kill()
        said = await status_when(cluster, lambda text: "left the layout" in text)
        (line,) = [each for each in said.stdout.decode().splitlines() if "left the layout" in each]
        assert line.startswith("degraded: unit 2, at ")
        assert " at 20" in line
        assert "start it again" in line
        history = (await attempt(cluster, "layout", "history")).stdout.decode()
        assert line.partition("layout at ")[2][:19] in history
        # A restart of the only one who saw it.
        replica = cluster.process("sequencer", 1)
        await replica.kill()
        await cluster.restart(replica)
        said = await status_when(cluster, lambda text: "leader: replica 1" in text)
        since = line.partition("layout at ")[2].partition(" (")[0]
        (again,) = [each for each in said.stdout.decode().splitlines() if "unit 2" in each]
        assert f"left the layout at {since} (" in again

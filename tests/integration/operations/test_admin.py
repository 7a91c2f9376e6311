"""The commands that change units and chains, run on a real cluster during appends."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import signal
from pathlib import Path

import pytest

import corfu
from corfu.errors import LostError
from corfu.messages import StatusIs
from corfu.tools.cli.local.local_cluster import LocalCluster
from tests.integration.appending import ContinuousAppender, contents
from tests.integration.redundancy import status_of
from tests.integration.running import (
    attempt,
    command,
    complaint,
    environment,
    local_cluster,
    run,
    until,
)
from tests.integration.running import corfu as run_corfu

pytestmark = [pytest.mark.processes, pytest.mark.more]

GOAL_S = 120.0
"""Longest wait for a goal: the layout changes at most every 10 s, and two or three times."""

_admin = functools.partial(attempt, seconds=GOAL_S)
_done = functools.partial(run, seconds=GOAL_S)


async def _refused(cluster: LocalCluster, *arguments: str) -> str:
    result = await _admin(cluster, *arguments)
    assert result.returncode == 1, result
    return complaint(result)


async def _spares(cluster: LocalCluster, count: int) -> None:
    """Wait until this many spares have registered and answer."""

    def has_enough(status: StatusIs) -> bool:
        heard = {each.unit for each in status.units if each.heard_ms is not None}
        return len(heard - {unit.id for unit in status.layout.units}) >= count

    await status_of(cluster, has_enough)


async def test_copies_are_raised_under_appends_and_the_change_is_undone(tmp_path: Path) -> None:
    shape = {"sequencers": 1, "chains": 1, "replicas": 1, "spares": 1}
    async with local_cluster(tmp_path / "log", **shape) as cluster:
        await _spares(cluster, 1)
        async with ContinuousAppender(cluster) as appending:
            await appending.more(50)
            said = await _done(cluster, "chain", "copies", "2")
            assert "done: the change to 2 copies with min_copies 2" in said
            shown = json.loads(await _done(cluster, "chain", "copies", "-o", "json"))
            assert shown == {"copies": 2, "min_replicas": 2, "goal": None}
            said = await _done(cluster, "chain", "copies", "2", "--undo")
            assert "done: the change to 1 copy with min_copies 1" in said
        assert await contents(cluster) == appending.acknowledged


async def test_unit_drained_and_one_replaced_under_appends_lose_nothing(tmp_path: Path) -> None:
    async with local_cluster(
        tmp_path / "log", chains=1, replicas=2, spares=2, failover=True
    ) as cluster:
        await _spares(cluster, 2)
        async with ContinuousAppender(cluster) as appending:
            await appending.more(100)
            plan = await _done(cluster, "unit", "drain", "1", "--dry-run")
            assert "new entries go to 2-3 instead of 1-2" in plan
            assert (await status_of(cluster)).goals == ()
            said = await _done(cluster, "unit", "drain", "1")
            assert "done: the drain of unit 1" in said
            drained = await status_of(cluster)
            # It says so again, and does nothing.
            again = await _done(cluster, "unit", "drain", "1")
            assert again.startswith("done: the drain of unit 1")
            # It holds no needed data, so it can be removed permanently.
            await cluster.process("storage", 1).kill()
            await appending.more(50)
            said = await _done(cluster, "unit", "replace", "2", "4")
            assert "done: the replacement of unit 2 by 4" in said
            await appending.more(20)
        assert drained.drained == (1,)
        assert {unit.id for unit in drained.layout.units} == {2, 3}
        assert {unit.id for unit in (await status_of(cluster)).layout.units} == {3, 4}
        await cluster.process("storage", 2).kill()
        assert await contents(cluster) == appending.acknowledged
        assert "unit 2 may be used again" in await _done(
            cluster, "unit", "replace", "2", "4", "--undo"
        )
        shown = json.loads((await attempt(cluster, "status", "-o", "json")).stdout)
        assert (shown["goals"], shown["drained"]) == ([], [1])


async def test_chain_added_takes_a_third_of_the_appends(tmp_path: Path) -> None:
    async with local_cluster(tmp_path / "log", chains=2, replicas=1, spares=1) as cluster:
        await _spares(cluster, 1)
        async with ContinuousAppender(cluster) as appending:
            await appending.more(50)
            result = json.loads(await _done(cluster, "chain", "add", "3", "-o", "json"))
            assert result["goal"]["status"] == "done"
            await appending.more(60)
        layout = (await status_of(cluster)).layout
        assert [list(chain) for chain in layout.open_segment.chains] == [[1], [2], [3]]
        newer = [p for p in appending.acknowledged if p.offset >= layout.open_segment.start]
        assert {layout.chain_of(position.offset)[0].id for position in newer} == {1, 2, 3}
        assert await contents(cluster) == appending.acknowledged


@pytest.mark.more
async def test_retired_chain_is_moved_and_its_unit_can_be_removed(tmp_path: Path) -> None:
    async with local_cluster(
        tmp_path / "log", sequencers=1, chains=2, replicas=1, failover=True
    ) as cluster:
        async with ContinuousAppender(cluster) as appending:
            await appending.more(50)
            assert "are trimmed or evicted, or run" in await _done(cluster, "chain", "retire", "1")
            assert "can be switched off" in await _done(cluster, "chain", "retire", "1", "--move")
            await cluster.process("storage", 1).kill()
            await appending.more(10)
        assert await contents(cluster) == appending.acknowledged
        shown = json.loads((await attempt(cluster, "status", "-o", "json")).stdout)
        assert [(c["units"], c["state"]) for c in shown["retired_chains"]] == [([1], "removable")]


async def test_chain_whose_disks_are_gone_is_abandoned_and_appends_continue(tmp_path: Path) -> None:
    async with local_cluster(tmp_path / "log", chains=2, replicas=2, failover=True) as cluster:
        async with ContinuousAppender(cluster) as appending:
            await appending.more(100)
        assert "nothing to abandon" in await _refused(
            cluster, "chain", "abandon", "1", "2", "--yes"
        )
        for id_ in (1, 2):
            await cluster.process("storage", id_).kill()
        # The command asks for a confirmation only once the leader has missed both units.
        unconfirmed = await until(
            lambda: _admin(cluster, "chain", "abandon", "1", "2", stdin=b"1\n"),
            lambda done: b"not confirmed" in done.stderr,
        )
        assert unconfirmed.returncode == 1
        before = await status_of(cluster)
        assert before.goals == ()
        said = await _admin(cluster, "chain", "abandon", "1", "2", stdin=b"1 2\n")
        assert said.returncode == 0, said.stderr.decode()
        assert b"LOST: all entries of chain 1-2" in said.stdout
        async with ContinuousAppender(cluster) as more:
            await more.more(20)
        acknowledged = appending.acknowledged | more.acknowledged
        first = (await status_of(cluster)).layout.open_segment.start
        async with corfu.connect(cluster.cluster) as log:
            kept = {}
            tail = await log.tail()
            async for record in log.scan(corfu.EARLIEST, tail, on_lost="skip"):
                kept[record.position] = record.data
            lost = acknowledged.keys() - kept.keys()
            assert lost == {p for p in acknowledged if p.offset < first and p.offset % 2 == 0}
            assert kept == {p: d for p, d in acknowledged.items() if p not in lost}
            with pytest.raises(LostError):
                await log.read(min(lost))
        status = run_corfu("status", cluster=cluster.cluster)
        assert b"abandoned" in status.stdout


@pytest.mark.rule("goal-is-state")
async def test_interrupted_command_can_be_repeated_after_a_leader_kill(
    tmp_path: Path,
) -> None:
    async with local_cluster(
        tmp_path / "log", chains=1, replicas=2, spares=1, failover=True
    ) as cluster:
        await _spares(cluster, 1)
        async with ContinuousAppender(cluster) as appending:
            await appending.more(50)
            process = await asyncio.create_subprocess_exec(
                *command("unit", "drain", "2"),
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
                env=environment(cluster.cluster),
            )
            try:
                await status_of(cluster, lambda status: status.goals)
                process.send_signal(signal.SIGINT)
                async with asyncio.timeout(GOAL_S):
                    _, said = await process.communicate()
            finally:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
            assert process.returncode == 130, said
            # The answer to its request may still have been on its way.
            known = b"the cluster continues with the drain of unit 2" in said
            assert known or b"the drain of unit 2 may have been accepted" in said, said
            goals = (await status_of(cluster)).goals
            leader = (await status_of(cluster)).replica
            await cluster.process("sequencer", leader).kill()
            text = await _done(cluster, "unit", "drain", "2")
            assert "done: the drain of unit 2" in text
            await cluster.restart(cluster.process("sequencer", leader))
            await appending.more(20)
        status = await status_of(cluster)
        assert [record.goal for record in status.goals] == [record.goal for record in goals]
        assert {unit.id for unit in status.layout.units} == {1, 3}
        await cluster.process("storage", 2).kill()
        assert await contents(cluster) == appending.acknowledged


async def test_impossible_requests_are_refused_and_change_nothing(tmp_path: Path) -> None:
    async with local_cluster(
        tmp_path / "log", sequencers=1, chains=1, replicas=2, failover=True
    ) as cluster:
        async with ContinuousAppender(cluster) as appending:
            await appending.more(10)
        before = await status_of(cluster)
        refusals = {
            ("unit", "drain", "1"): "no spare is available to replace unit 1",
            ("unit", "drain", "1", "--dry-run"): "no spare is available",
            ("unit", "drain", "9"): "unit 9 is not known",
            ("unit", "replace", "1", "2"): "unit 2 is not a spare",
            ("unit", "drain", "1", "--undo"): "there is no drain of unit 1",
            ("chain", "add", "1"): "chains in this cluster have 2 units",
            ("chain", "add", "1", "--force"): "a chain has at least 2 units",
            ("chain", "add", "8", "9"): "unit 8 is not known",
            ("chain", "abandon", "1", "2", "--yes"): "answers: nothing to abandon",
            ("chain", "abandon", "1", "--yes"): "no chain consists only of these",
        }
        for arguments, reason in refusals.items():
            assert reason in await _refused(cluster, *arguments)
        after = await status_of(cluster)
        assert (after.goals, after.drained, after.layout) == ((), (), before.layout)
        await cluster.process("sequencer", 1).kill()
        nobody = await _admin(cluster, "unit", "drain", "1", "--timeout", "2")
        assert nobody.returncode == 3
        assert b"no sequencer replica" in nobody.stderr

"""Trims of real processes: what they free on disk, and what they survive."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

import corfu
from corfu.client.log_client import LogClient
from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.types import UnitId
from tests.integration.appending import ContinuousAppender
from tests.integration.redundancy import status_of
from tests.integration.running import DEADLINE_S, JOURNAL_MB, local_cluster, run_json, until

pytestmark = [pytest.mark.processes, pytest.mark.more]

RECORD = bytes(1_000_000)
FILE_BYTES = JOURNAL_MB << 20


async def _append(log: LogClient, count: int) -> None:
    """Append large records, some at once, so that journal files fill."""
    for _ in range(count // 10):
        await asyncio.gather(*(log.append(RECORD, timeout=DEADLINE_S) for _ in range(10)))


def _journals(cluster: LocalCluster, unit: int) -> set[str]:
    """Return the journal files of a unit that hold something, whatever its incarnation."""
    return {file.name for file in cluster.process("storage", unit).program.data.glob("journal-*")}


def _used(cluster: LocalCluster, units: tuple[int, ...]) -> int:
    return sum(len(_journals(cluster, unit)) for unit in units)


async def _trim(cluster: LocalCluster, mark: int) -> dict[str, Any]:
    return await run_json(cluster, "trim", mark, "--timeout", "30")


async def _all_below_is_trimmed(log: LogClient, mark: int) -> None:
    for offset in {0, mark // 2, mark - 1}:
        with pytest.raises(corfu.TrimmedError):
            await log.read(offset, timeout=DEADLINE_S)


async def test_trim_under_load_frees_journal_files_and_counts_them(tmp_path: Path) -> None:
    async with local_cluster(tmp_path / "log", chains=1, sequencers=1, replicas=2) as cluster:
        async with corfu.connect(cluster.cluster) as log, ContinuousAppender(cluster) as appending:
            await _append(log, 100)
            await appending.more(5)
            mark = await log.tail()
            before = _used(cluster, (1, 2))
            told = await _trim(cluster, mark)
            assert (told["mark_before"], told["mark"], told["units"]) == (0, mark, 2)
            assert told["freed_files"] >= 2 * 2
            assert told["freed_bytes"] == told["freed_files"] * FILE_BYTES
            # What is written meanwhile takes a new file at most.
            assert _used(cluster, (1, 2)) <= before - told["freed_files"] + 2
            await _all_below_is_trimmed(log, mark)
            await appending.more(20)
            await log.read(mark, timeout=DEADLINE_S)
        trimmed_twice = await _trim(cluster, mark)
        assert (trimmed_twice["mark_before"], trimmed_twice["mark"]) == (mark, mark)


async def test_trim_survives_its_leader_and_a_restart_of_everything(tmp_path: Path) -> None:
    async with local_cluster(
        tmp_path / "log", chains=1, sequencers=3, replicas=2, failover=True
    ) as cluster:
        async with corfu.connect(cluster.cluster) as log:
            await _append(log, 40)
            mark = await log.tail()
            status = await status_of(cluster)
            trimming = asyncio.create_task(log.trim(mark, timeout=DEADLINE_S))
            # In the middle of it: the leader asks the units, or has just had the mark chosen.
            await asyncio.sleep(0.002)
            leader = cluster.process("sequencer", status.replica)
            await leader.kill()
            assert await trimming == mark
            await _all_below_is_trimmed(log, mark)
        await cluster.restart(leader)
        for process in [
            *(cluster.process("sequencer", id_) for id_ in (1, 2, 3)),
            *(cluster.process("storage", id_) for id_ in (1, 2)),
        ]:
            await process.kill()
            await cluster.restart(process)
        await cluster.serving()
        status = await status_of(cluster, lambda status: status.trim_mark == mark)
        assert status.closed_until >= mark
        async with corfu.connect(cluster.cluster) as log:
            await _all_below_is_trimmed(log, mark)
            await log.append(b"goes on", timeout=DEADLINE_S)


# The simulator's rebuilds under trims: `trim-mark-lost-on-rebuild` is planted there, and found.
@pytest.mark.long
async def test_spare_that_is_rebuilt_gets_no_trimmed_entry(tmp_path: Path) -> None:
    async with (
        local_cluster(
            tmp_path / "log", chains=1, sequencers=1, replicas=2, spares=1, failover=True
        ) as cluster,
        corfu.connect(cluster.cluster) as log,
    ):
        await _append(log, 80)
        mark = await log.tail()
        kept = 10
        await _append(log, kept)
        await _trim(cluster, mark)
        await cluster.process("storage", 2).kill()
        status = await status_of(
            cluster,
            lambda status: (
                [s.chains for s in status.layout.segments] == [((UnitId(1), UnitId(3)),)]
            ),
        )
        assert status.trim_mark == mark
        # The spare alone has all that is left, and nothing else: the last file is not full.
        assert len(_journals(cluster, 3)) <= kept * len(RECORD) // FILE_BYTES + 2
        await cluster.process("storage", 1).kill()
        await _all_below_is_trimmed(log, mark)
        left = [record async for record in log.scan(mark, mark + 5)]
        assert {record.data for record in left} == {RECORD}


async def test_unit_that_returns_as_a_new_incarnation_frees_what_was_trimmed(
    tmp_path: Path,
) -> None:
    async with (
        local_cluster(
            tmp_path / "log", chains=1, sequencers=1, replicas=2, spares=1, failover=True
        ) as cluster,
        corfu.connect(cluster.cluster) as log,
    ):
        await _append(log, 80)
        before = (await status_of(cluster)).layout.unit(UnitId(2))
        stopped = cluster.process("storage", 2)
        stopped.pause()
        try:
            await status_of(
                cluster, lambda status: UnitId(2) not in {u.id for u in status.layout.units}
            )
            mark = await log.tail()
            await _trim(cluster, mark)
            # The offsets lie in a closed segment by now: the unit that is left frees them.
            await until(lambda: len(_journals(cluster, 1)) <= 2)
            held = _journals(cluster, 2)
            assert len(held) >= 3
        finally:
            stopped.resume()
        # It comes back as a spare, hears the mark with its probes, and frees its old files.
        await status_of(
            cluster,
            lambda status: any(
                u.unit == 2 and u.incarnation != before.incarnation for u in status.units
            ),
        )
        await until(lambda: len(_journals(cluster, 2)) <= 1)

"""The inspection commands, run against real processes that fail."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import pty
import socket
import sys
import tarfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from corfu import connect
from corfu.errors import AppendUnknownError
from corfu.tools.cli.local.free_ports import free_base_port
from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.tools.cli.reports.polling import ClusterPoller
from corfu.tools.console.metrics import exposition
from tests.integration.appending import ContinuousAppender
from tests.integration.redundancy import WHOLE_S
from tests.integration.running import (
    DEADLINE_S,
    Dev,
    attempt,
    command,
    corfu,
    environment,
    local_cluster,
    run,
    run_json,
    until,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]


async def _until(
    cluster: LocalCluster, arguments: tuple[str, ...], met: Callable[[Any], bool]
) -> Any:
    return await until(lambda: run_json(cluster, *arguments), met, WHOLE_S)


def _three_up(rows: Any) -> bool:
    return len(rows) == 3 and all(row["state"] != "down" for row in rows)


def _merged(told: Any) -> bool:
    return [segment["chains"] for segment in told["segments"]] == [[[1, 3]]]


def _caught_up(told: Any) -> bool:
    return [
        each["role"] in ("leads", "follows") and each["behind"] == 0 for each in told["replicas"]
    ] == [True] * 3


@pytest.mark.long
async def test_unit_replaced_by_a_spare_shows_in_units_and_layouts(tmp_path: Path) -> None:
    async with local_cluster(
        tmp_path / "log", chains=1, replicas=2, spares=1, failover=True
    ) as cluster:
        rows = await _until(cluster, ("unit", "ls"), _three_up)
        assert [row["state"] for row in rows] == ["up", "up", "spare"]
        assert [row["sync"] for row in rows] == ["always"] * 3
        assert [len(row["places"]) for row in rows] == [1, 1, 0]
        before = await run_json(cluster, "layout", "show")
        assert before["segments"][-1]["chains"] == [[1, 2]]
        assert before["wanted"] == {"chains": 1, "replicas": 2, "min_replicas": 2}
        async with ContinuousAppender(cluster) as appending:
            await appending.more(50)
            await cluster.process("storage", 2).kill()
            await appending.more(20)
        after = await _until(cluster, ("layout", "show"), _merged)
        rows = await run_json(cluster, "unit", "ls")
        assert {row["id"]: row["state"] for row in rows} == {1: "up", 3: "up", 2: "left"}

        past = await run_json(cluster, "layout", "history")
        assert past[0]["epoch"] == 1
        assert past[-1]["epoch"] == after["epoch"]
        said = [change for each in past for change in each["changes"]]
        assert "unit 2 left" in said
        assert "units [2] are dead" in [each["reason"] for each in past]
        assert any(change.startswith("unit 3 joined") for change in said)
        assert any(change.startswith("merged at ") for change in said)
        old = await run_json(cluster, "layout", "show", "--epoch", str(before["epoch"]))
        assert old["segments"] == before["segments"]
        assert "pending_epoch" not in old
        gone = corfu("layout", "show", "--epoch", "9999", cluster=cluster.cluster)
        assert gone.returncode == 1
        assert b"no layout of epoch 9999 is kept" in gone.stderr

        # The same for people.
        assert "left" in await run(cluster, "unit", "ls")
        assert "1-3" in await run(cluster, "layout", "show")
        assert "unit 2 left" in " ".join((await run(cluster, "layout", "history")).split())


async def test_history_survives_a_restart_of_all_replicas(tmp_path: Path) -> None:
    async with local_cluster(
        tmp_path / "log", sequencers=1, chains=1, replicas=1, failover=True
    ) as cluster:
        for _ in range(2):
            process = cluster.process("sequencer", 1)
            await process.kill()
            await cluster.restart(process)
            # Each life makes an epoch of its own.
            await cluster.serving()
        past = await _until(cluster, ("layout", "history"), lambda past: len(past) == 3)
        assert [each["epoch"] for each in past] == [1, 2, 3]
        assert past[-1]["changes"] == ["leader 1 again"]


async def test_replica_that_is_down_shows_in_the_sequencers_status(tmp_path: Path) -> None:
    async with local_cluster(tmp_path / "log", chains=1, replicas=1, failover=True) as cluster:
        told = await _until(cluster, ("sequencer", "status"), _caught_up)
        roles = sorted(each["role"] for each in told["replicas"])
        assert roles == ["follows", "follows", "leads"]
        assert all(each["votes"] for each in told["replicas"])
        follower = next(each["id"] for each in told["replicas"] if each["role"] == "follows")
        await cluster.process("sequencer", follower).kill()
        told = await run_json(cluster, "sequencer", "status")
        assert {each["id"]: each["role"] for each in told["replicas"]}[follower] == "down"
        assert "2 of 3 members answer" in await run(cluster, "sequencer", "status")


async def test_holes_of_a_unit_that_hangs_are_listed_with_their_age(tmp_path: Path) -> None:
    """The only unit of its chain: nobody takes its place, so its offsets stay open."""
    async with local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=1) as cluster:
        await _until(cluster, ("holes",), lambda told: told["holes"] == [])
        assert (await run(cluster, "holes")).startswith("no holes: closed below ")
        unit = cluster.process("storage", 1)
        try:
            async with connect(cluster.cluster) as log:
                unit.pause()
                # Before the unit is missed: from then on nothing is granted.
                with pytest.raises(AppendUnknownError):
                    await log.append(b"x", timeout=2)
            told = await run_json(cluster, "holes")
            assert told["silent_units"] == [1]
            (found,) = told["holes"]
            assert (found["state"], found["waits_for"], found["count"]) == ("unknown", 1, 1)
            assert 200 <= found["age_ms"] <= DEADLINE_S * 1000
            assert not found["age_is_at_least"]
            assert (found["start"], found["end"]) == (told["closed_until"], told["tail"])
            young = await run_json(cluster, "holes", "--older-than", "3600")
            assert young["holes"] == []
            assert "unit 1 does not answer" in await run(cluster, "holes")
        finally:
            unit.resume()
        # Whole is not yet closed: the leader's next sweep sees to that.
        told = await _until(cluster, ("holes",), lambda told: told["closed_until"] == told["tail"])
        assert told["holes"] == []
        assert told["tail"] > 0


async def test_entry_is_explained_unit_by_unit(tmp_path: Path) -> None:
    async with local_cluster(
        tmp_path / "log", sequencers=1, chains=1, replicas=2, failover=True
    ) as cluster:
        async with connect(cluster.cluster) as log:
            place = await log.append(b"first")
            client = log.client_id
        told = await run_json(cluster, "entry", str(place.offset))
        assert [(each["unit"], each["state"]) for each in told["units"]] == [
            (1, "data"),
            (2, "data"),
        ]
        assert len({each["entry_id"] for each in told["units"]}) == 1
        assert (told["entry"]["records"], told["entry"]["client"]) == (1, client)
        assert f"client {client}\n" in await run(cluster, "entry", str(place.offset))
        assert abs(told["entry"]["appended"] - time.time()) < DEADLINE_S
        assert "from the tail unit 2" in await run(cluster, "entry", str(place.offset))
        assert "the tail is" in (await run_json(cluster, "entry", "999"))["readers_get"]
        await cluster.process("storage", 2).kill()
        told = await run_json(cluster, "entry", str(place.offset))
        # Until the unit is left out.
        assert told["units"][-1]["state"] in ("no answer", "data")


async def test_chains_are_shown_and_compared(tmp_path: Path) -> None:
    async with local_cluster(tmp_path / "log", sequencers=1, chains=2, replicas=2) as cluster:
        async with connect(cluster.cluster) as log:
            await log.append_many([b"%d" % number for number in range(50)])
            for number in range(50):
                await log.append(b"%d" % number)
        rows = await run_json(cluster, "chain", "ls")
        assert [[unit["unit"] for unit in row["units"]] for row in rows] == [[1, 2], [3, 4]]
        shown = await run_json(cluster, "chain", "show", "1")
        assert [unit["state"] for unit in shown["units"]] == ["up", "up"]
        assert corfu("chain", "show", "2", cluster=cluster.cluster).returncode == 1
        told = await _until(cluster, ("chain", "check"), lambda told: told["looked_at"][1] >= 50)
        assert (told["differences"], told["silent_units"]) == ([], [])
        assert "0 differences" in await run(cluster, "chain", "check", "1", "--from", "0")


async def test_chain_check_names_the_offsets_that_are_not_closed(tmp_path: Path) -> None:
    note = b"on are not compared: they are not closed yet"
    shape = {"sequencers": 3, "chains": 1, "replicas": 2, "settings": ("hole_sweep_s=86400",)}
    async with local_cluster(tmp_path / "log", **shape) as cluster:

        async def check_new_entry():
            async with connect(cluster.cluster) as log:
                offset = (await log.append(b"new")).offset
            check = await attempt(cluster, "chain", "check", "-o", "json")
            assert check.returncode == 0
            return offset, json.loads(check.stdout)["looked_at"][1], check.stderr

        # A new epoch closes all earlier offsets, and a slow machine may cause one at any time.
        _, closed, stderr = await until(check_new_entry, lambda found: found[0] >= found[1])
        assert f"offsets from {closed:,} ".encode() + note in stderr
        assert (await attempt(cluster, "chain", "check", "--to", str(closed))).stderr == b""
        # A follower does not know the tail.
        leader = (await _until(cluster, ("sequencer", "status"), _caught_up))["leader"]
        for id_ in (leader % 3 + 1, leader):
            await cluster.process("sequencer", id_).kill()
        assert note in (await attempt(cluster, "chain", "check")).stderr


async def test_busy_cluster_is_shown(shared_cluster: Dev) -> None:
    async with ContinuousAppender(shared_cluster) as appending:
        await appending.more(20)
        text = await run(shared_cluster, "top", "-n", "1", "--every", "0.5")
        told = await run_json(shared_cluster, "top", "-n", "1", "--every", "0.5")
        assert told["leader"] in (1, 2, 3)
        assert [[unit["state"] for unit in chain] for chain in told["chains"]]
    assert "replica 1 leads" in text
    assert "entries/s" in text
    assert "no answer" not in text


async def test_top_keeps_refreshing_while_keys_are_pressed(shared_cluster: Dev) -> None:
    """Who holds a key down to scroll sees what is, not what was."""
    ours, its = pty.openpty()
    process = await asyncio.create_subprocess_exec(
        *command("top", "--every", "1", "-n", "2"),
        stdin=its,
        stdout=its,
        env={
            **environment(shared_cluster.cluster),
            "TERM": "xterm",
            "COLUMNS": "80",
            "LINES": "24",
        },
    )
    os.set_blocking(ours, False)
    try:
        async with asyncio.timeout(DEADLINE_S):
            while process.returncode is None:
                with contextlib.suppress(BlockingIOError):
                    os.read(ours, 1 << 16)
                os.write(ours, b"j")
                await asyncio.sleep(0.1)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
        os.close(ours)
        os.close(its)
    assert process.returncode == 0


async def test_bundle_describes_the_cluster_and_contains_no_records(
    shared_cluster: Dev, tmp_path: Path
) -> None:
    log = tmp_path / "unit.log"
    log.write_text("a line of a server\n")
    secret = b"nobody else is to read this"
    async with connect(shared_cluster.cluster) as opened:
        await opened.append(secret)
    target = tmp_path / "report.tar.gz"
    told = await run(shared_cluster, "debug", "bundle", "--file", str(target), "--log", str(log))
    assert str(target) in told
    with tarfile.open(target) as archive:
        parts = {
            Path(member.name).name: archive.extractfile(member).read()  # type: ignore[union-attr]
            for member in archive
        }
    assert json.loads(parts["status.json"])["healthy"]
    assert json.loads(parts["layouts.json"])[0]["epoch"] == 1
    assert parts["0-unit.log"] == log.read_bytes()
    assert not [name for name in parts if name.endswith(".errors")]
    assert not any(secret in content for content in parts.values())


def test_bundle_reports_an_unreachable_cluster(tmp_path: Path) -> None:
    target = tmp_path / "report.tar.gz"
    nowhere = f"127.0.0.1:{free_base_port(1)}"
    assert corfu("debug", "bundle", "--file", str(target), cluster=nowhere).returncode == 0
    with tarfile.open(target) as archive:
        errors = archive.extractfile("report/status.json.errors")
        assert errors is not None
        assert b"exit status 3" in errors.read()
    again = corfu("debug", "bundle", "--file", str(target), cluster=nowhere)
    assert (again.returncode, b"exists" in again.stderr) == (5, True)
    other = tmp_path / "other.tar.gz"
    told = json.loads(
        corfu("debug", "bundle", "--file", str(other), "--json", cluster=nowhere).stdout
    )
    with tarfile.open(other) as archive:
        assert [f"other/{part}" for part in told["parts"]] == archive.getnames()
    assert told["file"] == str(other)


BLOCKING_PROGRAM = """
import asyncio, logging, sys, time, corfu
async def write(log):
    while True:
        await log.stream("reports").append(bytes(62_000))
async def main():
    async with corfu.connect(sys.argv[1]) as log:
        writing = asyncio.create_task(write(log))
        while not writing.done():
            await asyncio.sleep(0)
            time.sleep(0.1)
logging.basicConfig()
asyncio.run(main())
"""


@pytest.mark.more
async def test_blocking_program_warns_and_is_named_by_holes_top_and_metrics(tmp_path):
    """Its entries are too large to be relayed, so it keeps holding offsets."""
    program = tmp_path / "[b]report.py"
    program.write_text(BLOCKING_PROGRAM)
    async with local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=1) as cluster:
        poller = ClusterPoller(cluster.cluster)
        process = await asyncio.create_subprocess_exec(
            sys.executable, program, cluster.cluster, stderr=asyncio.subprocess.PIPE
        )
        try:
            await asyncio.wait_for(process.stderr.readuntil(b"asyncio.to_thread"), DEADLINE_S)
            await _until(
                cluster,
                ("holes",),
                lambda told: any(
                    each["streams"] == ["reports"] for each in told["slow_clients"] or ()
                ),
            )
            name = f"slow client [b]report.py (pid {process.pid} on "
            assert name in await run(cluster, "holes")
            assert name in await run(cluster, "top", "-n", "1")
            labels = f'host="{socket.gethostname()}",program="[b]report.py"'
            assert f"corfu_client_held_seconds{{{labels}}}" in exposition(await poller.poll())
        finally:
            process.kill()
            await process.communicate()
            await poller.close()

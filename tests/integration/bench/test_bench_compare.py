"""`corfu bench compare` with real servers: short runs against the installed peers."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import time
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from corfu.tools.lab.bench import trials
from corfu.tools.lab.bench.comparison import Comparison, ComparisonPlan, ComparisonResults, Side
from corfu.tools.lab.bench.peers.base import PeerError, PeerJob, Setup
from corfu.tools.lab.bench.peers.nats import SYNC_VERSION_MIN
from corfu.tools.lab.bench.peers.processes import find_program, server_version
from corfu.tools.lab.bench.peers.registry import CONTENDERS
from corfu.tools.lab.bench.peers.runner import run_client
from corfu.types import SyncMode
from tests.integration.running import (
    COMMAND_S_MAX,
    DEADLINE_S,
    command,
    complaint,
    corfu,
    environment,
    wait_until_gone,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]


def require(peer: str) -> None:
    """Skip the test if a peer cannot run here."""
    reason = CONTENDERS[peer].unavailable_reason()
    if reason is not None:
        pytest.skip(reason)


def in_flight(trial):
    """Estimate the number of records in flight."""
    return trial.records_per_s * trial.value("p50") / 1e6


async def measure(peer, setup, folder, works, seconds=0.5):
    """Run workloads briefly, and return the trials and the description of the servers."""
    job = PeerJob(peer=peer, warm_s=0.1, rate=200)
    async with AsyncExitStack() as stack:
        testbed = await trials.Testbed.start(peer, setup, None, folder, stack)
        pids = [pid for group in testbed.servers.pids().values() for pid in group]
        cases = [trials.Case(work, 100, seconds) for work in works]
        found = [await trials.run_trial(testbed, job, case) for case in cases]
    wait_until_gone(pids)
    return found, testbed.servers.durability


async def measure_all_workloads(peer, setup, folder):
    """Run the basic workloads against a peer, and return its durability description."""
    found, durability = await measure(peer, setup, folder, ("backlog", "producer", "serial"))
    read, produced, serial = found
    assert read.records > 0
    # By Little's law this holds under any machine load: many records in flight, or one.
    assert in_flight(produced) > 20
    assert 0 < in_flight(serial) < 3
    assert produced.cpu_us["client"] > 0
    return durability


@pytest.mark.parametrize("peer", ["corfu", "gateway"])
async def test_own_contenders_run_the_basic_workloads(tmp_path, peer):
    require(peer)
    assert "1 chain of 3 units" in await measure_all_workloads(peer, Setup(), tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("peer", ["corfu", "gateway", "nats"])
async def test_suite_workloads_run_one_after_another_on_the_same_servers(tmp_path, peer):
    require(peer)
    works = [w for w in ("everyday", "backlog", "group", "latency") if w in CONTENDERS[peer].works]
    found, _ = await measure(peer, Setup(), tmp_path, works)
    assert all(trial.records > 0 for trial in found)
    # Every scheduled record is measured, and none of the warm-up.
    assert found[-1].latency_us["count"] == 100


@pytest.mark.long
@pytest.mark.parametrize("sync", SyncMode)
async def test_nats_peer_is_measured_in_the_mode_that_it_names(
    tmp_path: Path, sync: SyncMode
) -> None:
    require("nats")
    if sync is SyncMode.ALWAYS and server_version(find_program("nats-server")) < SYNC_VERSION_MIN:
        pytest.skip("needs nats-server 2.10 or newer: sh .ci/packages all")
    durability = await measure_all_workloads("nats", Setup(sync=sync), tmp_path)
    written = json.loads((tmp_path / "nats-1.json").read_text())["jetstream"]
    assert written.get("sync_interval") == ("always" if sync is SyncMode.ALWAYS else None)
    assert ('sync_interval "always"' in durability) == (sync is SyncMode.ALWAYS)
    # All three servers hold the stream.
    assert len(_found(tmp_path, "nats-*/jetstream/*/streams/bench")) == 3


def _found(folder: Path, pattern: str) -> list[Path]:
    return sorted(folder.glob(pattern))


async def test_failed_client_reports_the_reason_in_one_line() -> None:
    with pytest.raises(PeerError, match=r"^its client exited with status 1: UsageError: [^\n]+$"):
        await run_client(PeerJob(peer="corfu", target={"cluster": "nowhere"}))


def test_compare_with_nats_prints_ratios_and_leaves_nothing(tmp_path: Path) -> None:
    require("nats")
    arguments = ("--with", "nats", "--work", "serial", "--rounds", "1", "--seconds", "0.5")
    result = subprocess.run(
        command("bench", "compare", *arguments, "--data", str(tmp_path), "-o", "json"),
        capture_output=True,
        env=environment(None),
        # It starts ten processes, one after the other.
        timeout=COMMAND_S_MAX,
        check=False,
    )
    assert result.returncode == 0, result.stderr.decode()
    found = json.loads(result.stdout)
    assert [each["contender"] for each in found["trials"]] == ["corfu", "nats"]
    assert [each["name"] for each in found["contenders"]] == ["corfu", "nats"]
    mine, theirs = (each["latency_us"]["p50"] for each in found["trials"])
    (ratio,) = found["ratios"]
    assert (ratio["ours"], ratio["peer"], ratio["what"]) == ("corfu", "nats", "p50")
    assert ratio["spread"]["median"] == pytest.approx(mine / theirs, rel=0.01)
    assert all(each["servers_cpu_us_per_record"] > 0 for each in found["trials"])
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_compare_that_is_interrupted_reports_the_rounds_so_far(tmp_path: Path) -> None:
    require("nats")
    # Long enough for some records to be acknowledged on a busy machine.
    arguments = ("--with", "nats", "--work", "producer", "--rounds", "99", "--seconds", "1.5")
    process = subprocess.Popen(
        command("bench", "compare", *arguments, "--warmup", "0", "--data", str(tmp_path)),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment(None),
    )
    assert process.stderr is not None
    try:
        while b"round 2" not in (line := process.stderr.readline()):
            assert line, "it ended by itself"
        children = _children(process.pid)
        process.send_signal(signal.SIGINT)
        output, _ = process.communicate(timeout=DEADLINE_S)
    finally:
        process.kill()
        process.wait()
    assert process.returncode == 130
    lines = output.decode().splitlines()
    assert [line.count(" (") for line in lines[1:3]] == [1, 0], "only corfu has a ratio"
    assert lines[-1].startswith("load")
    wait_until_gone(children)
    assert list(tmp_path.iterdir()) == []


def _children(pid: int) -> list[int]:
    """Return the processes that `pid` has started, once there is one."""
    deadline = time.monotonic() + DEADLINE_S
    listed = Path(f"/proc/{pid}/task/{pid}/children")
    while not (found := listed.read_text().split()):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return [int(each) for each in found]


def test_peer_that_is_named_and_missing_is_an_error(tmp_path: Path) -> None:
    # Use an empty folder as PATH, so that `nats-server` is not found.
    result = subprocess.run(
        command("bench", "compare", "--with", "nats"),
        capture_output=True,
        env={**environment(None), "PATH": str(tmp_path)},
        timeout=DEADLINE_S,
        check=False,
    )
    assert complaint(result).startswith("corfu: cannot compare with nats: no nats-server in PATH")
    assert result.returncode == 5


@pytest.mark.parametrize(
    ("arguments", "output"),
    [
        (("--with", "kafka"), "--with kafka needs --libs DIR"),
        (("--with", "pulsar"), "unknown --with value 'pulsar': expected one of nats, kafka"),
        (
            ("--with", "nats", "--work", "mixed"),
            "unknown --work value 'mixed': expected one of producer, serial, backlog, "
            "everyday, group, latency, serial-fsync, producer-fsync, parallel, parallel-latency",
        ),
        (
            ("--with", "nats", "--size", "1k"),
            "invalid --size '1k': expected numbers from 1 to 1,000,000, separated by commas",
        ),
        (
            ("--with", "nats", "--size", "0"),
            "invalid --size '0': expected numbers from 1 to 1,000,000, separated by commas",
        ),
    ],
)
def test_wrong_usage_is_one_line(arguments: tuple[str, ...], output: str) -> None:
    if "nats" in arguments:
        require("nats")
    result = corfu("bench", "compare", *arguments)
    assert complaint(result) == f"corfu: {output}"
    assert result.returncode == 2


@pytest.mark.long
def test_parallel_latency_runs_at_the_given_rate_and_measures_the_load(tmp_path):
    cases = (trials.Case("parallel-latency", 100, 0.4),)
    sides = tuple(Side(name, name, Setup(), cases) for name in ("gateway", "corfu"))
    plan = ComparisonPlan(sides=sides, folder=tmp_path, parallel_rate=200)
    results = ComparisonResults()
    asyncio.run(Comparison(plan, results, print).run())
    assert not results.failed
    assert [trial.records_per_s for trial in results.trials] == [200, 200]
    assert all(0 < trial.fixed_load.busy_percent <= 100 for trial in results.trials)


def test_fsync_workload_starts_a_cluster_that_syncs(tmp_path):
    side = Side("corfu", "corfu", Setup(), (trials.Case("serial-fsync", 100, 0.1),))
    results = ComparisonResults()
    asyncio.run(Comparison(ComparisonPlan(sides=(side,), folder=tmp_path), results, print).run())
    assert [trial.work for trial in results.trials] == ["serial-fsync"]
    assert results.durability["corfu"].endswith("--sync always")

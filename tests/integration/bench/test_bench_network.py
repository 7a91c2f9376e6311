"""`corfu bench network` and `scale` with emulated hosts on this machine."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from corfu.tools.lab.bench import comparison
from corfu.tools.lab.bench.emulated_hosts import unavailable_reason
from corfu.tools.lab.bench.peers.base import Setup
from corfu.tools.lab.bench.trials import Case, run_trial
from tests.integration.running import command, complaint, corfu, environment, json_of

pytestmark = [
    pytest.mark.processes,
    pytest.mark.more,
    pytest.mark.xdist_group("hosts"),
    pytest.mark.skipif(unavailable_reason() is not None, reason=str(unavailable_reason())),
]


def test_network_measures_in_round_trips_and_leaves_no_host():
    options = ("--round-trip", "20", "--seconds", "0.5", "--with", "corfu", "-o", "json")
    result = corfu("bench", "network", *options)
    assert result.returncode == 0, complaint(result)
    (row,) = json.loads(result.stdout)["rows"]
    # One hop each to the leader, to the units and back. A busy machine can only add to that.
    assert 1.5 <= row["trips"] < 10
    assert row["producer_records_s"] > 100
    assert 1 < row["idle_packets_s"] < 1000
    listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True)
    assert "corfu-bench-" not in listed.stdout


def test_network_reports_the_append_pause_when_a_host_is_disconnected():
    options = ("--round-trip", "5", "--seconds", "0.5", "--cut", "1", "--with", "corfu")
    # Two clusters, one after the other.
    result = subprocess.run(
        command("bench", "network", *options, "-o", "json"),
        capture_output=True, env=environment(None), timeout=240, check=True,
    )  # fmt: skip
    (row,) = json.loads(result.stdout)["rows"]
    # A failure cannot be detected sooner, and a busy machine takes longer.
    (pause_ms,) = row["pauses_ms"]
    assert 300 < pause_ms < 5000


def test_network_names_an_invalid_round_trip():
    result = corfu("bench", "network", "--round-trip", "far")
    assert result.returncode == 2
    assert "invalid --round-trip 'far': expected numbers" in complaint(result)


@pytest.mark.parametrize("name", ["corfu-keys", pytest.param("gateway", marks=pytest.mark.long)])
async def test_comparison_sends_large_records_to_three_hosts(name, tmp_path, monkeypatch):
    namespaces = set()

    async def observed_trial(testbed, job, case):
        for pids in testbed.servers.pids().values():
            namespaces.update(map(namespace_of, pids))
        return await run_trial(testbed, job, case)

    monkeypatch.setattr(comparison, "run_trial", observed_trial)
    side = comparison.Side(name, name, Setup(), (Case("producer", 1_000_000, 0.1),))
    plan = comparison.ComparisonPlan(sides=(side,), folder=tmp_path, shares_hosts=True)
    results = comparison.ComparisonResults()
    await comparison.Comparison(plan, results, print).run()
    assert results.failed == {}
    assert results.trials[0].records > 0
    assert len(namespaces) == 3
    assert namespace_of("self") not in namespaces


def namespace_of(pid):
    return Path(f"/proc/{pid}/ns/net").readlink()


@pytest.mark.parametrize("options", [("--with", "redis"), ("--kafka", "127.0.0.1:1")])
def test_compare_refuses_peers_that_cannot_run_on_emulated_hosts(options):
    result = corfu("bench", "compare", "--emulate-hosts", *options)
    assert result.returncode == 2
    assert "--emulate-hosts cannot be used with" in complaint(result)


def test_short_run_of_scale_measures_both_workloads(tmp_path):
    options = "--chains", "1", "--link", "1", "--seconds", "2", "--warmup", "0.5"
    points = json_of(None, "bench", "scale", *options, "--data", tmp_path, seconds=280)["points"]
    assert [each["work"] for each in points] == ["producer", "backlog"]
    assert all(each["link_share"] > 0 for each in points)


@pytest.mark.long
@pytest.mark.timeout(420)
@pytest.mark.parametrize("more", [(), ("--emulate",)])
def test_scale_limits_each_unit_and_leaves_no_host(tmp_path, more):
    options = ("--chains", "1,2", "--link", "1", "--seconds", "2", "--data", str(tmp_path))
    result = subprocess.run(
        command("bench", "scale", *options, *more, "-o", "json"),
        capture_output=True, env=environment(None), timeout=400, check=True,
    )  # fmt: skip
    points = json.loads(result.stdout)["points"]
    assert [(each["work"], each["chains"]) for each in points] == [
        (work, chains) for work in ("producer", "backlog") for chains in (1, 2)
    ]
    # Without a limit the share would be about 50. A busy machine can only lower it.
    assert all(0 < each["link_share"] <= 1 for each in points)
    listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True)
    assert "corfu-bench-" not in listed.stdout
    assert list(tmp_path.iterdir()) == []

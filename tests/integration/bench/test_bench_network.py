"""`corfu bench network` with emulated hosts on this machine."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from corfu.tools.lab.bench import comparison
from corfu.tools.lab.bench.emulated_hosts import unavailable_reason
from corfu.tools.lab.bench.peers.base import Setup
from corfu.tools.lab.bench.trials import Case, run_trial
from tests.integration.running import command, complaint, corfu, environment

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

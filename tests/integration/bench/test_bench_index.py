"""`corfu bench index` on real clusters. Only figures that do not depend on speed are checked."""

import json
import subprocess

import pytest

from corfu.tools.lab.bench.index_runner import GOALS, READS, WORKLOADS
from tests.integration.running import command, corfu, environment

pytestmark = [pytest.mark.processes, pytest.mark.more]

SHAPE = ("--sequencers", "1", "--chains", "1", "--copies", "1", "--sync", "os")
SIZES = ("--megabytes", "1", "--keys", "20", "--rows", "25", "--factor", "2", "--samples", "2")

DEADLINE_S = 280
"""Longer than usual, because the command starts twenty gateways."""


@pytest.mark.timeout(DEADLINE_S + 20)
@pytest.mark.parametrize(
    "works",
    [READS, WORKLOADS],
    ids=["reads", "all"],
)
def test_bench_index_has_a_ratio_for_each_workload_and_place(tmp_path, works):
    options = "--work", ",".join(works), "--data", tmp_path, "-o", "json"
    argv = command("bench", "index", *SHAPE, *SIZES, *options)
    result = subprocess.run(
        argv, capture_output=True, env=environment(None), timeout=DEADLINE_S, check=False
    )
    assert result.returncode == 0, result.stderr.decode()
    assert not list(tmp_path.iterdir())
    rows = json.loads(result.stdout)["results"]
    judged = {(row["work"], row["figure"]) for row in rows if row["goal"] is not None}
    assert judged == {(goal.work, goal.figure) for goal in GOALS if goal.work in works}
    assert {"storage_index_mb", "archiver_index_mb"} <= {row["figure"] for row in rows}
    assert [row for row in rows if row["value"] <= 0] == []


def test_bench_index_without_enough_disk_space_starts_nothing(tmp_path):
    result = corfu("bench", "index", "--megabytes", str(10**10), "--data", str(tmp_path))
    assert b"MB are needed" in result.stderr
    assert not list(tmp_path.iterdir())

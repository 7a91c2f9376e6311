"""`corfu bench archive` on real clusters. Only figures that do not depend on speed are checked."""

import json
import subprocess

import pytest

from corfu.tools.lab.bench.archive_goals import GOALS
from tests.integration.running import command, corfu, environment

pytestmark = [pytest.mark.processes, pytest.mark.more]

SHAPE = ("--sequencers", "1", "--chains", "1", "--copies", "1", "--sync", "os")

DEADLINE_S = 150.0
"""Longer than usual, because a backup adds a restore point only every 30 s."""


def _figures(folder, work, *sizes):
    """Run workloads, check that each of their goals has a figure, and return all figures."""
    argv = command("bench", "archive", *SHAPE, "--data", str(folder), "--work", work, *sizes)
    result = subprocess.run(
        [*argv, "-o", "json"],
        capture_output=True,
        env=environment(None),
        timeout=DEADLINE_S,
        check=False,
    )
    assert result.returncode == 0, result.stderr.decode()
    assert not list(folder.iterdir())
    rows = json.loads(result.stdout)["results"]
    judged = {(row["work"], row["figure"]) for row in rows if row["goal"] is not None}
    assert judged == {(goal.work, goal.figure) for goal in GOALS if goal.work in work.split(",")}
    assert all(row["value"] > 0 for row in rows)
    return {row["figure"]: row["value"] for row in rows}


def test_lookup_reads_only_the_entries_with_rare_records(tmp_path):
    figures = _figures(tmp_path, "lookup,scan", "--history-megabytes", "5", "--rare", "10")
    # Of 100 large entries, 10 have a rare record. Ten more records of 1 KB have their own.
    assert figures["mixed_percent_read"] == pytest.approx(10, rel=0.05)
    # The first lookup also reads the files' footers.
    assert 0.18 < figures["separate_percent_read"] < 0.4


def test_retention_reports_one_cut_and_one_rewrite(tmp_path):
    figures = _figures(tmp_path, "retention", "--megabytes", "20")
    # A tenth is kept forever, and a twentieth by the size limit, which is exact to one block.
    assert 2.9 < figures["live_mb"] < 3.4
    assert 1.05 < figures["written_per_appended_byte"] < 1.2


def test_compaction_leaves_one_record_per_key(tmp_path):
    figures = _figures(tmp_path, "compaction", "--updates", "5000", "--keys", "50")
    assert (figures["records"], figures["records_per_key"]) == (50, 1)


@pytest.mark.long
@pytest.mark.parametrize("work", ["latency", "worker", "backup"])
def test_timed_workload_reports_its_figures(tmp_path, work):
    sizes = "--rounds 1 --seconds 0.5 --megabytes 5 --entries 500 --backup-seconds 1"
    _figures(tmp_path, work, *sizes.split())


def test_unknown_workload_is_refused():
    result = corfu("bench", "archive", "--work", "scan,speed")
    assert result.returncode == 2
    assert b"unknown --work value 'speed'" in result.stderr

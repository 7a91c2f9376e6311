"""`corfu bench transactions` on real clusters. Only figures that do not depend on speed count."""

import json
import subprocess

import pytest

from corfu.tools.lab.bench.commands.transactions import WORKLOADS
from corfu.tools.lab.bench.emulated_hosts import unavailable_reason
from corfu.tools.lab.bench.transaction_workloads import GOALS
from tests.integration.running import command, complaint, corfu, environment

pytestmark = [pytest.mark.processes, pytest.mark.more]

SMALL = (
    "--chains 1 --copies 1 --sync os --rounds 1 --seconds 2 --calls 10 --records 700 --keys 700 "
    "--megabytes 3 --tasks 10 --processes 2"
)


@pytest.mark.parametrize(
    "work",
    [pytest.param(each, marks=[] if each == "load" else pytest.mark.long) for each in WORKLOADS],
)
def test_workload_reports_a_figure_for_each_goal(tmp_path, work):
    if work == "mirror" and (reason := unavailable_reason()):
        pytest.skip(reason)
    argv = command("bench", "transactions", "--work", work, "--data", str(tmp_path), "-o", "json")
    output = subprocess.check_output([*argv, *SMALL.split()], env=environment(None), timeout=150)
    assert not list(tmp_path.iterdir())
    judged = {row["figure"]: row["value"] for row in json.loads(output)["results"] if row["goal"]}
    assert judged.keys() == {goal.figure for goal in GOALS if goal.work == work}
    for figure, value in judged.items():
        assert value == 0 if figure.endswith("conflicts") else value > 0, figure


def test_mirror_workload_with_keys_is_refused():
    assert "omit --require-keys" in complaint(corfu("bench", "transactions", "--require-keys"))

"""`corfu bench tenants`, with a real gateway and librdkafka."""

import json
import subprocess

import pytest

from corfu.tools.lab.bench.tenant_workloads import GOALS
from tests.integration.running import SMALL, command, json_of

pytest.importorskip("confluent_kafka")


@pytest.mark.more
@pytest.mark.processes
def test_short_run_gives_a_figure(tmp_path):
    short = "--work", "change", "--rounds", "1", "--sync", "os"
    results = json_of(None, "bench", "tenants", *short, *SMALL, "--data", tmp_path)["results"]
    assert {each["figure"]: each["value"] for each in results}["seconds_max"] > 0


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(400)
def test_every_goal_gets_a_figure_and_quotas_throttle_librdkafka(tmp_path):
    short = "--rounds 1 --seconds 0.3 --rate-seconds 5 --quota-mb 1 --sync os -o json"
    argv = command("bench", "tenants", *short.split(), *SMALL, "--data", tmp_path)
    done = subprocess.run(argv, capture_output=True, text=True, timeout=300, check=False)
    assert (done.returncode, list(tmp_path.iterdir())) == (0, []), done.stderr
    found = {(e["work"], e["figure"]): e["value"] for e in json.loads(done.stdout)["results"]}
    assert found.keys() >= {(goal.work, goal.figure) for goal in GOALS}
    assert 0.3 < found["rates", "produce_mb_s"] < 1.5
    assert 0.3 < found["rates", "fetch_mb_s"] < 1.5

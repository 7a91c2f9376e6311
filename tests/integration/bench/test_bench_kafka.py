"""`corfu bench kafka`, with real gateways and librdkafka."""

import json
import subprocess
import sys

import pytest

from corfu.tools.lab.bench.commands.kafka import WORKLOADS, trial_json
from corfu.tools.lab.bench.trials import Trial

pytestmark = pytest.mark.more

pytest.importorskip("confluent_kafka")


def bench(folder, words):
    command = [sys.executable, "-m", "corfu.tools", "bench", "kafka", "--data", folder]
    done = subprocess.run(
        [*command, *words.split()], capture_output=True, text=True, timeout=200, check=False
    )
    assert not list(folder.iterdir()), done.stderr
    return done


@pytest.mark.processes
def test_short_run_gives_a_value(tmp_path):
    short = "--rounds 1 --warmup-rounds 0 --seconds 0.5 --size 1000"
    done = bench(tmp_path, f"{short} --work serial --gateways 1 -o json")
    assert done.returncode == 0, done.stderr
    (trial,) = json.loads(done.stdout)["trials"]
    assert trial["value"] > 0


@pytest.mark.long
@pytest.mark.processes
def test_every_workload_gives_a_value_and_cleans_up(tmp_path):
    short = "--rounds 1 --warmup-rounds 0 --seconds 0.1 --size 1000"
    done = bench(tmp_path, f"{short} --gateways 2 --partitions 3 -o json")
    assert done.returncode == 0, done.stderr
    found = {trial["work"]: trial for trial in json.loads(done.stdout)["trials"]}
    assert list(found) == list(WORKLOADS)
    assert all(found[work]["value"] > 0 for work in WORKLOADS if work != "idle")
    assert list(found["produce"]["cpu_us"]) == ["client", "brokers", "log"]
    # The kill hit the leader, so its partition had to wait for the lease to expire.
    assert found["kill"]["value"] > 1


@pytest.mark.processes
@pytest.mark.parametrize(
    ("words", "output"),
    [("--gateways 1", "2 or more"), ("--set acks", "NAME=VALUE"), ("--libs {}", "no kafka_*.jar")],
)
def test_invalid_options_are_refused_in_one_line(tmp_path, words, output):
    done = bench(tmp_path, words.format(tmp_path))
    assert done.returncode
    (line,) = done.stderr.splitlines()
    assert output in line


def test_json_values_are_in_the_units_of_each_workload():
    def value(work):
        latency_us = {"p50": 500, "max": 2e6}
        return trial_json(Trial(work=work, size=100, records_per_s=3e4, latency_us=latency_us))

    found = {each["work"]: each["value"] for each in map(value, WORKLOADS.values())}
    expected = {"produce": 3e4, "serial": 0.5, "deliver": 0.5, "consume": 3, "idle": 0, "kill": 2}
    assert found == pytest.approx(expected)

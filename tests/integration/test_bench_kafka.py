"""`corfu bench kafka`, with real gateways and librdkafka."""

import json
import subprocess
import sys

import pytest

from corfu.tools.lab.bench.commands.kafka import UNITS, Trial, rows

pytest.importorskip("confluent_kafka")


def bench(folder, words):
    command = [sys.executable, "-m", "corfu.tools", "bench", "kafka", "--data", folder]
    done = subprocess.run(
        [*command, *words.split()], capture_output=True, text=True, timeout=200, check=False
    )
    assert not list(folder.iterdir()), done.stderr
    return done


@pytest.mark.long
@pytest.mark.processes
def test_every_workload_gives_a_value_and_cleans_up(tmp_path):
    short = "--rounds 1 --warmup-rounds 0 --seconds 0.1 --size 1000"
    done = bench(tmp_path, f"{short} --gateways 2 --partitions 3 -o json")
    assert done.returncode == 0, done.stderr
    found = {trial["work"]: trial for trial in json.loads(done.stdout)["trials"]}
    assert list(found) == list(UNITS)
    assert all(found[work]["value"] > 0 for work in UNITS if work != "idle")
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


def test_ratios_are_of_the_rounds_that_both_sides_have_done():
    sides = ["gateway", "kafka"] * 3
    values = [400, 100, 600, 300, 900]
    trials = [Trial(side, "consume", 9, value) for side, value in zip(sides, values, strict=False)]
    assert list(rows(trials)) == [
        ("consume, 9 B", "gateway", "600", "MB/s", "3.00 (2.00 to 4.00)", ""),
        ("consume, 9 B", "kafka", "200", "MB/s", "", ""),
    ]

"""`corfu bench neighbours` and `idle-topics`, with real writers, gateways and clients."""

import json
import subprocess

import pytest

from corfu.tools.lab.bench.neighbours.kinds import DEFAULT_WRITERS
from tests.integration.running import SMALL, command

pytestmark = [pytest.mark.more, pytest.mark.processes]


def measure(folder, *options):
    short = ["--rounds", "1", "--seconds", "1", "--sync", "os", "-o", "json"]
    argv = command("bench", "neighbours", *short, *SMALL, "--data", folder, *options)
    done = subprocess.run(argv, capture_output=True, text=True, timeout=280, check=False)
    assert (done.returncode, list(folder.iterdir())) == (0, []), done.stderr
    return {each["writer"]: each for each in json.loads(done.stdout)["results"]}


def test_short_run_measures_a_reader(tmp_path):
    (killed,) = measure(tmp_path, "--writers", "killed-100kb", "--readers", "follower").values()
    assert [each["reader"] for each in killed["readers"]] == ["follower"]
    assert killed["slow"]["appends_s"] == 0 < killed["prompt"]["appends_s"]


def test_every_reader_is_measured_and_stopped_writers_hold_offsets(tmp_path):
    pytest.importorskip("pulsar")
    found = measure(tmp_path, "--writers", "distant-kafka,killed-100kb,frozen-1mib-own")
    distant, killed, frozen = found.values()
    assert [each["slow"]["samples"] for each in distant["readers"]] == [20] * 11
    assert distant["slow"]["appends_s"] > 0
    assert killed["slow"]["holes"] >= 2
    assert killed["slow"]["appends_s"] == 0 < killed["prompt"]["appends_s"]
    # An entry of this size is never relayed, so its own readers must wait for it.
    assert [each["reader"] for each in frozen["readers"]] == ["own-stream", "whole-log"]
    assert all(each["slow"]["p99_ms"] > 50 for each in frozen["readers"])


@pytest.mark.long
def test_every_default_writer_runs_on_a_cluster_with_keys(tmp_path):
    pytest.importorskip("pulsar")
    found = measure(tmp_path, "--require-keys")
    assert tuple(found) == DEFAULT_WRITERS
    assert [name for name, each in found.items() if not each["slow"]["appends_s"]] == ["killed"]


def test_idle_topics_are_measured_at_every_gateway(tmp_path):
    pytest.importorskip("pulsar")
    short = ["--rounds", "1", "--seconds", "1", "--topics", "3", "--clients", "2", "-o", "json"]
    argv = command("bench", "idle-topics", *short, *SMALL, "--data", tmp_path)
    done = subprocess.run(argv, capture_output=True, text=True, timeout=280, check=False)
    assert (done.returncode, list(tmp_path.iterdir())) == (0, []), done.stderr
    results = json.loads(done.stdout)["results"]
    assert list(results) == ["kafka", "pulsar", "kinesis"]
    assert all(figure > 0 for figures in results.values() for figure in figures.values())

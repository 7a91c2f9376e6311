"""Stored folders with retention configs and erasures that have not been carried out."""

import time

import pytest

from tests.integration.gateways import read_topic
from tests.integration.releases import on_free_ports, unpacked
from tests.integration.running import dev, output_of, remove_journals, run_dev

pytestmark = [pytest.mark.processes, pytest.mark.more]

OPTIONS = "--kafka-port", "0", "--set", "sample_s=0.5"


def test_configs_of_the_second_release_delete_nothing_until_they_are_adopted(tmp_path):
    """Each topic has 100 records. `short` has `retention.ms=1`, and `small` `retention.bytes=1`."""
    folder = unpacked("038a95d_retention", tmp_path) / "cluster"
    records = [(n, b"%d" % (n % 5), b"%d" % n) for n in range(100)]
    everything = dict.fromkeys(("short", "small", "table"), records)

    def kept(cluster):
        return {topic: read_topic(cluster.kafka, topic) for topic in everything}

    def kept_after_a_purge(cluster):
        # Ages have whole seconds, so no retention could act sooner.
        time.sleep(3)
        output_of(cluster, "archive", "run", "--purge")
        return kept(cluster)

    with dev(folder, *OPTIONS) as cluster:
        assert kept(cluster) == everything
    with dev(folder, *OPTIONS, "--archive", "--hot", "0") as cluster:
        assert kept_after_a_purge(cluster) == everything
    with dev(folder, *OPTIONS) as cluster:
        assert "short" in output_of(cluster, "archive", "show")
        output_of(cluster, "archive", "adopt", *everything, "--dry-run")
        assert kept_after_a_purge(cluster) == everything
        output_of(cluster, "archive", "adopt", "short", "--yes")
        assert kept_after_a_purge(cluster) == everything | {"short": []}
        output_of(cluster, "archive", "adopt", "table", "--yes")
        assert kept_after_a_purge(cluster) == everything | {"short": [], "table": records[-5:]}


def test_stored_folder_keeps_its_blocked_erasure_and_the_parts_of_its_large_append(tmp_path):
    # One key of the stream was erased. The other has a large record that needs the dictionary.
    folder = on_free_ports(unpacked("b4e38f41", tmp_path) / "cluster")
    read = f"corfu read --stream a --dictionary {tmp_path}/dictionary"
    try:
        output = run_dev(folder, "--", "sh", "-c", f"{read} && ! corfu archive run --purge 2>&1")
    finally:
        remove_journals(folder)
    record, problem = output.split("\n", 1)
    assert record == "large" * 300_000
    assert "the entry at offset 2048 may have its key" in problem

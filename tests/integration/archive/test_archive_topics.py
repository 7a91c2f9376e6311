"""Kafka topics of a real cluster whose archive is on: compaction, retention and adoption."""

import time

import pytest
from confluent_kafka import Producer

from tests.integration.gateways import create_topic, read_topic
from tests.integration.releases import unpacked
from tests.integration.running import DEADLINE_S, dev, eventually, output_of, small_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more]

OPTIONS = "--kafka-port", "0", "--set", "sample_s=0.5"


def records(count):
    return [(n, b"%d" % (n % 5), b"%d" % n) for n in range(count)]


def test_log_retention_deletes_beside_a_compacted_topic(tmp_path):
    with small_cluster(tmp_path / "log", *OPTIONS, "--archive") as cluster:
        output_of(cluster, "retention", "set", "--time", "5s", "--yes")
        producer = Producer({"bootstrap.servers": cluster.kafka, "enable.idempotence": True})
        for name, configs in {"schemas": {"cleanup.policy": "compact"}, "clicks": {}}.items():
            create_topic(cluster.kafka, name, configs=configs)
            output_of(cluster, "retention", "set", "--time", "5s", "--yes")
            for _, key, value in records(15):
                producer.produce(name, value, key)
            assert not producer.flush(DEADLINE_S)
        eventually(lambda: not read_topic(cluster.kafka, "clicks"))
        assert read_topic(cluster.kafka, "schemas")[-5:] == records(15)[-5:]


def test_configs_of_the_second_release_delete_nothing_until_they_are_adopted(tmp_path):
    """Each topic has 100 records. `short` has `retention.ms=1`, and `small` `retention.bytes=1`."""
    folder = unpacked("038a95d_retention", tmp_path) / "cluster"
    everything = dict.fromkeys(("short", "small", "table"), records(100))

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
        assert kept_after_a_purge(cluster) == everything | {"short": [], "table": records(100)[-5:]}

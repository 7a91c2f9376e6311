"""Kafka topics of a real cluster whose archive is on: compaction, retention and adoption."""

import pytest
from confluent_kafka import Producer

from tests.integration.gateways import create_topic, read_topic
from tests.integration.running import DEADLINE_S, eventually, output_of, small_cluster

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

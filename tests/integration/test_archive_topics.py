"""Kafka topics of a real cluster whose archive is on: compaction, retention and adoption."""

import contextlib
import time

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from corfu.tools.cli.local_cluster import free_base_port
from tests.integration.running import DEADLINE_S, corfu, dev, shape_options
from tests.integration.test_released import unpacked

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

OPTIONS = "--kafka-port", "0", "--set", "sample_s=0.5"


def run(cluster, *arguments):
    done = corfu(*arguments, cluster=cluster.cluster)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout.decode()


def consume(cluster, topic):
    """Return the offset, key and value of each record of a topic with one partition."""
    settings = {"bootstrap.servers": cluster.kafka, "group.id": "g", "enable.partition.eof": True}
    with contextlib.closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
        found = []
        while (message := consumer.poll(DEADLINE_S)).error() is None:
            found.append((message.offset(), message.key(), message.value()))
        assert message.error().code() == KafkaError._PARTITION_EOF
        return found


def records(count):
    return [(n, b"%d" % (n % 5), b"%d" % n) for n in range(count)]


def test_log_retention_deletes_beside_a_compacted_topic(tmp_path):
    with dev(tmp_path / "log", *shape_options(free_base_port(2)), *OPTIONS, "--archive") as cluster:
        run(cluster, "retention", "set", "--time", "5s", "--yes")
        settings = {"bootstrap.servers": cluster.kafka}
        admin, producer = AdminClient(settings), Producer({**settings, "enable.idempotence": True})
        for name, configs in {"schemas": {"cleanup.policy": "compact"}, "clicks": {}}.items():
            admin.create_topics([NewTopic(name, 1, config=configs)])[name].result(DEADLINE_S)
            run(cluster, "retention", "set", "--time", "5s", "--yes")
            for _, key, value in records(15):
                producer.produce(name, value, key)
            assert not producer.flush(DEADLINE_S)
        give_up = time.monotonic() + DEADLINE_S
        while consume(cluster, "clicks"):
            assert time.monotonic() < give_up
            time.sleep(0.5)
        assert consume(cluster, "schemas")[-5:] == records(15)[-5:]


def test_configs_of_the_second_release_delete_nothing_until_they_are_adopted(tmp_path):
    """Each topic has 100 records. `short` has `retention.ms=1`, and `small` `retention.bytes=1`."""
    folder = unpacked("038a95d_retention", tmp_path) / "cluster"
    everything = dict.fromkeys(("short", "small", "table"), records(100))

    def kept(cluster):
        return {topic: consume(cluster, topic) for topic in everything}

    def kept_after_a_purge(cluster):
        # Ages have whole seconds, so no retention could act sooner.
        time.sleep(3)
        run(cluster, "archive", "run", "--purge")
        return kept(cluster)

    with dev(folder, *OPTIONS) as cluster:
        assert kept(cluster) == everything
        run(cluster, "gateway", "upgrade")
    with dev(folder, *OPTIONS, "--archive", "--hot", "0") as cluster:
        assert kept_after_a_purge(cluster) == everything
    with dev(folder, *OPTIONS) as cluster:
        assert "short" in run(cluster, "archive", "show")
        run(cluster, "archive", "adopt", *everything, "--dry-run")
        assert kept_after_a_purge(cluster) == everything
        run(cluster, "archive", "adopt", "short", "--yes")
        assert kept_after_a_purge(cluster) == everything | {"short": []}
        run(cluster, "archive", "adopt", "table", "--yes")
        assert kept_after_a_purge(cluster) == everything | {"short": [], "table": records(100)[-5:]}

"""A table that is written from a shell, compacted by the archive, and read by librdkafka."""

import pytest
from confluent_kafka import KafkaError, Producer

from corfu.tools.cli.local_cluster import free_base_port
from tests.integration.running import DEADLINE_S, complaint, corfu, dev, shape_options
from tests.integration.test_archive_topics import consume, run

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(200)]


def test_consumer_reads_a_compacted_table_and_a_producer_is_refused(tmp_path):
    options = "--kafka-port", "0", "--archive", "--hot", "0"
    with dev(tmp_path / "log", *shape_options(free_base_port(3)), *options) as cluster:
        # The key "ada" is in partition 0.
        for value in ("old", "new"):
            run(cluster, "table", "put", "users", "ada", value)
        run(cluster, "archive", "run", "--purge")
        assert consume(cluster, "users") == [(1, b"ada", b"new")]

        run(cluster, "stream", "create", "--guarded", "orders")
        errors, producer = [], Producer({"bootstrap.servers": cluster.kafka})
        for topic in ("users", "orders"):
            producer.produce(topic, b"x", on_delivery=lambda error, _: errors.append(error.code()))
        producer.flush(DEADLINE_S)
        assert errors == [KafkaError.POLICY_VIOLATION] * 2

        put, large = ("table", "put", "users", "photo", "-"), bytes(2 << 20)
        assert "use --large" in complaint(corfu(*put, cluster=cluster.cluster, stdin=large))
        assert corfu(*put, "--large", cluster=cluster.cluster, stdin=large).returncode == 0

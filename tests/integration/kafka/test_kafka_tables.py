"""A table that is written from a shell, compacted by the archive, and read by librdkafka."""

import asyncio

import pytest
from confluent_kafka import KafkaError, Producer

from corfu import connect
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from tests.integration.gateways import read_topic
from tests.integration.running import DEADLINE_S, corfu, output_of, small_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more]


async def create_guarded(cluster, name):
    async with connect(cluster) as log:
        await guarded_stream(log, name)


def test_consumer_reads_a_compacted_table_and_a_producer_is_refused(tmp_path):
    options = "--kafka-port", "0", "--archive", "--hot", "0"
    with small_cluster(tmp_path / "log", *options) as cluster:
        # The key "ada" is in partition 0.
        for value in ("old", "new"):
            output_of(cluster, "table", "put", "users", "ada", value)
        output_of(cluster, "archive", "run", "--purge")
        assert read_topic(cluster.kafka, "users") == [(1, b"ada", b"new")]

        asyncio.run(create_guarded(cluster.cluster, "orders"))
        errors, producer = [], Producer({"bootstrap.servers": cluster.kafka})
        for topic in ("users", "orders"):
            producer.produce(topic, b"x", on_delivery=lambda error, _: errors.append(error))
        producer.flush(DEADLINE_S)
        assert [each.code() for each in errors if each] == [KafkaError.POLICY_VIOLATION]
        assert output_of(cluster, "read", "--stream", "orders").split()[-1] == "x"

        put, large = ("table", "put", "users", "photo", "-"), bytes(2 << 20)
        assert corfu(*put, cluster=cluster.cluster, stdin=large).returncode == 0

"""Programs that use more features of an upgraded cluster. Usage: FUNCTION ARGUMENT...

Each starts from the stream "orders", to which a client of the last release has appended `ORDERS`.
They run on an emulated machine of test_wheel_upgrade.py, with the key in CORFU_KEY.
"""

import os
import sys
import time
from pathlib import Path

import pulsar
from confluent_kafka import KafkaError, Producer

import corfu.sync
from tests.integration.gateways import (
    kafka_login,
    kinesis_client,
    produce_reporting,
    pulsar_client,
    read_shards,
)
from tests.integration.running import DEADLINE_S

ORDERS = [b"mug", b"tent", b"lamp"]


def login():
    key = Path(os.environ["CORFU_KEY"])
    return key.stem, key.read_text().strip()


def process():
    """Count the orders in a table, and copy them to "sold", exactly once."""

    def sell(tx, record):
        tx.put(totals, "sold", b"%d" % (int(tx.get(totals, "sold", b"0")) + 1))
        tx.append("sold", record.data)
        if record.data == ORDERS[-1]:
            member.stop()

    with corfu.sync.connect() as log, log.group("seller", streams=["orders"]) as member:
        totals = log.table("totals")
        member.process(sell)
        assert totals.get("sold") == b"3"


def queue():
    """Work on the orders and on a delayed job, which is retried once."""
    with corfu.sync.connect() as log:
        due, done = time.time() + 2, []
        log.stream("jobs").append(b"reminder", delay=2)
        with log.queue("mailer", streams=["orders", "jobs"]) as worker:
            for job in worker:
                if job.data == b"reminder" and job.deliveries == 1:
                    assert time.time() >= due
                    job.retry()
                    continue
                job.ack()
                done.append(job.data)
                if len(done) == len(ORDERS) + 1:
                    worker.stop()
    assert sorted(done) == sorted([*ORDERS, b"reminder"])


def tenant(gateways):
    """Produce to the tenant's own topic, and try that of the old Kafka clients."""
    producer, errors = Producer(kafka_login(gateways, *login())), []
    for topic in ("ads.clicks", "kafka"):
        produce_reporting(producer, errors, topic, b"click")
        assert producer.flush(DEADLINE_S) == 0
    assert errors == [None, KafkaError.TOPIC_AUTHORIZATION_FAILED]


def kinesis(endpoint):
    """Copy the orders to the stream "kinesis"."""
    with kinesis_client(endpoint, *login()) as client:
        client.create_stream(StreamName="kinesis", ShardCount=2)
        for key, data in read_shards(client, "orders"):
            client.put_record(StreamName="kinesis", PartitionKey=key.decode(), Data=data)


def pulsar_(url):
    """Copy the orders to the topic "pulsar"."""
    with pulsar_client(url, authentication=pulsar.AuthenticationToken(login()[1])) as client:
        start = pulsar.InitialPosition.Earliest
        consumer = client.subscribe("orders", "copier", initial_position=start)
        producer = client.create_producer("pulsar")
        for _ in ORDERS:
            message = consumer.receive(int(DEADLINE_S * 1000))
            producer.send(message.data(), partition_key=message.partition_key())
            consumer.acknowledge(message)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])

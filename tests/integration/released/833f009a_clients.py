"""Clients of commit 833f009a, for the upgrade test. Usage: FUNCTION ARGUMENT...

Each prints the numbers that it has written or read, and none handles an error. Writers end when the
file `stop` exists. The Kafka clients need confluent-kafka, and the others the library of 833f009a.
"""

import itertools
import os
import sys
import time
from pathlib import Path

import corfu.sync


def batches(stop):
    """Yield consecutive numbers, ten at a time."""
    for first in itertools.count(step=10):
        if os.path.exists(stop):
            return
        yield [b"%d" % number for number in range(first, first + 10)]
        time.sleep(1)


def report(*lines):
    os.write(sys.stdout.fileno(), b"".join(line + b"\n" for line in lines))


def count(stop):
    for batch in batches(stop):
        report(*batch)


def produce(stop):
    with corfu.sync.connect() as log:
        stream = log.stream("native")
        for batch in batches(stop):
            stream.append_many([stream.record(each, key=each[-1:]) for each in batch])
            report(*batch)


def follow():
    with corfu.sync.connect() as log:
        for record in log.stream("native").follow(corfu.EARLIEST):
            report(record.data)


def consume():
    with corfu.sync.connect() as log, log.group("billing", streams=["native"]) as member:
        for record in member:
            report(record.data)


def kafka_client(kind, gateways, settings):
    import confluent_kafka

    key = Path(os.environ["CORFU_KEY"])
    login = {
        "bootstrap.servers": gateways,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": key.stem,
        "sasl.password": key.read_text().strip(),
    }
    return getattr(confluent_kafka, kind)(login | settings)


def kafka_produce(gateways, stop):
    """Commit each batch in a transaction, after aborting another."""
    producer = kafka_client("Producer", gateways, {"transactional.id": "shop"})
    producer.init_transactions()
    for batch in batches(stop):
        producer.begin_transaction()
        producer.produce("kafka", b"aborted", partition=0)
        producer.flush()
        producer.abort_transaction()
        producer.begin_transaction()
        for each in batch:
            producer.produce("kafka", each, partition=0)
        producer.commit_transaction()
        report(*batch)


def kafka_consume(gateways):
    settings = {"group.id": "audit", "auto.offset.reset": "earliest"}
    consumer = kafka_client("Consumer", gateways, settings)
    consumer.subscribe(["kafka"])
    while True:
        message = consumer.poll()
        assert message.error() is None, message.error()
        report(message.value())


globals()[sys.argv[1]](*sys.argv[2:])

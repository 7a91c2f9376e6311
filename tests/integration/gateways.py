"""Starts gateways as real processes, and makes clients of Kafka, Kinesis and Pulsar for them."""

import contextlib
import json
import os
import shutil
import subprocess
import sys

import boto3
import pytest
from botocore.config import Config
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from tests.integration.running import (
    DEADLINE_S,
    background,
    command,
    corfu,
    environment,
    eventually,
)

needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")

ANY_PORT = "--listen", "127.0.0.1:0"


@contextlib.contextmanager
def gateway(cluster, protocol, *options, program=None, **popen):
    """Run a gateway. Yield its process, and its address, which is empty if it has refused to start.

    `program` replaces `corfu gateway`.
    """
    argv = *(program or command("gateway")), protocol, *options
    popen = {"env": environment(cluster), "stdout": subprocess.PIPE, "text": True, **popen}
    with background(argv, **popen) as process:
        yield process, process.stdout.readline().rpartition(" ")[2].strip()


def listed_gateways(cluster, protocol, is_wanted=bool, *options):
    """Return the Kinesis or Pulsar gateways of `corfu status`, once they satisfy a condition."""

    def listed():
        status = corfu("status", "-o", "json", *options, cluster=cluster)
        return json.loads(status.stdout)[f"{protocol}_gateways"]

    return eventually(listed, is_wanted)


def without_module(module, *arguments, cluster=None):
    """Run `corfu` as if a module were not installed."""
    code = f"import sys; sys.modules[{module!r}] = None; import corfu.tools.__main__ as m; m.main()"
    argv = [sys.executable, "-c", code, *map(str, arguments)]
    return subprocess.run(argv, env=environment(cluster), capture_output=True, timeout=DEADLINE_S)


def certify(stem):
    """Make a self-signed certificate for 127.0.0.1. Return its file and its key's file."""
    files = f"{stem}.crt", f"{stem}.pem"
    words = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test"
    more = "-addext", "subjectAltName=IP:127.0.0.1", "-out", files[0], "-keyout", files[1]
    subprocess.run([*words.split(), *more], check=True, capture_output=True)
    return files


def by_key(records):
    """Sort (key, data) pairs by key, and keep the order within each key."""
    return sorted(records, key=lambda record: record[0])


def produce_reporting(producer, outcomes, topic, value, **options):
    """Produce a record, and add its error code or None to `outcomes` when that is known.

    librdkafka raises a topic's error at once if the metadata arrives before the record is queued.
    """
    try:
        producer.produce(
            topic, value, on_delivery=lambda e, _: outcomes.append(e and e.code()), **options
        )
    except KafkaException as error:
        outcomes.append(error.args[0].code())


def kafka_login(address, user, password, mechanism="SCRAM-SHA-256"):
    """Return librdkafka's settings for a login without TLS."""
    return {
        "bootstrap.servers": address,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": mechanism,
        "sasl.username": user,
        "sasl.password": password,
    }


def create_topic(address, name, partitions=1, configs=None):
    admin = AdminClient({"bootstrap.servers": address, "log_level": 0})
    admin.create_topics([NewTopic(name, partitions, config=configs or {})])[name].result(DEADLINE_S)


def read_topic(address, topic):
    """Return the offset, key and value of each record in the first partition of a topic."""
    settings = {"bootstrap.servers": address, "group.id": "g", "enable.partition.eof": True}
    with contextlib.closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
        found = []
        while (message := consumer.poll(DEADLINE_S)).error() is None:
            found.append((message.offset(), message.key(), message.value()))
        assert message.error().code() == KafkaError._PARTITION_EOF
        return found


@pytest.fixture(autouse=True)
def without_the_users_aws_settings(monkeypatch):
    """Every test module that makes a client of AWS imports this fixture."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)


def kinesis_client(endpoint, label="example", secret="example", service="kinesis", **more):
    config = Config(retries={"total_max_attempts": 1}, proxies={}, read_timeout=DEADLINE_S)
    session = boto3.Session(label, secret, region_name="eu-west-1")
    return contextlib.closing(session.client(service, endpoint_url=endpoint, config=config, **more))


def read_shards(kinesis, name):
    """Return the key and data of each record of a stream, shard by shard."""
    records = []
    for shard in kinesis.get_paginator("list_shards").paginate(StreamName=name).search("Shards"):
        iterator = kinesis.get_shard_iterator(
            StreamName=name, ShardId=shard["ShardId"], ShardIteratorType="TRIM_HORIZON"
        )["ShardIterator"]
        while iterator:
            page = kinesis.get_records(ShardIterator=iterator)
            records += [(each["PartitionKey"].encode(), each["Data"]) for each in page["Records"]]
            iterator = page["MillisBehindLatest"] and page["NextShardIterator"]
    return records


def pulsar_client(url, **options):
    pulsar = pytest.importorskip("pulsar")
    logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
    return contextlib.closing(pulsar.Client(url, logger=logger, **options))

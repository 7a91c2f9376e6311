"""The usual Python clients of Kafka, Kinesis and Pulsar, behind one interface.

Each class imports its library itself, so that only the libraries in use have to be installed.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any, ClassVar, NamedTuple, Protocol

_KEY_NAME = "admin"
_PARTITIONS = 2
_POLL_S = 0.25
_BATCH_RECORDS_MAX = 1000
_REQUEST_S_MAX = 30.0


class Outgoing(NamedTuple):
    """A record to send, and the callback for its outcome: None, or the client's error."""

    key: str
    data: bytes
    on_result: Callable[[object], None]


class Delivery(NamedTuple):
    """A record that a consumer has received."""

    key: str
    data: bytes
    position: str


class GatewayClient(Protocol):
    """Producer and consumers of one topic."""

    library: ClassVar[str]
    is_idempotent: ClassVar[bool]

    def __init__(self, address: str, topic: str, secret: str) -> None:
        """Create the topic. `secret` is the text of the admin key, or empty without keys."""

    def send(self, records: Sequence[Outgoing]) -> None:
        """Send records with distinct keys, retrying indefinitely. Report the outcomes so far."""

    def consume(self, group: str) -> Generator[list[Delivery]]:
        """Yield batches from a group's committed position, and commit each after its processing.

        A batch is empty if nothing has arrived for a moment.
        """


def kafka_settings(address: str, secret: str) -> dict[str, Any]:
    """Return the librdkafka settings for a gateway. See `GatewayClient` for `secret`."""
    settings: dict[str, Any] = {
        "bootstrap.servers": address,
        "reconnect.backoff.max.ms": 1000,
    }
    if secret:
        settings |= {
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "SCRAM-SHA-256",
            "sasl.username": _KEY_NAME,
            "sasl.password": secret,
        }
    return settings


class KafkaClient:
    """An idempotent producer and a consumer group of confluent-kafka."""

    library: ClassVar = "confluent_kafka"
    is_idempotent: ClassVar = True

    def __init__(self, address: str, topic: str, secret: str) -> None:
        from confluent_kafka import Producer
        from confluent_kafka.admin import AdminClient, NewTopic  # type: ignore[attr-defined]

        self._topic = topic
        self._settings = kafka_settings(address, secret)
        admin = AdminClient(self._settings)
        admin.create_topics([NewTopic(topic, _PARTITIONS)])[topic].result(_REQUEST_S_MAX)
        self._producer = Producer(
            self._settings | {"enable.idempotence": True, "message.timeout.ms": 0}
        )

    def send(self, records: Sequence[Outgoing]) -> None:
        """Queue records, and serve the delivery reports."""
        for key, data, on_result in records:
            report = partial(lambda call, error, _message: call(error), on_result)
            self._producer.produce(self._topic, data, key, on_delivery=report)
        self._producer.poll(0)

    def consume(self, group: str) -> Generator[list[Delivery]]:
        """Join a consumer group, and commit its offsets synchronously."""
        from confluent_kafka import Consumer, KafkaException

        settings = self._settings | {
            "group.id": group,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "session.timeout.ms": 10_000,
        }
        with closing(Consumer(settings)) as consumer:
            # librdkafka 2.16 closes its bootstrap connections after the first metadata. If one has
            # the subscription's Metadata request in flight, the consumer does not join for minutes.
            try:
                consumer.list_topics(timeout=_REQUEST_S_MAX)
            except KafkaException as failure:
                print(f"consumer: {failure}", flush=True)  # noqa: T201
                return
            consumer.subscribe([self._topic])
            while True:
                messages: list[Any] = consumer.consume(_BATCH_RECORDS_MAX, _POLL_S)
                for error in filter(None, (each.error() for each in messages)):
                    if error.fatal():
                        raise KafkaException(error)
                    print(f"consumer: {error}", flush=True)  # noqa: T201
                batch = [
                    Delivery(m.key().decode(), m.value(), f"{m.partition()}:{m.offset()}")
                    for m in messages
                    if m.error() is None
                ]
                yield batch
                if batch:
                    # After a failed commit, the records may be delivered again.
                    with suppress(KafkaException):
                        consumer.commit(asynchronous=False)


def connect_kinesis(address: str, secret: str, **options: object) -> Any:
    """Return a boto3 client of a gateway, without retries. `options` are botocore's."""
    import boto3
    from botocore.config import Config

    # The user's AWS configuration must not apply, and only the gateway may be contacted.
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    os.environ["AWS_CONFIG_FILE"] = os.environ["AWS_SHARED_CREDENTIALS_FILE"] = os.devnull
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    config = Config(retries={"total_max_attempts": 1}, proxies={}, **options)
    session = boto3.Session(_KEY_NAME, secret or "none", region_name="us-east-1")
    return session.client("kinesis", endpoint_url=address, config=config)


class KinesisClient:
    """A producer and a polling consumer of boto3. Kinesis leaves checkpoints to the consumer."""

    library: ClassVar = "boto3"
    is_idempotent: ClassVar = False

    def __init__(self, address: str, topic: str, secret: str) -> None:
        self._client = connect_kinesis(address, secret, read_timeout=5)
        self._stream = {"StreamName": topic}
        self._checkpoints: dict[tuple[str, str], str] = {}
        self._client.create_stream(**self._stream, ShardCount=_PARTITIONS)

    def send(self, records: Sequence[Outgoing]) -> None:
        """Put records until all have succeeded, because only that keeps each key in order."""
        while records:
            entries = [{"PartitionKey": each.key, "Data": each.data} for each in records]
            results = self._call("put_records", **self._stream, Records=entries)["Records"]
            failed = []
            for record, result in zip(records, results, strict=True):
                if "ErrorCode" in result:
                    failed.append(record)
                else:
                    record.on_result(None)
            records = failed

    def consume(self, group: str) -> Generator[list[Delivery]]:
        """Poll each shard, starting after its checkpoint."""
        shards = [each["ShardId"] for each in self._call("list_shards", **self._stream)["Shards"]]
        iterators = {shard: self._iterator(group, shard) for shard in shards}
        while True:
            for shard in shards:
                page = self._call("get_records", ShardIterator=iterators[shard])
                batch = [
                    Delivery(each["PartitionKey"], each["Data"], each["SequenceNumber"])
                    for each in page["Records"]
                ]
                yield batch
                iterators[shard] = page["NextShardIterator"]
                if batch:
                    self._checkpoints[group, shard] = batch[-1].position
            time.sleep(_POLL_S)

    def _iterator(self, group: str, shard: str) -> str:
        start = {"ShardIteratorType": "TRIM_HORIZON"}
        if last := self._checkpoints.get((group, shard)):
            start = {"ShardIteratorType": "AFTER_SEQUENCE_NUMBER", "StartingSequenceNumber": last}
        reply = self._call("get_shard_iterator", **self._stream, ShardId=shard, **start)
        return str(reply["ShardIterator"])

    def _call(self, operation: str, **arguments: object) -> Any:
        """Call the API, and retry the errors that the SDKs retry, without their long backoff."""
        from botocore import exceptions

        while True:
            try:
                return getattr(self._client, operation)(**arguments)
            except (
                exceptions.ConnectionError,
                exceptions.HTTPClientError,
                exceptions.ClientError,
            ) as error:
                if isinstance(error, exceptions.ClientError) and not _is_retriable(error.response):
                    raise
                print(f"{operation}: {error}", flush=True)  # noqa: T201
            time.sleep(_POLL_S)


def _is_retriable(response: dict[str, Any]) -> bool:
    is_throttled = response["Error"]["Code"] == "ProvisionedThroughputExceededException"
    return bool(is_throttled or response["ResponseMetadata"]["HTTPStatusCode"] >= 500)


class PulsarClient:
    """A batching producer and a Failover subscription of pulsar-client. It needs deduplication."""

    library: ClassVar = "pulsar"
    is_idempotent: ClassVar = True

    def __init__(self, address: str, topic: str, secret: str) -> None:
        import pulsar

        self._topic = topic
        self._connect = partial(
            pulsar.Client,
            address,
            authentication=pulsar.AuthenticationToken(secret) if secret else None,
            logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Warn),
        )
        self._client = self._connect()
        self._producer = self._client.create_producer(
            topic, send_timeout_millis=0, batching_enabled=True, max_pending_messages=100_000
        )

    def send(self, records: Sequence[Outgoing]) -> None:
        """Queue records. The library's thread reports their outcomes."""
        from pulsar import Result

        def report(on_result: Callable[[object], None], result: object, _id: object) -> None:
            on_result(None if result == Result.Ok else result)

        for key, data, on_result in records:
            self._producer.send_async(data, partial(report, on_result), partition_key=key)

    def consume(self, group: str) -> Generator[list[Delivery]]:
        """Subscribe, and acknowledge each message."""
        import pulsar

        # With a connection of its own, a consumer that fails to close does not stay subscribed.
        client = self._connect()
        try:
            consumer = client.subscribe(
                self._topic,
                group,
                pulsar.ConsumerType.Failover,
                initial_position=pulsar.InitialPosition.Earliest,
                batch_receive_policy=pulsar.ConsumerBatchReceivePolicy(
                    _BATCH_RECORDS_MAX, -1, int(_POLL_S * 1000)
                ),
            )
            while True:
                messages = consumer.batch_receive()
                yield [Delivery(m.partition_key(), m.data(), str(m.message_id())) for m in messages]
                for message in messages:
                    consumer.acknowledge(message)
        except (pulsar.Timeout, pulsar.ConnectError, pulsar.ServiceUnitNotReady) as error:
            print(f"consumer: {error}", flush=True)  # noqa: T201
        finally:
            with suppress(pulsar.PulsarException):
                client.close()


CLIENTS: dict[str, type[GatewayClient]] = {
    "kafka": KafkaClient,
    "kinesis": KinesisClient,
    "pulsar": PulsarClient,
}

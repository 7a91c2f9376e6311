"""Producers and consumers of the gateways, with confluent-kafka, pulsar-client and boto3.

Each function creates a topic with one partition, starts a consumer's thread, and returns a function
that sends a record without waiting. A failure is an uncaught exception in a thread.
"""

from __future__ import annotations

import os
import queue
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from corfu.tools.lab.bench.peers.base import PeerError
from corfu.tools.lab.workload.gateway_clients import connect_kinesis, kafka_settings

from .samples import Samples

Send = Callable[[bytes], object]

_KINESIS_THREADS = 32
"""boto3 blocks, so concurrent puts need a thread each."""


def _repeat_in_thread(step: Callable[[], object]) -> None:
    def repeat() -> None:
        while True:
            step()

    threading.Thread(target=repeat, daemon=True).start()


def _open_kafka(address: str, topic: str, secret: str, samples: Samples) -> Send:
    from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
    from confluent_kafka.admin import AdminClient
    from confluent_kafka.cimpl import NewTopic

    settings = kafka_settings(address, secret) | {"socket.nagle.disable": True}
    admin = AdminClient(settings)
    admin.create_topics([NewTopic(topic, 1)])[topic].result()
    producer = Producer(settings | {"enable.idempotence": True, "linger.ms": 0})
    consumer = Consumer(settings | {"group.id": topic})
    consumer.assign([TopicPartition(topic, 0, 0)])

    def on_result(error: object, message: Any) -> None:
        if error is not None:
            raise KafkaException(error)
        samples.acknowledge(message.value())

    def receive() -> None:
        if (message := consumer.poll(1)) is not None:
            if message.error() is not None:
                raise KafkaException(message.error())
            samples.deliver(message.value())

    _repeat_in_thread(partial(producer.poll, 1))
    _repeat_in_thread(receive)
    return partial(producer.produce, topic, on_delivery=on_result)


def connect_pulsar(address: str, secret: str) -> Any:
    """Return a Pulsar client that logs nothing."""
    import pulsar

    return pulsar.Client(
        address,
        authentication=pulsar.AuthenticationToken(secret) if secret else None,
        # Its default logger writes to stdout, where the latencies go.
        logger=pulsar.FileLogger(pulsar.LoggerLevel.Error, os.devnull),
    )


def _open_pulsar(address: str, topic: str, secret: str, samples: Samples) -> Send:
    import pulsar

    client = connect_pulsar(address, secret)
    consumer, producer = client.subscribe(topic, "bench"), client.create_producer(topic)
    failures: queue.SimpleQueue[object] = queue.SimpleQueue()

    def on_result(data: bytes, result: object, _id: object) -> None:
        if result == pulsar.Result.Ok:
            samples.acknowledge(data)
        else:
            failures.put(result)

    def raise_failure() -> None:
        raise PeerError(f"a send has failed: {failures.get()}")

    def receive() -> None:
        message = consumer.receive()
        samples.deliver(message.data())
        consumer.acknowledge(message)

    _repeat_in_thread(raise_failure)
    _repeat_in_thread(receive)
    return lambda data: producer.send_async(data, partial(on_result, data))


def _open_kinesis(address: str, topic: str, secret: str, samples: Samples) -> Send:
    client = connect_kinesis(address, secret, max_pool_connections=_KINESIS_THREADS + 1)
    client.create_stream(StreamName=topic, ShardCount=1)
    stream = client.describe_stream(StreamName=topic)["StreamDescription"]
    consumer = client.register_stream_consumer(StreamARN=stream["StreamARN"], ConsumerName="bench")
    position = {"Type": "TRIM_HORIZON"}
    waiting: queue.SimpleQueue[bytes] = queue.SimpleQueue()

    def put() -> None:
        data = waiting.get()
        client.put_record(StreamName=topic, PartitionKey="key", Data=data)
        samples.acknowledge(data)

    def subscribe() -> None:
        # A subscription ends after five minutes.
        for each in client.subscribe_to_shard(
            ConsumerARN=consumer["Consumer"]["ConsumerARN"],
            ShardId=stream["Shards"][0]["ShardId"],
            StartingPosition=position,
        )["EventStream"]:
            event = each["SubscribeToShardEvent"]
            for record in event["Records"]:
                samples.deliver(record["Data"])
            position["Type"] = "AFTER_SEQUENCE_NUMBER"
            position["SequenceNumber"] = event["ContinuationSequenceNumber"]

    for _ in range(_KINESIS_THREADS):
        _repeat_in_thread(put)
    _repeat_in_thread(subscribe)
    return waiting.put


GATEWAY_PROBES = {"kafka": _open_kafka, "pulsar": _open_pulsar, "kinesis": _open_kinesis}

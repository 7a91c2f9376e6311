"""A process whose consumers wait on topics without messages, until it is killed.

    python -m corfu.tools.lab.bench.neighbours.idle_consumers GATEWAY ADDRESS TOPICS CLIENTS

It creates the topics that are missing, and prints `ready` once all consumers wait.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress

from corfu.runtime.portability import raise_open_files_limit
from corfu.tools.cli.common.options import own_key
from corfu.tools.lab.workload.gateway_clients import connect_kinesis, kafka_settings

from .gateway_probes import connect_pulsar


def _consume_kafka(address: str, topics: Sequence[str], secret: str) -> object:
    from confluent_kafka import Consumer, TopicPartition
    from confluent_kafka.admin import AdminClient
    from confluent_kafka.cimpl import NewTopic

    settings = kafka_settings(address, secret)
    admin = AdminClient(settings)
    existing = admin.list_topics().topics
    if missing := [NewTopic(topic, 1) for topic in topics if topic not in existing]:
        for created in admin.create_topics(missing).values():
            created.result()
    consumer = Consumer(settings | {"group.id": topics[0], "enable.partition.eof": True})
    consumer.assign([TopicPartition(topic, 0, 0) for topic in topics])
    # Each partition reports its end once. After that, the client's own thread keeps fetching.
    for _ in topics:
        consumer.poll()
    return consumer


def _consume_pulsar(address: str, topics: Sequence[str], secret: str) -> object:
    client = connect_pulsar(address, secret)
    return client, [client.subscribe(topic, "bench") for topic in topics]


def _consume_kinesis(address: str, topics: Sequence[str], secret: str) -> object:
    client, responses = connect_kinesis(address, secret, max_pool_connections=len(topics) + 1), []
    for topic in topics:
        with suppress(client.exceptions.ResourceInUseException):
            client.create_stream(StreamName=topic, ShardCount=1)
        stream = client.describe_stream(StreamName=topic)["StreamDescription"]
        name = {"StreamARN": stream["StreamARN"], "ConsumerName": "bench"}
        with suppress(client.exceptions.ResourceInUseException):
            client.register_stream_consumer(**name)
        consumer = client.describe_stream_consumer(**name)["ConsumerDescription"]
        # The socket's buffer has room for all heartbeats, so nothing has to read them.
        responses.append(
            client.subscribe_to_shard(
                ConsumerARN=consumer["ConsumerARN"],
                ShardId=stream["Shards"][0]["ShardId"],
                StartingPosition={"Type": "LATEST"},
            )
        )
    return responses


_CONSUME = {"kafka": _consume_kafka, "pulsar": _consume_pulsar, "kinesis": _consume_kinesis}


def main(gateway: str, address: str, topics: int, clients: int) -> None:
    """Divide the topics among the clients, and keep them connected until stdin closes."""
    raise_open_files_limit()
    key, names = own_key(), [f"idle.{gateway}.{number}" for number in range(topics)]
    _connected = [
        _CONSUME[gateway](address, names[first::clients], key.text() if key else "")
        for first in range(min(clients, topics))
    ]
    print("ready", flush=True)  # noqa: T201
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))

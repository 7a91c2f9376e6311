"""Apache Kafka as a peer: existing brokers, and a temporary single-partition topic per run."""

from __future__ import annotations

import asyncio
import importlib.util
import secrets
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Self

from corfu.tools.cli.tables import counted
from corfu.types import SyncMode

from .base import (
    INSTALL_HINT,
    TIMEOUT_S,
    PeerClient,
    PeerError,
    PeerMeter,
    PeerUnavailableError,
    RecordPool,
    Setup,
)

if TYPE_CHECKING:
    from confluent_kafka import Consumer, KafkaError, Message, Producer
    from confluent_kafka.admin import AdminClient

REPLICAS_MAX = 3
READ_COUNT = 1000
"""Number of records taken from librdkafka's queue at a time."""

ADMIN_S = 10.0
"""Timeout for creating or deleting a topic."""

PARTITION = 0
"""Partition for all records. An existing topic may have several, with no order across them."""

INFLIGHT_DEFAULT = 100_000
"""Default number of records in flight: librdkafka's default `queue.buffering.max.messages`."""


def unavailable_reason() -> str | None:
    """Return why the Kafka client cannot run on this machine, or None if it can."""
    if importlib.util.find_spec("confluent_kafka") is None:
        return f"the package confluent-kafka is missing: {INSTALL_HINT}"
    return None


class KafkaServers:
    """A topic on externally managed brokers. A topic created here is deleted on exit."""

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self._topic = setup.kafka_topic or f"corfu-bench-{secrets.token_hex(4)}"
        self._replicas = 0

    @property
    def durability(self) -> str:
        """Description of the topic's settings. The brokers' own settings are unknown."""
        if self._setup.kafka_topic is not None:
            topic = f"topic {self._topic} as it is"
        elif self._setup.sync is SyncMode.ALWAYS:
            topic = f"{counted(self._replicas, 'replica')}, flush.messages=1"
        else:
            topic = f"{counted(self._replicas, 'replica')}, flushed as the brokers are set"
        return f"brokers at {self._setup.kafka}, {topic}, acks=all"

    def target(self) -> dict[str, object]:
        """Return the broker and the topic."""
        return {"brokers": self._setup.kafka, "topic": self._topic}

    def pids(self) -> list[int]:
        """Return an empty list, since the brokers were not started here."""
        return []

    async def __aenter__(self) -> Self:
        if (reason := unavailable_reason()) is not None:
            raise PeerUnavailableError(reason)
        if self._setup.kafka_topic is None:
            await self._administer(self._make_topic)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._setup.kafka_topic is None:
            await self._administer(self._remove_topic)

    async def _administer(self, change: Callable[[AdminClient], None]) -> None:
        """Run an admin operation in a thread, because it blocks on the brokers."""
        from confluent_kafka import KafkaException
        from confluent_kafka.admin import AdminClient

        settings = {"bootstrap.servers": str(self._setup.kafka), **QUIET}
        try:
            await asyncio.to_thread(change, AdminClient(settings))
        except KafkaException as error:
            message = error.args[0].str()
            raise PeerError(f"{self._setup.kafka}, topic {self._topic}: {message}") from error

    def _make_topic(self, admin: AdminClient) -> None:
        from confluent_kafka.cimpl import NewTopic

        brokers = admin.list_topics(timeout=ADMIN_S).brokers
        self._replicas = min(REPLICAS_MAX, len(brokers))
        topic = NewTopic(
            self._topic,
            num_partitions=1,
            replication_factor=self._replicas,
            config={"flush.messages": "1"} if self._setup.sync is SyncMode.ALWAYS else {},
        )
        made = admin.create_topics([topic], request_timeout=ADMIN_S, operation_timeout=ADMIN_S)
        made[self._topic].result()

    def _remove_topic(self, admin: AdminClient) -> None:
        admin.delete_topics([self._topic], request_timeout=ADMIN_S)[self._topic].result()


QUIET: dict[str, str | int | float | bool] = {"log_level": 0}
"""Turns off librdkafka's logging, which would duplicate the errors that its calls return."""


class KafkaClient:
    """A producer with acks=all. Its calls block the event loop."""

    def __init__(self, producer: Producer, topic: str, brokers: str) -> None:
        self._producer = producer
        self._brokers = brokers
        self._topic = topic
        self._error: KafkaError | None = None

    async def append(self, record: bytes) -> None:
        """Produce one record and wait for its delivery."""
        delivered = False

        def report(error: KafkaError | None, _message: Message) -> None:
            nonlocal delivered
            delivered, self._error = True, error

        self._producer.produce(self._topic, record, partition=PARTITION, on_delivery=report)
        while not delivered:
            self._producer.poll(0.1)
        self._raise_if_failed()

    async def produce(self, records: RecordPool, meter: PeerMeter) -> None:
        """Produce as fast as librdkafka's queue accepts records."""
        produce, poll, now = self._producer.produce, self._producer.poll, meter.now

        def report(called: int, error: KafkaError | None, _message: Message) -> None:
            if error is None:
                meter.count_acknowledged(1, called)
            else:
                self._error = error

        while not meter.is_done() and self._error is None:
            record, delivered = records.one(), partial(report, now())
            while True:
                try:
                    produce(self._topic, record, partition=PARTITION, on_delivery=delivered)
                except BufferError:
                    # The queue is full. Polling for deliveries makes room.
                    poll(0.01)
                else:
                    break
            poll(0)
        left = self._producer.flush(TIMEOUT_S)
        self._raise_if_failed()
        if left:
            raise PeerError(f"{counted(left, 'record')} still undelivered after {TIMEOUT_S:.0f} s")

    async def read(self, meter: PeerMeter) -> None:
        """Repeatedly consume the partition from its beginning to its initial end offset."""
        from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

        consumer = Consumer(
            {
                "bootstrap.servers": self._brokers,
                # A group id is required, although no offsets are committed.
                "group.id": self._topic,
                "enable.auto.commit": False,
                **QUIET,
            }
        )
        start = TopicPartition(self._topic, PARTITION, OFFSET_BEGINNING)
        _, end = consumer.get_watermark_offsets(start, timeout=TIMEOUT_S)
        consumer.assign([start])
        try:
            # A consumer takes a second or more to receive its first records.
            _await_records(consumer)
            meter.start()
            while not meter.is_done():
                # `consume` waits for the full count, so use a short timeout.
                messages = consumer.consume(READ_COUNT, timeout=0.05)
                for error in (message.error() for message in messages):
                    if error is not None:
                        raise PeerError(error.str())
                meter.read(len(messages))
                last = messages[-1].offset() if messages else None
                if last is not None and last >= end - 1:
                    consumer.assign([start])
        finally:
            consumer.close()

    def _raise_if_failed(self) -> None:
        if self._error is not None:
            raise PeerError(self._error.str())


def _await_records(consumer: Consumer) -> None:
    """Wait until the consumer receives its first record."""
    deadline = time.monotonic() + TIMEOUT_S
    while not consumer.consume(1, timeout=0.1):
        if time.monotonic() > deadline:
            raise PeerError(f"the consumer received no record within {TIMEOUT_S:.0f} s")


@asynccontextmanager
async def client(target: Mapping[str, object], inflight: int | None) -> AsyncIterator[PeerClient]:
    """Create a producer."""
    from confluent_kafka import Producer

    settings: dict[str, str | int | float | bool] = {
        "bootstrap.servers": str(target["brokers"]),
        "acks": "all",
        "queue.buffering.max.messages": inflight or INFLIGHT_DEFAULT,
        **QUIET,
    }
    if inflight == 1:
        # By default the producer waits 5 ms for a second record, which cannot arrive.
        settings["linger.ms"] = 0
    yield KafkaClient(Producer(settings), str(target["topic"]), str(target["brokers"]))

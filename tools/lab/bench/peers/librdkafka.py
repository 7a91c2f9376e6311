"""The blocking librdkafka clients of `corfu bench kafka`, identical for both sides."""

from __future__ import annotations

import os
import secrets
import statistics
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from .base import PeerError, RecordPool
from .kafka import QUIET

_TIMEOUT_S = 60.0

_GROUP = 500
"""Records per clock read and per delivery report, so that Python is not the bottleneck."""

_BACKLOG_BYTES_PER_S = 100e6
"""Size of the `consume` workload's backlog, per second of `--seconds`."""

_KILL_LOAD = 20, 0.002
"""Load of the `kill` workload: records per burst, and seconds between bursts."""


class Measurement(NamedTuple):
    """The measured value, and the number of records it is based on."""

    value: float
    records: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialSpec:
    """Parameters and callbacks of one measurement."""

    bootstrap: str
    partitions: int
    size: int
    seconds: float
    settings: dict[str, str]
    """Producer settings that override the defaults."""
    timed: Callable[[], AbstractContextManager[None]]
    """Returns a context manager that wraps the section whose CPU time is measured."""
    kill: Callable[[int], None]
    """Kills the broker that listens on the given port."""
    stopped: threading.Event


class WorkloadRunner:
    """Runs one workload on a temporary topic. Methods raise PeerError or KafkaException."""

    def __init__(self, spec: TrialSpec) -> None:
        self._spec = spec
        self._topic = f"corfu-bench-{secrets.token_hex(4)}"
        self._settings = {"bootstrap.servers": spec.bootstrap, **QUIET}
        self._admin = AdminClient(self._settings)
        self._record = os.urandom(spec.size)
        self._error: KafkaError | None = None

    def measure(self, work: str) -> Measurement:
        """Create the topic, run the method named `work`, and delete the topic."""
        made = self._admin.create_topics([NewTopic(self._topic, self._spec.partitions)])
        self._wait(made[self._topic].done, "the topic was not created")
        made[self._topic].result()
        measurement: Measurement = getattr(self, work)()
        if work == "kill":
            # Keep this small topic: librdkafka may still treat the dead broker as controller.
            return measurement
        deleted = self._admin.delete_topics([self._topic])
        self._wait(deleted[self._topic].done, "the topic was not deleted")
        deleted[self._topic].result()
        return measurement

    def produce(self) -> Measurement:
        """Measure records per second, from the first call to the last acknowledgement."""
        producer = self._producer()
        with self._spec.timed():
            started = time.perf_counter()
            count = self._produce_at_full_speed(
                producer, lambda _: self._is_before(started + self._spec.seconds)
            )
            took = time.perf_counter() - started
        with self._consumer() as consumer:
            ends = [consumer.get_watermark_offsets(each, _TIMEOUT_S)[1] for each in self._starts()]
        if (stored := sum(ends) - len(ends)) != count:
            raise PeerError(f"{count} records were produced, but the topic has {stored}")
        return Measurement(count / took, count)

    def serial(self) -> Measurement:
        """Measure the median milliseconds from a produce call to its acknowledgement."""
        producer = self._producer(linger_ms=0)
        return self._measure_serially(producer, lambda: producer.poll(0.1) > 0)

    def deliver(self) -> Measurement:
        """Measure the median milliseconds from a produce call to delivery to a consumer."""
        producer = self._producer(linger_ms=0)
        with self._consumer() as consumer:
            consumer.assign(self._starts())
            return self._measure_serially(producer, lambda: bool(_consumed(consumer, 1, 0.1)))

    def consume(self) -> Measurement:
        """Measure the megabytes per second at which a backlog is consumed once."""
        spec = self._spec
        wanted = _BACKLOG_BYTES_PER_S * spec.seconds / max(spec.size, 256)
        count = self._produce_at_full_speed(self._producer(), lambda count: count < wanted)
        with self._consumer() as consumer:
            for each in self._starts():
                # Connect in advance, so that connecting is not measured.
                consumer.get_watermark_offsets(each, _TIMEOUT_S)
            with spec.timed():
                started, left = time.perf_counter(), count
                consumer.assign(self._starts())
                while left and self._is_before(started + spec.seconds + _TIMEOUT_S):
                    left -= len(_consumed(consumer, min(left, _GROUP), 0.1))
                took = time.perf_counter() - started
        if left:
            raise PeerError(f"{left} of {count} records did not reach the consumer")
        return Measurement(count * spec.size / took / 1e6, count)

    def kill(self) -> Measurement:
        """Kill the partition leader, and measure the longest end-to-end delay in seconds."""
        spec, producer = self._spec, self._producer(is_idempotent=True)
        known = producer.list_topics(self._topic, _TIMEOUT_S)
        port = known.brokers[known.topics[self._topic].partitions[0].leader].port
        sent: list[float] = []
        waits: list[float] = []
        seen = Counter[int]()

        def poll_consumer(consumer: Consumer) -> bool:
            producer.poll(0)
            for message in _consumed(consumer, 10 * _GROUP, _KILL_LOAD[1]):
                number = int(message.key() or b"")
                sequence, partition = divmod(number, spec.partitions)
                if sequence != seen[partition]:
                    raise PeerError(
                        f"consumed record {sequence}, expected record {seen[partition]}"
                    )
                seen[partition] += 1
                waits.append(time.perf_counter() - sent[number])
            return len(waits) == len(sent)

        def load(consumer: Consumer) -> None:
            end = time.perf_counter() + spec.seconds / 2
            while self._is_before(end):
                for number in range(len(sent), len(sent) + _KILL_LOAD[0]):
                    sent.append(time.perf_counter())
                    self._produce_one(producer, number % spec.partitions, b"%d" % number)
                poll_consumer(consumer)

        with self._consumer() as consumer:
            consumer.assign(self._starts())
            load(consumer)
            spec.kill(port)
            load(consumer)
            self._wait(lambda: poll_consumer(consumer), "not all records were consumed")
        self._flush(producer)
        return Measurement(max(waits), len(sent))

    def _measure_serially(self, producer: Producer, has_arrived: Callable[[], bool]) -> Measurement:
        def one(number: int) -> float:
            started = time.perf_counter()
            self._produce_one(producer, number % self._spec.partitions)
            self._wait(has_arrived, "a record did not arrive", 0.0)
            took = time.perf_counter() - started
            self._flush(producer)
            return took

        one(0)
        with self._spec.timed():
            end, times = time.perf_counter() + self._spec.seconds, [one(0)]
            while self._is_before(end):
                times.append(one(len(times)))
        return Measurement(statistics.median(times) * 1e3, len(times))

    def _produce_at_full_speed(
        self, producer: Producer, should_continue: Callable[[int], bool]
    ) -> int:
        """Produce at full speed, and return the record count once all are acknowledged."""
        produce, topic, count = producer.produce, self._topic, 0
        records = RecordPool.random(self._spec.size).many(_GROUP - 1)
        while should_continue(count):
            partition = count // _GROUP % self._spec.partitions
            for record in records:
                try:
                    produce(topic, record, None, partition)
                except BufferError:
                    self._produce_one(producer, partition)
            self._produce_one(producer, partition)
            producer.poll(0)
            count += _GROUP
        self._flush(producer)
        return count

    def _produce_one(self, producer: Producer, partition: int, key: bytes | None = None) -> None:
        """Produce one record with a delivery report, waiting for room in the queue."""
        while True:
            try:
                producer.produce(self._topic, self._record, key, partition, self._report)
            except BufferError:
                self._raise_if_failed()
                producer.poll(0.01)
            else:
                return

    def _producer(self, linger_ms: int = 5, *, is_idempotent: bool = False) -> Producer:
        """Return a connected producer that has already written offset 0 of each partition."""
        defaults = {"acks": "all", "enable.idempotence": is_idempotent, "linger.ms": linger_ms}
        producer = Producer({**self._settings, **defaults, **self._spec.settings})
        for partition in range(self._spec.partitions):
            self._produce_one(producer, partition)
        self._flush(producer)
        return producer

    @contextmanager
    def _consumer(self) -> Iterator[Consumer]:
        # By default the consumer backs off for a second whenever its queue was full.
        defaults = {
            "group.id": self._topic,
            "enable.auto.commit": False,
            "fetch.queue.backoff.ms": 5,
        }
        with closing(Consumer({**self._settings, **defaults})) as consumer:
            yield consumer

    def _starts(self) -> list[TopicPartition]:
        return [TopicPartition(self._topic, each, 1) for each in range(self._spec.partitions)]

    def _flush(self, producer: Producer) -> None:
        def is_empty() -> bool:
            if len(producer):
                producer.poll(0.1)
            return not len(producer)

        self._wait(is_empty, "not all records were acknowledged", 0.0)
        self._raise_if_failed()

    def _wait(self, done: Callable[[], bool], what: str, pause_s: float = 0.002) -> None:
        end = time.perf_counter() + _TIMEOUT_S
        while not done():
            if not self._is_before(end):
                raise PeerError(f"{what} within {_TIMEOUT_S:.0f} s")
            if pause_s:
                time.sleep(pause_s)

    def _is_before(self, end: float) -> bool:
        self._raise_if_failed()
        return time.perf_counter() < end

    def _report(self, error: KafkaError | None, _message: Message) -> None:
        self._error = self._error or error

    def _raise_if_failed(self) -> None:
        if self._spec.stopped.is_set():
            raise PeerError("stopped")
        if self._error is not None:
            raise PeerError(self._error.str())


def _consumed(consumer: Consumer, count: int, wait_s: float) -> list[Message]:
    messages = consumer.consume(count, wait_s)
    for error in filter(None, map(Message.error, messages)):
        raise PeerError(error.str())
    return messages

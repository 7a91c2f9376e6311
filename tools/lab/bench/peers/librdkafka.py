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

from .base import PeerError, Records
from .kafka import QUIET

_PATIENCE_S = 60.0

_GROUP = 500
"""Records per clock read and per delivery report, so that Python is not the bottleneck."""

_BACKLOG_BYTES_PER_S = 100e6
"""Size of the `consume` workload's backlog, per second of `--seconds`."""

_KILL_LOAD = 20, 0.002
"""Load of the `kill` workload: records per burst, and seconds between bursts."""


class Figure(NamedTuple):
    """The measured value, and the number of records it is based on."""

    value: float
    records: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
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


class Clients:
    """Runs one workload on a temporary topic. Methods raise PeerError or KafkaException."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self._topic = f"corfu-bench-{secrets.token_hex(4)}"
        self._settings = {"bootstrap.servers": task.bootstrap, **QUIET}
        self._admin = AdminClient(self._settings)
        self._record = os.urandom(task.size)
        self._error: KafkaError | None = None

    def measure(self, work: str) -> Figure:
        """Create the topic, run the method named `work`, and delete the topic."""
        made = self._admin.create_topics([NewTopic(self._topic, self._task.partitions)])
        self._wait(made[self._topic].done, "no topic was made")
        made[self._topic].result()
        figure: Figure = getattr(self, work)()
        if work == "kill":
            # Keep this small topic: librdkafka may still treat the dead broker as controller.
            return figure
        deleted = self._admin.delete_topics([self._topic])
        self._wait(deleted[self._topic].done, "the topic was not deleted")
        deleted[self._topic].result()
        return figure

    def produce(self) -> Figure:
        """Measure records per second, from the first call to the last acknowledgement."""
        producer = self._producer()
        with self._task.timed():
            began = time.perf_counter()
            count = self._flood(producer, lambda _: self._within(began + self._task.seconds))
            took = time.perf_counter() - began
        with self._consumer() as consumer:
            ends = [consumer.get_watermark_offsets(each, _PATIENCE_S)[1] for each in self._starts()]
        if (held := sum(ends) - len(ends)) != count:
            raise PeerError(f"{count} records were produced, but the topic has {held}")
        return Figure(count / took, count)

    def serial(self) -> Figure:
        """Measure the median milliseconds from a produce call to its acknowledgement."""
        producer = self._producer(linger_ms=0)
        return self._one_by_one(producer, lambda: producer.poll(0.1) > 0)

    def deliver(self) -> Figure:
        """Measure the median milliseconds from a produce call to delivery to a consumer."""
        producer = self._producer(linger_ms=0)
        with self._consumer() as consumer:
            consumer.assign(self._starts())
            return self._one_by_one(producer, lambda: bool(_consumed(consumer, 1, 0.1)))

    def consume(self) -> Figure:
        """Measure the megabytes per second at which a backlog is consumed once."""
        task = self._task
        wanted = _BACKLOG_BYTES_PER_S * task.seconds / max(task.size, 256)
        count = self._flood(self._producer(), lambda count: count < wanted)
        with self._consumer() as consumer:
            for each in self._starts():
                # Connect in advance, so that connecting is not measured.
                consumer.get_watermark_offsets(each, _PATIENCE_S)
            with task.timed():
                began, left = time.perf_counter(), count
                consumer.assign(self._starts())
                while left and self._within(began + task.seconds + _PATIENCE_S):
                    left -= len(_consumed(consumer, min(left, _GROUP), 0.1))
                took = time.perf_counter() - began
        if left:
            raise PeerError(f"{left} of {count} records did not reach the consumer")
        return Figure(count * task.size / took / 1e6, count)

    def kill(self) -> Figure:
        """Kill the partition leader, and measure the longest end-to-end delay in seconds."""
        task, producer = self._task, self._producer(is_idempotent=True)
        known = producer.list_topics(self._topic, _PATIENCE_S)
        port = known.brokers[known.topics[self._topic].partitions[0].leader].port
        sent: list[float] = []
        waits: list[float] = []
        seen = Counter[int]()

        def take(consumer: Consumer) -> bool:
            producer.poll(0)
            for message in _consumed(consumer, 10 * _GROUP, _KILL_LOAD[1]):
                number = int(message.key() or b"")
                place, partition = divmod(number, task.partitions)
                if place != seen[partition]:
                    raise PeerError(f"record {place} came where {seen[partition]} was due")
                seen[partition] += 1
                waits.append(time.perf_counter() - sent[number])
            return len(waits) == len(sent)

        def load(consumer: Consumer) -> None:
            end = time.perf_counter() + task.seconds / 2
            while self._within(end):
                for number in range(len(sent), len(sent) + _KILL_LOAD[0]):
                    sent.append(time.perf_counter())
                    self._put(producer, number % task.partitions, b"%d" % number)
                take(consumer)

        with self._consumer() as consumer:
            consumer.assign(self._starts())
            load(consumer)
            task.kill(port)
            load(consumer)
            self._wait(lambda: take(consumer), "not all records came")
        self._flush(producer)
        return Figure(max(waits), len(sent))

    def _one_by_one(self, producer: Producer, came: Callable[[], bool]) -> Figure:
        def one(number: int) -> float:
            began = time.perf_counter()
            self._put(producer, number % self._task.partitions)
            self._wait(came, "a record did not come", 0.0)
            took = time.perf_counter() - began
            self._flush(producer)
            return took

        one(0)
        with self._task.timed():
            end, times = time.perf_counter() + self._task.seconds, [one(0)]
            while self._within(end):
                times.append(one(len(times)))
        return Figure(statistics.median(times) * 1e3, len(times))

    def _flood(self, producer: Producer, goes_on: Callable[[int], bool]) -> int:
        """Produce at full speed, and return the record count once all are acknowledged."""
        produce, topic, count = producer.produce, self._topic, 0
        records = Records.random(self._task.size).many(_GROUP - 1)
        while goes_on(count):
            partition = count // _GROUP % self._task.partitions
            for record in records:
                try:
                    produce(topic, record, None, partition)
                except BufferError:
                    self._put(producer, partition)
            self._put(producer, partition)
            producer.poll(0)
            count += _GROUP
        self._flush(producer)
        return count

    def _put(self, producer: Producer, partition: int, key: bytes | None = None) -> None:
        """Produce one record with a delivery report, waiting for room in the queue."""
        while True:
            try:
                producer.produce(self._topic, self._record, key, partition, self._report)
            except BufferError:
                self._require()
                producer.poll(0.01)
            else:
                return

    def _producer(self, linger_ms: int = 5, *, is_idempotent: bool = False) -> Producer:
        """Return a connected producer that has already written offset 0 of each partition."""
        own = {"acks": "all", "enable.idempotence": is_idempotent, "linger.ms": linger_ms}
        producer = Producer({**self._settings, **own, **self._task.settings})
        for partition in range(self._task.partitions):
            self._put(producer, partition)
        self._flush(producer)
        return producer

    @contextmanager
    def _consumer(self) -> Iterator[Consumer]:
        # By default the consumer backs off for a second whenever its queue was full.
        own = {"group.id": self._topic, "enable.auto.commit": False, "fetch.queue.backoff.ms": 5}
        with closing(Consumer({**self._settings, **own})) as consumer:
            yield consumer

    def _starts(self) -> list[TopicPartition]:
        return [TopicPartition(self._topic, each, 1) for each in range(self._task.partitions)]

    def _flush(self, producer: Producer) -> None:
        def is_empty() -> bool:
            if len(producer):
                producer.poll(0.1)
            return not len(producer)

        self._wait(is_empty, "not all records were acknowledged", 0.0)
        self._require()

    def _wait(self, done: Callable[[], bool], what: str, pause_s: float = 0.002) -> None:
        end = time.perf_counter() + _PATIENCE_S
        while not done():
            if not self._within(end):
                raise PeerError(f"{what} in {_PATIENCE_S:.0f} s")
            if pause_s:
                time.sleep(pause_s)

    def _within(self, end: float) -> bool:
        self._require()
        return time.perf_counter() < end

    def _report(self, error: KafkaError | None, _message: Message) -> None:
        self._error = self._error or error

    def _require(self) -> None:
        if self._task.stopped.is_set():
            raise PeerError("stopped")
        if self._error is not None:
            raise PeerError(self._error.str())


def _consumed(consumer: Consumer, count: int, wait_s: float) -> list[Message]:
    messages = consumer.consume(count, wait_s)
    for error in filter(None, map(Message.error, messages)):
        raise PeerError(error.str())
    return messages

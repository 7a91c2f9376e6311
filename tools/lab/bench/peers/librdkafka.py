"""The librdkafka client, identical for Kafka and for gateways. Its calls block the event loop."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import threading
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, closing
from typing import Any

from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition

from corfu.runtime.event_loop import shielded

from .base import PARALLEL_CLIENTS, PARALLEL_WORKLOADS, TIMEOUT_S, PeerClient, PeerError
from .meters import EVENT_HEADERS, DeliveryMeter, PeerMeter, RecordPool, ScanMeter, stamped

INFLIGHT_DEFAULT = 100_000
"""Default number of records in flight: librdkafka's default `queue.buffering.max.messages`."""

_GROUP = 500
"""Most records per clock read and per `consume` call, so that Python is not the bottleneck."""

_KILL_LOAD = 20, 0.002
"""Load of the `kill` workload: records per burst, and seconds between bursts."""

_BULK = {"linger.ms": 5, "delivery.report.only.error": True}
_PRODUCER_SETTINGS: dict[str, dict[str, Any]] = {
    "producer": _BULK,
    "everyday": {**_BULK, "compression.type": "zstd", "enable.idempotence": True},
    # A broker serves one request per connection at a time, so records that wait are best batched.
    "paced": {"linger.ms": 0, "max.in.flight": 1},
    "parallel": {**_BULK, "enable.idempotence": True},
    "parallel-latency": {**_BULK, "enable.idempotence": True, "linger.ms": 0},
    "kill": {"linger.ms": 5, "enable.idempotence": True},
}
"""Settings by workload. The others send each record at once, with `linger.ms=0`."""


class KafkaClient(PeerClient):
    """A producer with acks=all, and a consumer."""

    async def connect(self, stack: AsyncExitStack) -> None:
        """Create both, and connect the consumer to each partition's leader."""
        job = self.job
        self._topic = job.target["topic"]
        self._partitions = job.partitions
        self._error: KafkaError | None = None
        self._group = job.group_records(_GROUP)
        self._appended = self._acknowledged = 0
        # The log would duplicate the errors that the calls return.
        common = {"bootstrap.servers": job.target["brokers"], "log_level": 0}
        common["socket.nagle.disable"] = True
        self._producer = Producer(
            {
                **common,
                "acks": "all",
                "on_delivery": self._report,
                "queue.buffering.max.messages": job.inflight or INFLIGHT_DEFAULT,
                # The default of 1,000,000 includes a record's overhead.
                "message.max.bytes": max(1_000_000, job.size + 1000),
                **_PRODUCER_SETTINGS.get(job.work, {"linger.ms": 0}),
                **job.settings,
            }
        )
        settings = {
            **common,
            "group.id": f"{self._topic}-{os.getpid()}",
            "enable.auto.commit": job.work == "group",
            "auto.offset.reset": "earliest",
            # By default the consumer backs off for a second whenever its queue was full.
            "fetch.queue.backoff.ms": 1,
        }
        if job.work in PARALLEL_WORKLOADS:
            # Members learn of a rebalance from a heartbeat, by default after up to 3 s.
            settings |= {
                "group.id": self._topic,
                "enable.auto.commit": True,
                "heartbeat.interval.ms": 500,
            }
        self._consumer = stack.enter_context(closing(Consumer(settings)))
        self._producer.list_topics(self._topic, TIMEOUT_S)
        self._ends = [] if job.work in PARALLEL_WORKLOADS else self._end_offsets()
        if job.work in ("deliver", "latency", "kill"):
            self._assign(self._ends)

    async def append(self, record: bytes) -> None:
        """Produce a record and wait for its acknowledgement, or in `deliver` for the consumer."""
        await self.send(record)
        if self.job.work == "producer":
            await self.flush()
        elif self.job.work == "deliver":
            self._poll()
        else:
            while self._acknowledged < self._appended:
                self._producer.poll(TIMEOUT_S)
        self._raise_if_failed()

    async def send(self, record: bytes) -> None:
        """Produce one record."""
        self._producer.poll(0)
        self._produce(record, None, self._appended % self._partitions)
        self._appended += 1

    async def send_keyed(self, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Produce to the partitions of the keys."""
        produce, topic = self._producer.produce, self._topic
        for record, key in pairs:
            try:
                produce(topic, record, key)
            except BufferError:
                self._produce(record, key, -1)
        self._producer.poll(0)

    async def consume_share(self, meter: DeliveryMeter, has_share: asyncio.Event) -> None:
        """In a thread, wait for one record, and then take those that have arrived with it."""
        loop, stopped = asyncio.get_running_loop(), threading.Event()

        def on_assign(_: Consumer, partitions: list[TopicPartition]) -> None:
            if 0 < len(partitions) <= math.ceil(self._partitions / PARALLEL_CLIENTS):
                loop.call_soon_threadsafe(has_share.set)

        def consume() -> None:
            while not stopped.is_set():
                for message in self._consume(_GROUP, 0) or self._consume(1, 0.1):
                    meter.deliver(message.value() or b"")

        self._consumer.subscribe([self._topic], on_assign=on_assign)
        consuming = loop.run_in_executor(None, consume)
        try:
            await shielded(consuming)
        finally:
            # The consumer must not be closed while the thread uses it.
            stopped.set()
            await consuming

    async def flush(self) -> None:
        """Wait for all deliveries."""
        self._flush()

    async def produce(self, records: RecordPool, meter: PeerMeter) -> None:
        """Produce as fast as librdkafka's queue accepts records."""
        produce, topic = self._producer.produce, self._topic

        def produce_group() -> None:
            partition = records.taken // self._group % self._partitions
            for record in records.many(self._group):
                try:
                    produce(topic, record, None, partition)
                except BufferError:
                    self._produce(record, None, partition)

        self._produce_groups(produce_group, meter)

    def produce_events(self, events: RecordPool, meter: PeerMeter) -> None:
        """Produce with the idempotent producer, which keeps the order within each partition."""
        produce, topic = self._producer.produce, self._topic
        headers: list[tuple[str, str | bytes | None]] = [*EVENT_HEADERS.items()]

        def produce_group() -> None:
            for event, key in events.keyed(self._group):
                try:
                    produce(topic, event, key, -1, headers=headers)
                except BufferError:
                    self._produce(event, key, -1, headers=headers)

        self._produce_groups(produce_group, meter)

    def _produce_groups(self, produce_group: Callable[[], None], meter: PeerMeter) -> None:
        """Count acknowledgements by the queue's length, which is faster than delivery reports."""
        calls: deque[int] = deque()
        while not (is_done := meter.is_done()) or calls:
            if not is_done:
                calls.append(meter.now())
                produce_group()
            self._producer.poll(0.002 if is_done else 0)
            self._raise_if_failed()
            while calls and len(self._producer) <= (len(calls) - 1) * self._group:
                meter.count(self._group, calls.popleft())
        produced, stored = self._appended + meter.total, sum(self._end_offsets()) - sum(self._ends)
        if stored != produced:
            raise PeerError(f"{produced} records were produced, but the topic has {stored}")

    async def scan(self, meter: ScanMeter) -> None:
        """Consume in batches."""
        self._assign([0] * self._partitions)
        for count in meter.batches(self._group):
            if len(self._consume(count, TIMEOUT_S)) < count:
                raise PeerError(f"{meter.left:,} records did not reach the consumer")

    def consume_in_group(self, meter: ScanMeter) -> None:
        """Subscribe to the topic, and poll for one record at a time."""
        self._consumer.subscribe([self._topic])
        poll = self._consumer.poll
        for count in meter.batches(1000):
            for _ in range(count):
                message = poll(TIMEOUT_S)
                if message is None or message.key() is None or message.value() is None:
                    self._check(message)

    async def follow(self, meter: DeliveryMeter) -> None:
        """Poll for one record at a time, in a thread."""

        def consume() -> None:
            while not meter.is_done():
                meter.deliver(self._poll().value() or b"")

        await asyncio.to_thread(consume)

    def survive_kill(self, record: bytes, meter: DeliveryMeter) -> None:
        """Kill the leader of partition 0 halfway through a steady load."""
        known = self._producer.list_topics(self._topic, TIMEOUT_S)
        port = known.brokers[known.topics[self._topic].partitions[0].leader].port
        sent, seen = 0, Counter[int]()
        half_ns = self.job.seconds / 2 * 1e9
        pid, until_ns = self.job.target["pids"][str(port)], meter.now() + half_ns
        while (is_loading := meter.now() < until_ns) or pid or meter.total < sent:
            if pid and not is_loading:
                os.kill(pid, signal.SIGKILL)
                pid, until_ns = None, meter.now() + half_ns
            for _ in range(_KILL_LOAD[0] if is_loading else 0):
                self._produce(stamped(record, meter.now()), b"%d" % sent, sent % self._partitions)
                sent += 1
            self._producer.poll(0)
            self._raise_if_failed()
            for message in self._consume(10 * _GROUP, _KILL_LOAD[1]):
                number, partition = divmod(int(message.key() or b""), self._partitions)
                if number != seen[partition]:
                    raise PeerError(f"consumed record {number}, expected record {seen[partition]}")
                seen[partition] += 1
                meter.deliver(message.value() or b"")
        self._flush()

    def _produce(self, value: bytes, key: bytes | None, partition: int, **more: Any) -> None:
        """Produce one record, waiting for room in the queue."""
        while True:
            try:
                return self._producer.produce(self._topic, value, key, partition, **more)
            except BufferError:
                self._producer.poll(0.001)
                self._raise_if_failed()

    def _flush(self) -> None:
        if left := self._producer.flush(TIMEOUT_S):
            raise PeerError(f"{left:,} records were not acknowledged within {TIMEOUT_S:.0f} s")
        self._raise_if_failed()

    def _report(self, error: KafkaError | None, _message: Message) -> None:
        self._acknowledged += 1
        self._error = self._error or error

    def _raise_if_failed(self) -> None:
        if self._error is not None:
            raise PeerError(self._error.str())

    def _end_offsets(self) -> list[int]:
        partitions = [TopicPartition(self._topic, each) for each in range(self._partitions)]
        return [self._consumer.get_watermark_offsets(each, TIMEOUT_S)[1] for each in partitions]

    def _assign(self, offsets: list[int]) -> None:
        self._consumer.assign([TopicPartition(self._topic, *each) for each in enumerate(offsets)])

    def _poll(self) -> Message:
        return self._check(self._consumer.poll(TIMEOUT_S))

    def _consume(self, count: int, wait_s: float) -> list[Message]:
        messages = self._consumer.consume(count, wait_s)
        for error in filter(None, map(Message.error, messages)):
            raise PeerError(error.str())
        return messages

    def _check(self, message: Message | None) -> Message:
        if message is None:
            raise PeerError(f"the consumer received no record within {TIMEOUT_S:.0f} s")
        if (error := message.error()) is not None:
            raise PeerError(error.str())
        return message

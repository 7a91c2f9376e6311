"""One librdkafka client of `corfu bench tenants`, in a process of its own.

The process reads a `ClientJob` from stdin, because it contains a password, and prints the figures.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from typing import Any, Literal

from msgspec import Struct, json

from corfu.histogram import Histogram

from .goals import Figures

_WARMUP_S = 1.0
_TIMEOUT_S = 30.0
_CHUNK = 100
"""The records that are produced between two looks at the clock, and the most in one batch."""


class ClientJob(Struct, frozen=True):
    """A workload for one topic. A producer offers `offered_per_s` records, or as many as it can."""

    work: Literal["produce", "serial", "consume"]
    settings: dict[str, Any]
    topic: str
    seconds: float
    size: int
    offered_per_s: float | None = None


class _Window:
    """Counts the records of the measured time, which begins one warm-up after the first record."""

    def __init__(self, seconds: float) -> None:
        self.records = 0
        self._seconds = seconds
        self._begins: float | None = None
        self._gives_up = time.monotonic() + _TIMEOUT_S

    def count(self, records: int) -> bool:
        """Count records that have just completed, and return True if they are measured."""
        now = time.monotonic()
        if self._begins is None and records:
            self._begins = now + _WARMUP_S
        is_measured = self._begins is not None and 0 <= now - self._begins < self._seconds
        self.records += records * is_measured
        return is_measured

    @property
    def is_open(self) -> bool:
        if self._begins is not None:
            return time.monotonic() < self._begins + self._seconds
        if time.monotonic() > self._gives_up:
            raise SystemExit(f"no record was produced or consumed within {_TIMEOUT_S:.0f} s")
        return True


def _producer(job: ClientJob, more: dict[str, object]) -> Any:
    from confluent_kafka import Producer

    def on_delivery(error: object, _message: object) -> None:
        raise SystemExit(f"a record was not delivered: {error}")

    return Producer(
        job.settings | more | {"delivery.report.only.error": True, "on_delivery": on_delivery}
    )


def _produce(job: ClientJob, window: _Window) -> Figures:
    producer = _producer(
        job, {"batch.num.messages": _CHUNK, "queue.buffering.max.messages": 20 * _CHUNK}
    )
    value, began, offered, queued = os.urandom(job.size), time.monotonic(), 0, 0
    while window.is_open:
        if job.offered_per_s is not None:
            time.sleep(max(began + offered / job.offered_per_s - time.monotonic(), 0))
        offered += _CHUNK
        try:
            for _ in range(_CHUNK):
                producer.produce(job.topic, value, partition=0)
                queued += 1
        except BufferError:
            time.sleep(0.001)
        producer.poll(0)
        before, queued = queued, len(producer)
        window.count(before - queued)
    return {}


def _serial(job: ClientJob, window: _Window) -> Figures:
    producer, value, latencies = _producer(job, {"linger.ms": 0}), os.urandom(job.size), Histogram()
    while window.is_open:
        began_ns = time.perf_counter_ns()
        producer.produce(job.topic, value, partition=0)
        if producer.flush(_TIMEOUT_S):
            raise SystemExit(f"a record was not acknowledged within {_TIMEOUT_S:.0f} s")
        if window.count(1):
            latencies.record(time.perf_counter_ns() - began_ns)
    return {"p99_ms": latencies.percentile(99) / 1e6}


def _consume(job: ClientJob, window: _Window) -> Figures:
    """Read the topic's first partition, and start again at its end."""
    from confluent_kafka import Consumer, KafkaError, TopicPartition

    more = {"enable.partition.eof": True, "enable.auto.commit": False, "fetch.wait.max.ms": 1}
    consumer = Consumer(job.settings | more | {"group.id": job.topic, "fetch.queue.backoff.ms": 1})
    consumer.assign([start := TopicPartition(job.topic, 0, 0)])
    while window.is_open:
        records = consumer.consume(10 * _CHUNK, 0.01)
        if records and (error := records[-1].error()) is not None:
            if error.code() != KafkaError._PARTITION_EOF:
                raise SystemExit(f"the consumer failed: {error.str()}")
            records.pop()
            consumer.seek(start)
        window.count(len(records))
    return {}


_WORKS: dict[str, Callable[[ClientJob, _Window], Figures]] = {
    "produce": _produce,
    "serial": _serial,
    "consume": _consume,
}

if __name__ == "__main__":
    _job = json.decode(sys.stdin.buffer.read(), type=ClientJob)
    _window = _Window(_job.seconds)
    _figures = _WORKS[_job.work](_job, _window)
    sys.stdout.buffer.write(json.encode(_figures | {"records_s": _window.records / _job.seconds}))

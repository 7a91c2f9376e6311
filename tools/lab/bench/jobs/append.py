"""Producer job, which keeps appends in flight as an ordinary program would."""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import time
from collections import deque
from collections.abc import Awaitable, Iterator
from itertools import cycle, islice

import corfu
from corfu.client.appends.packing import Submitted
from corfu.errors import AppendError
from corfu.tools.lab.bench.stats.meter import Meter

from .base import TAG_BYTES, JobSpec, LogJob

POOL_BYTES = 16 << 20
POOL_RECORDS = (64, 65_536)
"""Minimum and maximum number of distinct pregenerated records.

No entry contains the same record twice, so entries are as incompressible as random bytes.
"""

_GROUP_MAX = 32
"""Number of records submitted in a row before `drain` lets the client send them."""

PAUSE_S = 0.05
"""Pause after a failed append, which could otherwise fail thousands of times per second."""


class AppendJob(LogJob):
    """Appends records until it is stopped or reaches its record limit.

    Each in-flight call has one long-lived task, because a task per record would cost more than the
    append itself.
    """

    def __init__(self, spec: JobSpec) -> None:
        super().__init__(spec)
        self._records: Iterator[bytes] = iter(())
        self._stream: corfu.Stream | None = None
        self._keys: Iterator[bytes | None] = itertools.repeat(None)
        self._remaining = spec.limit or None
        self._group_size = min(_GROUP_MAX, spec.inflight)
        self._next_at = 0.0

    async def open(self) -> None:
        """Connect and pregenerate all records, since generating them takes time."""
        await super().open()
        spec = self._spec
        self._records = cycle(_random_records(spec))
        if spec.stream:
            self._stream = self.log.stream(spec.stream)
            await self._stream.create()
        if spec.keys:
            self._keys = cycle([b"%08d" % number for number in range(spec.keys)])

    def meter(self) -> Meter:
        """Return a meter that counts one batch or submit group per latency sample."""
        spec = self._spec
        return Meter(self._group_size if spec.submit else spec.batch, spec.size)

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Run the append loop that matches the spec until `stop` is set."""
        spec = self._spec
        self._next_at = time.monotonic()
        if spec.submit:
            await self._submit(meter, stop)
            return
        is_plain = spec.batch == 1 and not (spec.tag or spec.rate or spec.limit)
        step = self._append if is_plain else self._append_paced
        # Each task waits for its scheduled call even after `stop`, so schedule at most 1 s ahead.
        tasks = min(spec.inflight, math.ceil(spec.rate)) if spec.rate else spec.inflight
        async with asyncio.TaskGroup() as group:
            for _ in range(tasks):
                group.create_task(step(meter, stop))

    async def _append(self, meter: Meter, stop: asyncio.Event) -> None:
        """Append one record per call. This is a hot path, so lookups are cached in locals."""
        append, records, stopped = self.log.append, self._records, stop.is_set
        clock, add_sample = time.monotonic_ns, meter.samples.append
        stream, keys = self._stream, self._keys
        while not stopped():
            record = next(records)
            started = clock()
            try:
                await (append(record) if stream is None else stream.append(record, key=next(keys)))
            except AppendError as error:
                await _count_failure(meter, error)
            else:
                add_sample(clock() - started)

    async def _submit(self, meter: Meter, stop: asyncio.Event) -> None:
        """Submit one record per call, with a window in flight, and await results in order.

        Latency is measured per group of records, up to the group's last result. Reading the clock
        for each record would be a significant part of the cost being measured.
        """
        submit, drain = self.log.submit, self.log.drain
        stopped, clock = stop.is_set, time.monotonic_ns
        records, count = self._records, self._group_size
        to_stream = None if self._stream is None else self._stream.submit
        pairs = zip(records, self._keys, strict=True)
        window: deque[tuple[int, list[Submitted]]] = deque()
        groups = self._spec.inflight // count
        while window or not stopped():
            while len(window) < groups and not stopped():
                started = clock()
                if to_stream is None:
                    group = [submit(each) for each in islice(records, count)]
                else:
                    group = [to_stream(each, key=key) for each, key in islice(pairs, count)]
                window.append((started, group))
                await drain()
            started, group = window.popleft()
            failed = 0
            for submitted in group:
                try:
                    await submitted
                except AppendError as error:
                    failed += 1
                    await _count_failure(meter, error)
            if failed:
                meter.add(count - failed, (count - failed) * self._spec.size)
            else:
                meter.samples.append(clock() - started)

    async def _append_paced(self, meter: Meter, stop: asyncio.Event) -> None:
        """Append within the spec's rate and limit, stamping tagged records with call times."""
        spec = self._spec
        tag = bytes.fromhex(spec.tag)
        while not stop.is_set() and self._remaining != 0:
            batch = spec.batch
            if self._remaining is not None:
                batch = min(batch, self._remaining)
                self._remaining -= batch
            started = await self._wait_for_schedule()
            stamp = tag + started.to_bytes(8, "little") if tag else b""
            records = [stamp + each for each in islice(self._records, batch)]
            try:
                if batch > 1:
                    await self._append_many(records)
                elif self._stream is None:
                    await self.log.append(records[0])
                else:
                    await self._stream.append(records[0], key=next(self._keys))
            except AppendError as error:
                await _count_failure(meter, error)
            else:
                meter.samples.append(time.monotonic_ns() - started)

    def _append_many(self, records: list[bytes]) -> Awaitable[object]:
        if (stream := self._stream) is None:
            return self.log.append_many(records)
        return stream.append_many([stream.record(each, key=next(self._keys)) for each in records])

    async def _wait_for_schedule(self) -> int:
        """Wait for the next scheduled call, and return the time its latency counts from."""
        if not self._spec.rate:
            return time.monotonic_ns()
        at = self._next_at
        self._next_at += 1 / self._spec.rate
        wait = at - time.monotonic()
        if wait > 0:
            await asyncio.sleep(wait)
            # Timer lateness is not the cluster's latency, so exclude it.
            return time.monotonic_ns()
        # Earlier calls put this one behind schedule, so its latency includes that delay.
        return int(at * 1e9)


def _random_records(spec: JobSpec) -> list[bytes]:
    """Return random records, shortened to leave room for the tag and timestamp if any."""
    size = spec.size - (TAG_BYTES + 8 if spec.tag else 0)
    minimum, maximum = POOL_RECORDS
    count = min(max(POOL_BYTES // max(size, 1), minimum), maximum)
    return [os.urandom(size) for _ in range(count)]


async def _count_failure(meter: Meter, error: AppendError) -> None:
    meter.error(error)
    await asyncio.sleep(PAUSE_S)

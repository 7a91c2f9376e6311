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
from corfu.client.packing import Submitted
from corfu.errors import AppendError
from corfu.tools.lab.bench.stats.meter import Meter

from .base import TAG_BYTES, Assignment, LogJob

POOL_BYTES = 16 << 20
POOL_RECORDS = (64, 65_536)
"""Minimum and maximum number of distinct pregenerated records.

No entry contains the same record twice, so entries are as incompressible as random bytes.
"""

_GROUP_MAX = 32
"""Number of records submitted in a row before `drain` lets the client send them."""

PAUSE_S = 0.05
"""Pause after a failed append, which could otherwise fail thousands of times per second."""


class Producing(LogJob):
    """Appends records until it is stopped or reaches its record limit.

    Each in-flight call has one long-lived task, because a task per record would cost more than the
    append itself.
    """

    def __init__(self, assignment: Assignment) -> None:
        super().__init__(assignment)
        self._records: Iterator[bytes] = iter(())
        self._stream: corfu.Stream | None = None
        self._keys: Iterator[bytes | None] = itertools.repeat(None)
        self._left = assignment.limit or None
        self._group = min(_GROUP_MAX, assignment.inflight)
        self._next_at = 0.0

    async def open(self) -> None:
        """Connect and pregenerate all records, since generating them takes time."""
        await super().open()
        told = self._assignment
        self._records = cycle(_pool(told))
        if told.stream:
            self._stream = self.log.stream(told.stream)
            await self._stream.create()
        if told.keys:
            self._keys = cycle([b"%08d" % number for number in range(told.keys)])

    def meter(self) -> Meter:
        """Return a meter that counts one batch or submit group per latency sample."""
        told = self._assignment
        return Meter(self._group if told.submit else told.batch, told.size)

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Run the append loop that matches the spec until `stop` is set."""
        told = self._assignment
        self._next_at = time.monotonic()
        if told.submit:
            await self._submit(meter, stop)
            return
        if told.tag or told.rate:
            step = self._append_paced
        elif told.batch > 1 or told.limit:
            step = self._append_batches
        else:
            step = self._append
        # Each task waits for its scheduled call even after `stop`, so schedule at most 1 s ahead.
        tasks = min(told.inflight, math.ceil(told.rate)) if told.rate else told.inflight
        async with asyncio.TaskGroup() as group:
            for _ in range(tasks):
                group.create_task(step(meter, stop))

    async def _append(self, meter: Meter, stop: asyncio.Event) -> None:
        """Append one record per call. This is a hot path, so lookups are cached in locals."""
        append, records, stopped = self.log.append, self._records, stop.is_set
        clock, note = time.monotonic_ns, meter.samples.append
        stream, keys = self._stream, self._keys
        while not stopped():
            record = next(records)
            begun = clock()
            try:
                await (append(record) if stream is None else stream.append(record, key=next(keys)))
            except AppendError as error:
                await _failed(meter, error)
            else:
                note(clock() - begun)

    async def _submit(self, meter: Meter, stop: asyncio.Event) -> None:
        """Submit one record per call, with a window in flight, and await results in order.

        Latency is measured per group of records, up to the group's last result. Reading the clock
        for each record would be a significant part of the cost being measured.
        """
        submit, drain = self.log.submit, self.log.drain
        stopped, clock, records, count = stop.is_set, time.monotonic_ns, self._records, self._group
        to_stream = None if self._stream is None else self._stream.submit
        pairs = zip(records, self._keys, strict=True)
        window: deque[tuple[int, list[Submitted]]] = deque()
        groups = self._assignment.inflight // count
        while window or not stopped():
            while len(window) < groups and not stopped():
                begun = clock()
                if to_stream is None:
                    group = [submit(each) for each in islice(records, count)]
                else:
                    group = [to_stream(each, key=key) for each, key in islice(pairs, count)]
                window.append((begun, group))
                await drain()
            begun, group = window.popleft()
            failed = 0
            for submitted in group:
                try:
                    await submitted
                except AppendError as error:
                    failed += 1
                    await _failed(meter, error)
            if failed:
                meter.add(count - failed, (count - failed) * self._assignment.size)
            else:
                meter.samples.append(clock() - begun)

    async def _append_batches(self, meter: Meter, stop: asyncio.Event) -> None:
        told = self._assignment
        while not stop.is_set() and self._left != 0:
            count = told.batch if self._left is None else min(told.batch, self._left)
            if self._left is not None:
                self._left -= count
            batch = list(islice(self._records, count))
            begun = time.monotonic_ns()
            try:
                await self._append_many(batch)
            except AppendError as error:
                await _failed(meter, error)
            else:
                meter.samples.append(time.monotonic_ns() - begun)

    async def _append_paced(self, meter: Meter, stop: asyncio.Event) -> None:
        """Append at no more than the spec's rate, stamping tagged records with call times."""
        told = self._assignment
        tag, batch = bytes.fromhex(told.tag), told.batch
        while not stop.is_set():
            begun = await self._turn()
            stamp = tag + begun.to_bytes(8, "little") if tag else b""
            records = [stamp + next(self._records) for _ in range(batch)]
            try:
                if batch > 1:
                    await self._append_many(records)
                elif self._stream is None:
                    await self.log.append(records[0])
                else:
                    await self._stream.append(records[0], key=next(self._keys))
            except AppendError as error:
                await _failed(meter, error)
            else:
                meter.samples.append(time.monotonic_ns() - begun)

    def _append_many(self, records: list[bytes]) -> Awaitable[object]:
        if (stream := self._stream) is None:
            return self.log.append_many(records)
        return stream.append_many([stream.record(each, key=next(self._keys)) for each in records])

    async def _turn(self) -> int:
        """Wait for the next scheduled call, and return the time its latency counts from."""
        if not self._assignment.rate:
            return time.monotonic_ns()
        at = self._next_at
        self._next_at += 1 / self._assignment.rate
        wait = at - time.monotonic()
        if wait > 0:
            await asyncio.sleep(wait)
            # Timer lateness is not the cluster's latency, so exclude it.
            return time.monotonic_ns()
        # Earlier calls put this one behind schedule, so its latency includes that delay.
        return int(at * 1e9)


def _pool(told: Assignment) -> list[bytes]:
    """Return random records, shortened to leave room for the tag and timestamp if any."""
    size = told.size - (TAG_BYTES + 8 if told.tag else 0)
    least, most = POOL_RECORDS
    count = min(max(POOL_BYTES // max(size, 1), least), most)
    return [os.urandom(size) for _ in range(count)]


async def _failed(meter: Meter, error: AppendError) -> None:
    meter.error(error)
    await asyncio.sleep(PAUSE_S)

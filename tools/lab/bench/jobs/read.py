"""Reader jobs: scans of the whole log, and reads of single entries at random offsets."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from contextlib import aclosing

import corfu
from corfu.errors import CorfuError, JunkError
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.data.reading import Batches
from corfu.tools.lab.bench.stats.meter import Meter
from corfu.types import Offset

from .base import JobSpec, LogJob

READ_PAUSE_S = 0.05
"""Pause after a failed read, which could otherwise fail thousands of times per second."""

TAIL_POLL_S = 0.5
READS_PER_YIELD = 16


class _ReadJob(LogJob):
    """Base class of read jobs. It tracks the range of readable offsets."""

    def __init__(self, spec: JobSpec) -> None:
        super().__init__(spec)
        self._trim_mark = self._tail = Offset(0)

    async def open(self) -> None:
        """Connect and find the range of readable offsets.

        Raises:
            CommandError: The log is empty.
        """
        await super().open()
        self._tail = await self.log.tail()
        self._trim_mark = await self._first_offset()
        if self._trim_mark >= self._tail:
            raise CommandError("the log is empty, so there is nothing to read", Status.NO)

    async def _first_offset(self) -> Offset:
        async with aclosing(self.log.scan_batches(corfu.EARLIEST)) as batches:
            async for batch in batches:
                return batch[0].position.offset
        return self._tail


class ScanJob(_ReadJob):
    """Repeatedly scans the log from its first entry to its tail.

    Latency is the wait for the next batch, as seen by a program that does nothing else.
    """

    def meter(self) -> Meter:
        """Return a meter whose records are counted by `add`."""
        return Meter()

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Scan until `stop` is set, or only once if the spec has `once`."""
        while not stop.is_set():
            try:
                await self._scan(meter, stop)
            except CorfuError as error:
                meter.error(error)
                await asyncio.sleep(READ_PAUSE_S)
            if self._spec.once:
                return

    async def _scan(self, meter: Meter, stop: asyncio.Event) -> None:
        name = self._spec.stream
        batches: Batches = (self.log.stream(name) if name else self.log).scan_batches()
        async with aclosing(batches):
            started = time.monotonic_ns()
            async for batch in batches:
                meter.samples.append(time.monotonic_ns() - started)
                if stop.is_set():
                    return
                meter.add(len(batch), sum([len(record.data or b"") for record in batch]))
                # Prefetched batches arrive without suspending, so yield to other tasks.
                await asyncio.sleep(0)
                started = time.monotonic_ns()


class RandomReadJob(_ReadJob):
    """Reads entries at random offsets, with `inflight` concurrent reads."""

    def meter(self) -> Meter:
        """Return a meter whose records are counted by `add`."""
        return Meter()

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Read random entries until `stop` is set."""
        polling = asyncio.create_task(self._poll_tail())
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(self._spec.inflight):
                    group.create_task(self._read(meter, stop))
        finally:
            polling.cancel()

    async def _poll_tail(self) -> None:
        """Poll the tail, so that entries appended during the run are read too."""
        while True:
            await asyncio.sleep(TAIL_POLL_S)
            try:
                self._tail = max(self._tail, await self.log.tail(linearizable=False))
            except CorfuError:
                # The reads will hit the same error and count it.
                continue

    async def _read(self, meter: Meter, stop: asyncio.Event) -> None:
        rng = random.Random()  # noqa: S311 - only picks offsets
        for number in itertools.count():
            if stop.is_set():
                return
            if number % READS_PER_YIELD == 0:
                # Cached entries are returned without suspending, so yield to other tasks.
                await asyncio.sleep(0)
            offset = rng.randrange(self._trim_mark, self._tail)
            started = time.monotonic_ns()
            try:
                records = await self.log.read(offset)
            except JunkError:
                # The offset is a filled hole, which is neither a record nor an error.
                continue
            except CorfuError as error:
                meter.error(error)
                await asyncio.sleep(READ_PAUSE_S)
            else:
                meter.samples.append(time.monotonic_ns() - started)
                if not stop.is_set():
                    meter.add(len(records), sum([len(record.data) for record in records]))

"""Reader job, which scans the log or a stream."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing

from corfu.errors import CorfuError
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.data.reading import Batches
from corfu.tools.lab.bench.stats.meter import Meter

from .base import LogJob

READ_PAUSE_S = 0.05
"""Pause after a failed read, which could otherwise fail thousands of times per second."""


class ScanJob(LogJob):
    """Repeatedly scans the log from its first entry to its tail.

    Latency is the wait for the next batch, as seen by a program that does nothing else.
    """

    async def open(self) -> None:
        """Connect. Raises CommandError if the log is empty."""
        await super().open()
        async with aclosing(self.log.scan_batches()) as batches:
            if await anext(batches, None) is None:
                raise CommandError("the log is empty, so there is nothing to read", Status.NO)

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

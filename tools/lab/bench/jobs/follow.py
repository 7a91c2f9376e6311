"""Follower job, which measures the delay from an append in another process to delivery."""

from __future__ import annotations

import asyncio
import contextlib
import time
from contextlib import aclosing

from corfu.errors import CorfuError
from corfu.tools.lab.bench.stats.meter import Meter
from corfu.types import Offset

from .base import STAMP_BYTES, STAMPED_BYTES_MIN, TAG_BYTES, JobSpec, LogJob


class FollowJob(LogJob):
    """Follows the log from its tail, and measures the delay of records with this run's tag.

    Each record carries the time of its append call. All processes on a machine share the clock.
    """

    def __init__(self, spec: JobSpec) -> None:
        super().__init__(spec)
        self._from = Offset(0)
        self._tag = bytes.fromhex(spec.tag)
        assert len(self._tag) == TAG_BYTES

    async def open(self) -> None:
        """Connect and record the tail, where following will start."""
        await super().open()
        # The producers start later, so none of their records is missed.
        self._from = await self.log.tail()

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Follow until `stop` is set, then cancel the pending wait for records."""
        following = asyncio.create_task(self._follow(meter, stop))
        stopping = asyncio.create_task(stop.wait())
        await asyncio.wait((following, stopping), return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        if following.done():
            following.result()
            return
        following.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await following

    async def _follow(self, meter: Meter, stop: asyncio.Event) -> None:
        tag, samples, clock = self._tag, meter.samples, time.monotonic_ns
        try:
            async with aclosing(self.log.follow_batches(self._from)) as batches:
                async for batch in batches:
                    now = clock()
                    if stop.is_set():
                        return
                    for record in batch:
                        data = record.data or b""
                        if data[:TAG_BYTES] == tag and len(data) >= STAMPED_BYTES_MIN:
                            started = data[TAG_BYTES : TAG_BYTES + STAMP_BYTES]
                            samples.append(now - int.from_bytes(started, "little"))
                            meter.add(1, len(data))
        except CorfuError as error:
            meter.error(error)

"""A producer that sends at a fixed rate, regardless of how long acknowledgements take."""

from __future__ import annotations

import asyncio
import ctypes
import os
import struct
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from itertools import count

from .base import PeerClient
from .meters import RecordPool, stamped

_TFD_TIMER_ABSTIME = 1


async def send_paced(client: PeerClient, records: RecordPool) -> None:
    """Send the job's warm-up records and then `count` more, each stamped with its scheduled time.

    A record that is sent late keeps its scheduled time, so a stall counts for every record that it
    delays.
    """
    job = client.job
    warm, interval_ns = round(job.warm_s * job.rate), 10**9 // job.rate
    async with aclosing(ticks(time.monotonic_ns() + interval_ns, interval_ns)) as times:
        for number in range(warm + job.count):
            scheduled_ns = await anext(times)
            await client.send(stamped(records.one(), scheduled_ns if number >= warm else 0))
    await client.flush()


async def ticks(first_ns: int, interval_ns: int) -> AsyncGenerator[int, None]:
    """Yield evenly spaced times of the monotonic clock as they arrive, and skip none."""
    loop, expired = asyncio.get_running_loop(), asyncio.Event()
    timer = _open_timer(first_ns, interval_ns)

    def on_timer() -> None:
        os.read(timer, 8)
        expired.set()

    loop.add_reader(timer, on_timer)
    try:
        for scheduled_ns in count(first_ns, interval_ns):
            while time.monotonic_ns() < scheduled_ns:
                expired.clear()
                await expired.wait()
            yield scheduled_ns
    finally:
        loop.remove_reader(timer)
        os.close(timer)


def _open_timer(first_ns: int, interval_ns: int) -> int:
    """Return a periodic timerfd. An event loop's own timers are up to a millisecond late."""
    libc = ctypes.CDLL(None, use_errno=True)
    timer: int = libc.timerfd_create(time.CLOCK_MONOTONIC, os.O_CLOEXEC)
    times = struct.pack("4l", *divmod(interval_ns, 10**9), *divmod(first_ns, 10**9))
    if timer < 0 or libc.timerfd_settime(timer, _TFD_TIMER_ABSTIME, times, None) < 0:
        raise OSError(ctypes.get_errno(), "cannot create a timer")
    return timer

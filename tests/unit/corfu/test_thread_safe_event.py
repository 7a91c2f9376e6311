"""Waits of `ThreadSafeEvent`, in virtual time."""

import asyncio
import math

from corfu.runtime.event_loop import ThreadSafeEvent
from corfu.tools.lab.sim.machine.loop import VirtualLoop


def test_wait_for_a_rounding_error_advances_the_time():
    async def wait():
        await asyncio.sleep(4)
        await ThreadSafeEvent().wait_at_most(math.ulp(4) / 4)
        return loop.time()

    loop = VirtualLoop()
    try:
        assert loop.run(wait()) > 4
    finally:
        loop.close()

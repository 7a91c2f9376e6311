"""The timer behind the deadlines of append calls."""

import asyncio

from corfu.client.appends import deadlines
from corfu.client.appends.packing import Call
from corfu.tools.lab.sim.machine.loop import VirtualLoop


def test_deadlines_still_expire_after_pruning_has_removed_every_call():
    """The fast path may hand over a call that was already cancelled."""
    loop, expired = VirtualLoop(), []

    async def main():
        watched = deadlines.CallDeadlines(loop.time, expired.append)
        for _ in range(deadlines._KEPT_MIN + 1):
            cancelled = Call((b"",), 5.0, loop.create_future(), 0.0)
            cancelled.future.cancel()
            watched.add(cancelled)
        watched.add(waiting := Call((b"",), 1.0, loop.create_future(), 0.0))
        await asyncio.sleep(2)
        assert expired == [waiting]

    try:
        loop.run(main())
    finally:
        loop.close()

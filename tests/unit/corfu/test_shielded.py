"""Waiting for a shared future. The virtual loop raises every error that asyncio would log."""

import asyncio
from contextlib import closing

import pytest

from corfu.runtime.event_loop import shielded, wait_until_done
from corfu.tools.lab.sim.machine.loop import VirtualLoop


@pytest.mark.parametrize(
    ("complete", "expected"),
    [
        (lambda future: future.set_result(7), int),
        (lambda future: future.set_exception(KeyError()), KeyError),
        (asyncio.Future.cancel, asyncio.CancelledError),
    ],
)
@pytest.mark.parametrize("is_simultaneous", [False, True])
def test_cancelled_waiter_leaves_the_outcome_to_the_others(complete, expected, is_simultaneous):
    async def main():
        future = asyncio.Future()
        leaving, staying = (asyncio.create_task(shielded(future)) for _ in range(2))
        await asyncio.sleep(0)
        leaving.cancel()
        if not is_simultaneous:
            await asyncio.wait([leaving])
        complete(future)
        return await asyncio.gather(leaving, staying, shielded(future), return_exceptions=True)

    with closing(VirtualLoop()) as loop:
        assert list(map(type, loop.run(main()))) == [asyncio.CancelledError, expected, expected]


def test_timeout_leaves_the_future_pending():
    async def main():
        future, start = asyncio.Future(), loop.time()
        loop.call_later(3, future.set_result, 7)
        return [(await wait_until_done(future, 2), round(loop.time() - start)) for _ in range(3)]

    with closing(VirtualLoop()) as loop:
        assert loop.run(main()) == [(False, 2), (True, 3), (True, 3)]

"""Reads and requests that run in their caller's task, and can still be interrupted."""

import asyncio

import pytest

from corfu.client.reads.interrupts import ReadInterrupter
from corfu.errors import UsageError


async def test_interrupted_read_raises_the_error_and_leaves_its_task_uncancelled():
    reads = ReadInterrupter()
    asyncio.get_running_loop().call_soon(reads.interrupt, UsageError("closed"))
    for _ in range(2):
        with pytest.raises(UsageError, match="closed"):
            await reads.run(asyncio.Event().wait())
    assert not asyncio.current_task().cancelling()


async def test_read_that_is_both_interrupted_and_cancelled_stays_cancelled():
    reads = ReadInterrupter()
    task = asyncio.create_task(reads.run(asyncio.Event().wait()))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.gather(*reads.interrupt(UsageError("closed")))
    assert task.cancelled()


def test_read_after_the_event_loop_has_closed_raises_runtime_error():
    reads = ReadInterrupter()
    assert asyncio.run(reads.run(asyncio.sleep(0, "value"))) == "value"
    with pytest.raises(RuntimeError, match="must run in a task"):
        reads.run(asyncio.sleep(0)).send(None)

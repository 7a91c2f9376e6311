"""Reads and requests that run in their caller's task, and can still be interrupted."""

import asyncio

import pytest

from corfu.client.reads.interrupts import ReadInterrupter
from corfu.errors import UsageError
from corfu.runtime.event_loop import with_late_check


async def fail():
    raise UsageError("too old")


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


async def test_prompt_work_is_not_checked():
    assert await with_late_check(asyncio.sleep(0, "reply"), 3600, fail) == "reply"


async def test_failed_check_cancels_late_work():
    work = asyncio.Future()
    with pytest.raises(UsageError, match="too old"):
        await with_late_check(work, 0, fail)
    assert work.cancelled()
    assert not asyncio.current_task().cancelling()


async def test_late_work_continues_after_its_check_and_keeps_its_own_timeout_error():
    work = asyncio.Future()

    async def check():
        work.get_loop().call_soon(work.set_exception, TimeoutError("own"))

    with pytest.raises(TimeoutError, match="own"):
        await with_late_check(work, 0, check)


def test_read_after_the_event_loop_has_closed_raises_runtime_error():
    reads = ReadInterrupter()
    assert asyncio.run(reads.run(asyncio.sleep(0, "value"))) == "value"
    with pytest.raises(RuntimeError, match="must run in a task"):
        reads.run(asyncio.sleep(0)).send(None)

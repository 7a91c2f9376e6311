"""A coroutine that runs in a concurrent section must leave it whenever it awaits."""

import asyncio

import pytest

from corfu.runtime.data_path import run_concurrently


class Section:
    depth = 0

    def __enter__(self):
        self.depth += 1

    def __exit__(self, *_):
        self.depth -= 1


async def test_section_covers_the_coroutine_but_no_other_task():
    section, gate = Section(), asyncio.Event()

    async def work():
        before = section.depth
        await gate.wait()
        return before, section.depth

    task = asyncio.create_task(run_concurrently(section, work))
    await asyncio.sleep(0)
    assert section.depth == 0
    gate.set()
    assert await task == (1, 1)
    assert section.depth == 0


async def test_cancellation_reaches_the_coroutine_and_its_error_the_caller():
    section = Section()

    async def work():
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise OSError(f"cancelled at depth {section.depth}") from None

    task = asyncio.create_task(run_concurrently(section, work))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(OSError, match="cancelled at depth 1"):
        await task
    assert section.depth == 0

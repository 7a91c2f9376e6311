"""The pipeline of `corfu append`: after a failure, the log holds a prefix of the input."""

from __future__ import annotations

import asyncio

import pytest

from corfu import AppendUnknownError, NotAppendedError, Position, UsageError
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.data.appending import PENDING_BYTES_MAX, AppendPipeline, Totals
from corfu.tools.cli.data.record_writers import RecordWriter


class OrderedLog:
    """Appends one queued record per iteration of the event loop, like a slow ordered client."""

    def __init__(self):
        self.stored, self.queue, self.queued_max = [], [], 0
        self.totals = Totals()
        self.pipeline = AppendPipeline(
            RecordWriter(lambda items: map(self.submit, items), self.append_first), self.totals
        )

    def submit(self, data):
        if data in (b"large", b"invalid"):
            raise UsageError("too large")
        return self.append(data)

    async def append_first(self, items):
        return [await self.append(items[0])]

    def append(self, data):
        if data == b"invalid":
            raise UsageError("too large")
        loop = asyncio.get_running_loop()
        if not self.queue:
            loop.call_soon(self._complete)
        self.queue.append((data, future := loop.create_future()))
        self.queued_max = max(self.queued_max, len(self.queue))
        return future

    def _complete(self):
        data, future = self.queue.pop(0)
        if data == b"fails":
            future.set_exception(AppendUnknownError("timed out"))
            while self.queue:
                self.queue.pop()[1].set_exception(NotAppendedError("an earlier append failed"))
        else:
            future.set_result(Position(len(self.stored), 0))
            self.stored.append(data)
        if self.queue:
            asyncio.get_running_loop().call_soon(self._complete)


async def _batches(items, size, then=None):
    for at in range(0, len(items), size):
        yield items[at : at + size]
    if then is not None:
        await then


async def test_items_are_appended_in_order_with_a_bounded_queue():
    log, items = OrderedLog(), [b"large" if n in (50, 51) else b"%10000d" % n for n in range(200)]
    await log.pipeline.append_all(_batches(items, 10))
    assert log.stored == items
    assert (log.totals.records, log.totals.first, log.totals.last) == (200, (0, 0), (199, 0))
    assert 10 < log.queued_max <= 10 + PENDING_BYTES_MAX // 10_000


@pytest.mark.parametrize("size", [1, 2, 5])
@pytest.mark.parametrize("before", [0, 1, 7])
async def test_failed_append_ends_the_input_even_while_it_is_idle(before, size):
    good = [b"%d" % n for n in range(before)]
    for after in ([], [b"later", b"large"] * 20):
        log = OrderedLog()
        idle = asyncio.get_running_loop().create_future()
        with pytest.raises(AppendUnknownError):
            await log.pipeline.append_all(_batches([*good, b"fails", *after], size, idle))
        assert (log.stored, log.queue, log.totals.records) == (good, [], before)


async def test_invalid_item_is_named_after_the_earlier_ones_are_appended():
    log = OrderedLog()
    with pytest.raises(CommandError, match="line 3: too large"):
        await log.pipeline.append_all(_batches([b"a", b"b", b"invalid", b"c"], 4))
    assert (log.stored, log.totals.records) == ([b"a", b"b"], 2)

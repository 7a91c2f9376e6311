"""`ReadPipeline` against a fake unit, whose replies take one round trip."""

import asyncio

import pytest

from corfu.client.reads.chain_reader import ReadResult, Retry
from corfu.client.reads.filtered_pipeline import Density, ReadPipeline
from corfu.client.settings import ClientSettings
from corfu.types import Range

REPLY_BYTES, READS_MAX = 1000, 4


class Chain:
    """The chain of the odd offsets. `sizes` has the bytes of each offset's matching records."""

    def __init__(self, sizes, failing=None):
        self.sizes, self.failing = sizes, failing
        self.waiting, self.round_trips, self.most_waiting = [], 0, 0

    async def read(self, asked, bytes_max, _wait_s):
        assert asked.start % 2 == 1
        self.waiting.append(asyncio.get_running_loop().create_future())
        await self.waiting[-1]
        if self.failing in range(*asked):
            raise Retry("no answer")
        found = ReadResult()
        for offset in range(*asked, 2):
            if found.size + self.sizes[offset] > bytes_max:
                return found, offset
            found.values[offset] = None
            found.size += self.sizes[offset]
        return found, asked.end

    async def answer(self):
        while True:
            for _ in range(30):
                await asyncio.sleep(0)
            waiting, self.waiting = [each for each in self.waiting if not each.done()], []
            self.round_trips += 1
            self.most_waiting = max(self.most_waiting, len(waiting))
            for each in waiting:
                each.set_result(None)

    async def scan(self, offsets):
        pipeline, start = ReadPipeline(self.read, Density(), READS_MAX, 2), 1
        answering = asyncio.create_task(self.answer())
        try:
            while start < len(self.sizes):
                found, reached = await pipeline.read(Range(start, len(self.sizes)), REPLY_BYTES, 0)
                offsets += found.values
                start = reached | 1
        finally:
            answering.cancel()
            pipeline.cancel()


@pytest.mark.parametrize(
    "sizes",
    [[100] * 1000, [1] * 5000 + [100] * 1000, [100] * 1000 + [0] * 5000, [900, 10, 10] * 200],
    ids=["even", "growing", "shrinking", "uneven"],
)
def test_pipeline_returns_each_offset_once_in_fewer_round_trips(sizes):
    chain, offsets = Chain(sizes), []
    asyncio.run(chain.scan(offsets))
    assert offsets == list(range(1, len(sizes), 2))
    assert chain.round_trips < sum(sizes[1::2]) / REPLY_BYTES / 2
    assert chain.most_waiting <= READS_MAX + 1


@pytest.mark.parametrize(("dense", "round_trips"), [(2, 1), (40, 6)])
def test_pipeline_reads_a_long_sparse_range_in_few_round_trips(dense, round_trips):
    chain = Chain([100] * dense + [0] * 100_000)
    asyncio.run(chain.scan([]))
    assert chain.round_trips <= round_trips


def test_pipeline_raises_an_error_only_after_the_ranges_before_it():
    chain, offsets = Chain([100] * 1000), []

    async def scan():
        scanning = asyncio.create_task(chain.scan(offsets))
        while not offsets:  # noqa: ASYNC110 - the first Read covers the whole range
            await asyncio.sleep(0)
        chain.failing = 501
        await scanning

    with pytest.raises(Retry):
        asyncio.run(scan())
    assert offsets == list(range(1, offsets[-1] + 1, 2))
    assert 480 < offsets[-1] < 501


def test_settings_without_a_read_in_flight_are_refused():
    with pytest.raises(ValueError, match="stream_reads_max must be 1 or more"):
        ClientSettings(stream_reads_max=0)

"""Long scans, which the fast path streams."""

from __future__ import annotations

import asyncio
import random

import pytest

from corfu.client.reads.chain_reader import ChainReader
from corfu.client.settings import ClientSettings
from corfu.errors import TrimmedError
from corfu.fastpath import native
from corfu.tools.lab.sim.machine.network import NetworkSettings
from tests.sim.filtered_reads import run

pytestmark = [
    pytest.mark.skipif(native() is None, reason="needs the compiled path"),
    pytest.mark.rule("backlog-is-streamed"),
]

SMALL = ClientSettings(read_bytes=1000, window_bytes=2000, ahead_bytes=4000, cache_bytes=0)
IN_PARTS = ClientSettings(window_bytes=200_000, ahead_bytes=400_000, cache_bytes=0)


@pytest.fixture
def python_reads(monkeypatch):
    """The first offset of each Read that Python sends."""
    starts, read = [], ChainReader.read

    def record(self, span, start, *more, **options):
        starts.append(start)
        return read(self, span, start, *more, **options)

    monkeypatch.setattr(ChainReader, "read", record)
    return starts


def with_backlog(steps, sizes=(200,) * 150, client=SMALL, chains=2, **options):
    async def filled(world, writer, reader):
        records = list(map(random.Random(1).randbytes, sizes))
        for record in records:
            await writer.append(record)
        await steps(world, writer, reader, records)

    run(filled, native_share=1.0, client=client, chains=chains, **options)


async def scanned(log):
    return [record.data async for record in log.scan(0)]


@pytest.mark.parametrize("keys", ["off", "on"])
@pytest.mark.parametrize(
    ("client", "chains", "sizes"),
    [
        (SMALL, 1, [200] * 100),
        (SMALL, 3, [20] * 60 + [3000, 10] * 20),
        (IN_PARTS, 2, [10_000] * 70 + [70_000, 40_000, 5] * 6),
    ],
    ids=["equal", "growing", "in parts"],
)
def test_python_requests_only_the_start_of_a_backlog(python_reads, client, chains, sizes, keys):
    async def steps(_world, _writer, reader, records):
        assert await scanned(reader) == records
        assert max(python_reads) < 30

    with_backlog(steps, sizes, client, chains, keys=keys, datagram_bytes_max=8900)


@pytest.mark.parametrize("fault", ["loss", "duplicate", "corrupt"])
def test_every_record_is_delivered_once_on_a_faulty_network(fault):
    async def steps(world, _writer, reader, records):
        world.network.settings = NetworkSettings(**{fault: 0.05})
        for _ in range(3):
            assert await scanned(reader) == records

    with_backlog(steps)


def test_paused_stream_buffers_little_and_does_not_delay_another_scan():
    async def steps(_world, _writer, reader, records):
        paused = reader.scan(0)
        first = [(await anext(paused)).data for _ in range(30)]
        await asyncio.sleep(0.1)
        assert not reader.endpoint.can_stream
        assert reader.endpoint.counters().bytes_in < sum(map(len, records))
        assert await scanned(reader) == records
        assert first + [record.data async for record in paused] == records
        assert reader.endpoint.can_stream

    with_backlog(steps)


def test_trim_ahead_of_a_stream_is_reported():
    async def steps(_world, writer, reader, records):
        scan = reader.scan(0)
        found = [(await anext(scan)).data for _ in range(30)]
        assert not reader.endpoint.can_stream
        await writer.trim(120)
        await asyncio.sleep(2)

        async def read_rest():
            while True:
                found.append((await anext(scan)).data)

        with pytest.raises(TrimmedError):
            await read_rest()
        assert found == records[: len(found)]

    with_backlog(steps)


def test_slow_consumer_gets_one_window_at_a_time():
    async def steps(_world, _writer, reader, records):
        sizes = []
        async for values in reader.internals.backend.reader.windows(0, len(records), None):
            sizes.append(sum(value.size for value in values))
            await asyncio.sleep(0.01)
        assert max(sizes[3:]) <= SMALL.window_bytes

    with_backlog(steps)

"""A busy gateway waits briefly, so that entries and Fetch responses hold more batches."""

import asyncio
from itertools import count

import pytest

from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.handlers.coalescing import WAIT_S_MAX, Coalescer
from tests.sim.gateways import scenario_test
from tests.sim.kafka_partitions import batch

WAIT_S = 0.5


@pytest.fixture
def busy(monkeypatch):
    """Simulate a busy gateway. Turns of the simulator's event loop take no time."""
    monkeypatch.setattr(Coalescer, "is_busy", True)
    monkeypatch.setattr(Coalescer, "wait", lambda *_: asyncio.sleep(WAIT_S))


async def produce(line, number):
    part = m.ProduceRequest.Partition(number, memoryview(batch(0)))
    request = m.ProduceRequest(acks=-1, topic_data=[m.ProduceRequest.Topic("t", [part])])
    assert not (await line.ask(request)).responses[0].partition_responses[0].error_code


async def partitions_with_records(line, partitions, bytes_max=1 << 20, wait_ms=5000):
    parts = [
        m.FetchRequest.Partition(number, fetch_offset=0, partition_max_bytes=bytes_max)
        for number in range(partitions)
    ]
    topics = [m.FetchRequest.Topic("t", parts)]
    response = await line.ask(m.FetchRequest(topics=topics, min_bytes=1, max_wait_ms=wait_ms))
    return {each.partition_index for each in response.responses[0].partitions if each.records}


@pytest.mark.more
@pytest.mark.usefixtures("busy")
@pytest.mark.parametrize("partitions", [3, 20])
@scenario_test()
async def test_response_includes_the_batches_that_arrive_during_the_wait(scenario, partitions):
    await scenario.create("t", partitions)
    consumer, producer = (scenario.gateways[0].connect() for _ in range(2))
    for _ in range(2):
        assert not await partitions_with_records(consumer, partitions, wait_ms=0)
    fetching = asyncio.ensure_future(partitions_with_records(consumer, partitions))
    for number in (0, 2):
        await produce(producer, number)
    assert await fetching == {0, 2}


@pytest.mark.usefixtures("busy")
@scenario_test()
async def test_serial_producer_backlog_and_single_partition_do_not_wait(scenario):
    await scenario.create("t", 2)
    line = scenario.gateways[0].connect()
    async with asyncio.timeout(WAIT_S / 2):
        for _ in range(2):
            await produce(line, 0)
        assert await partitions_with_records(line, 2, bytes_max=1) == {0}
        assert await partitions_with_records(line, 1) == {0}


@pytest.mark.more
@pytest.mark.usefixtures("busy")
@scenario_test()
async def test_batches_that_arrive_behind_an_entry_in_flight_share_the_next(scenario):
    await scenario.create("t", 4)
    gateway, sizes, producing = scenario.gateways[0], [], []
    gateway.gateway.broker.on_applied.append(lambda applied: sizes.append(len(applied.grown)))
    for number in range(4):
        producing.append(asyncio.ensure_future(produce(gateway.connect(), number)))
        await asyncio.sleep(1e-5)
    await asyncio.gather(*producing)
    assert list(filter(None, sizes)) == [1, 3]


@pytest.mark.parametrize(
    ("partitions", "turn_s", "wait_s", "turns"),
    [(7, 0, 1, 0), (8, 0, 1, 10), (8, WAIT_S_MAX / 2.5, 1, 2), (8, 0, 0, 0)],
)
def test_wait_is_limited_by_load_turns_and_time(partitions, turn_s, wait_s, turns):
    coalescer = Coalescer(count(0, turn_s).__next__, lambda: partitions)
    assert len(list(coalescer.wait(10, wait_s).__await__())) == turns
